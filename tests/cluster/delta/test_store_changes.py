"""A store sends only what the cluster lacks, and still gives what a fresh store would."""

import contextlib
import hashlib
import io
import os
import random
import shutil
import sqlite3
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from xxhash import xxh3_128_digest

from devtools.demo import is_same_tree
from devtools.harness.block_copies import copies_of
from p2pfs import errors
from p2pfs.client import chunks
from p2pfs.client.upload import compare, send_plan
from p2pfs.formats import delta
from p2pfs.formats.ipld import car
from p2pfs.formats.ipld.directory import DirEntry, build_directory
from p2pfs.formats.ipld.import_profile import CHUNKERS, profile
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.local import compute_cid
from p2pfs.local.compute_cid import identify
from tests.cluster.delta.versions import MIB, edit, in_one_place, make_tree, shifted, some_pages

KB = 1000


@pytest.fixture
def rng(request):
    return random.Random(request.node.name)


@pytest.fixture
def name(request):
    return request.node.name


def write(path, data):
    Path(path).write_bytes(data)
    return data


def content(client, ref):
    return b"".join(client.read(ref))


def store_counted(remote, relay, path, **options):
    relay.reset()
    stored = remote.store(path, **options)
    counts = relay.bytes, relay.round_trips
    assert (stored.cid, stored.size) == identify(path, profile(options.get("chunker", CHUNKERS[0])))
    assert stored.sent_bytes + stored.reused_bytes == stored.size
    return stored, *counts


def hashed_files(monkeypatch):
    def link(self, fd, path, *args, real=compute_cid.FileHasher.link):
        paths.append(os.path.basename(path).decode())
        return real(self, fd, path, *args)

    paths = []
    monkeypatch.setattr(compute_cid.FileHasher, "link", link)
    return paths


def copies_in(cluster, data):
    copies = copies_of(multihash(SHA2_256, data), *(it.data_dir for it in cluster))
    assert copies
    return copies


@pytest.mark.parametrize("chunker", ["fixed-1MiB", "fastcdc-256KiB"])
@pytest.mark.parametrize(("change", "most"), [
    (lambda data, _: data, 5 * KB), (in_one_place, MIB + 50 * KB), (shifted, MIB + 100 * KB), (some_pages, 400 * KB),
    (lambda data, rng: data + rng.randbytes(100 * KB), 130 * KB), (lambda data, _: data[5000:-5000], 70 * KB),
], ids=["none", "in one place", "shifted", "pages", "appended", "cut"])
def test_a_file_costs_what_has_changed(remote, relay, rng, name, change, most, chunker):
    old = write("file", rng.randbytes(16 * MIB + 5))
    assert remote.store("file", name=name, chunker=chunker).sent_bytes == len(old)
    new = write("file", change(old, rng))
    stored, wire_bytes, _ = store_counted(remote, relay, "file", name=name, chunker=chunker)
    assert wire_bytes < most
    assert stored.sha256 == hashlib.sha256(new).hexdigest() and content(remote, name) == new
    assert stored.replicas == 2


def test_new_text_in_a_changed_file_is_compressed(remote, relay, rng, name):
    old = write("file", rng.randbytes(2 * MIB))
    remote.store("file", name=name)
    new = write("file", old[:MIB] + rng.randbytes(MIB).hex().encode() + bytes(3 * MIB) + old[MIB:])
    relay.reset()
    assert remote.store("file", name=name).sent_bytes == 5 * MIB > 4 * relay.bytes and content(remote, name) == new


@pytest.mark.parametrize("new_start", [1, MIB], ids=["same start", "other start"])
def test_both_sides_cut_a_large_file_at_once(remote, rng, name, monkeypatch, new_start):
    def describe(*args, real=chunks.stored_chunks):
        is_asked.set()
        return real(*args)

    def cut(fd, file, real=chunks.local_chunks):
        assert file.size < MIB or is_asked.wait(10)
        return real(fd, file)

    is_asked, old = threading.Event(), write("file", rng.randbytes(6 * MIB))
    remote.store("file", name=name)
    for attribute, value in (("MIN_OVERLAPPED_BYTES", MIB), ("stored_chunks", describe), ("local_chunks", cut)):
        monkeypatch.setattr(chunks, attribute, value)
    write("file", rng.randbytes(new_start + 1) + old[new_start:])
    assert remote.store("file", name=name).sent_bytes < new_start + 30 * KB


def test_a_better_chunker_is_named_only_for_shifted_content(remote, rng, name):
    data, advice = write("file", rng.randbytes(12 * MIB)), []
    remote.store("file", name=name)
    for change in (in_one_place, some_pages, shifted):
        data = write("file", change(data, rng))
        advice.append(remote.store("file", name=name).better_chunker)
    assert advice == [None, None, "fastcdc-256KiB"]


def test_a_file_of_many_windows(remote, relay, rng, name, monkeypatch):
    monkeypatch.setattr(compare, "WINDOW_BYTES", 3 * MIB)
    monkeypatch.setattr(compare, "MARGIN_BYTES", MIB)
    old = write("file", rng.randbytes(13 * MIB))
    remote.store("file", name=name)
    write("file", shifted(old, rng))
    assert store_counted(remote, relay, "file", name=name)[1] < MIB + 250 * KB


def test_another_name_needs_like_only_for_shifted_content(remote, relay, rng, name):
    old = write("step-1000", rng.randbytes(6 * MIB))
    remote.store("step-1000", name=f"{name}-1")
    assert store_counted(remote, relay, "step-1000", name=f"{name}-2")[1] < 5 * KB
    write("step-2000", b"x" + old)
    assert store_counted(remote, relay, "step-2000", name=f"{name}-3", like=f"{name}-1")[1] < 50 * KB
    with pytest.raises(errors.NotFound):
        remote.store("step-2000", like="no such name")


def test_the_sha256_of_a_reused_file_is_the_nodes_own(remote, rng, name):
    Path("folder").mkdir()
    data = write("folder/file", rng.randbytes(3 * MIB))
    remote.store("folder", name=name)
    stored = remote.store("folder/file", name=f"{name}-file")
    assert (stored.sent_bytes, stored.sha256) == (0, hashlib.sha256(data).hexdigest())


def test_unrelated_content_is_only_sampled(remote, relay, rng, name):
    write("file", rng.randbytes(32 * MIB))
    remote.store("file", name=name)
    write("file", rng.randbytes(32 * MIB))
    store_counted(remote, relay, "file", name=name)
    assert relay.down_bytes < 32 * MIB // delta.MAX_CHUNK_BYTES * 10 / 4


def test_a_first_store_hashes_only_samples(remote, rng, name, monkeypatch):
    make_tree(Path("tree"), rng, 2, 100)
    hashed = hashed_files(monkeypatch)
    remote.store("tree", name=name)
    assert 0 < len(hashed) <= 5


@pytest.mark.parametrize(("folders", "files"), [(3, 10), (30, 100), (1, 6000)])
def test_a_tree_costs_what_has_changed(remote, relay, rng, name, folders, files):
    tree = make_tree(Path("tree"), rng, folders, files, 300)
    first = remote.store(tree, name=name)
    stored, wire_bytes, round_trips = store_counted(remote, relay, tree, name=name)
    assert wire_bytes < 5 * KB and round_trips <= 3 + stored.blocks // 1000
    assert (stored.blocks, stored.new_blocks, stored.nodes) == (first.blocks, 0, first.nodes)
    for file in rng.sample(sorted(tree.glob("*/*")), 3):
        file.write_bytes(b"changed")
    stored, wire_bytes, round_trips = store_counted(remote, relay, tree, name=name)
    assert wire_bytes < 40 * KB and round_trips <= 14 and stored.sent_bytes <= 21
    (tree / "d0").rename(tree / "renamed")
    assert store_counted(remote, relay, tree, name=name)[1] < 10 * KB
    assert store_counted(remote, relay, tree.rename("other"), name=f"{name}-other")[1] < 10 * KB
    assert is_same_tree(Path("other"), remote.get(name, "back"))


@pytest.mark.parametrize("place", ["remote", "local"])
def test_entries_are_kept_shard_by_shard_if_many_are_omitted(request, rng, name, settled, monkeypatch, place):
    def send(self, entry, real=send_plan.PlanSender._send):
        sent.append(entry.name)
        real(self, entry)

    client, tree, sent = request.getfixturevalue(place), make_tree(Path("tree"), rng, 1, 6000, 10) / "d0", []
    client.store(tree, name=name)
    for file in sorted(tree.iterdir())[::10]:
        file.unlink()
    write(tree / "file-00001.bin", b"changed")
    monkeypatch.setattr(compare, "MAX_MESSAGE", 1000)
    monkeypatch.setattr(send_plan.PlanSender, "_send", send)
    assert client.store(tree, name=name).cid == identify(tree, profile()).cid
    assert sent == [b"d0", b"file-00001.bin"]


def test_many_changed_files_share_their_round_trips(remote, relay, rng, name):
    tree = make_tree(Path("tree"), rng, 10, 10, 50 * KB)
    remote.store(tree, name=name)
    for file in tree.glob("*/*"):
        file.write_bytes(b"#" + file.read_bytes())
    _, wire_bytes, round_trips = store_counted(remote, relay, tree, name=name)
    assert wire_bytes < 500 * KB and round_trips <= 20


@pytest.mark.parametrize("place", ["remote", "local"])
@pytest.mark.parametrize("preserve", [False, True])
def test_unchanged_files_are_not_read_again(request, rng, name, settled, monkeypatch, place, preserve):
    client, tree = request.getfixturevalue(place), make_tree(Path("tree"), rng, 2, 3)
    write("tree/large", rng.randbytes(2 * MIB + 1))
    first = client.store(tree, name=name, preserve=preserve)
    hashed = hashed_files(monkeypatch)
    stored = client.store(tree, name=name, preserve=preserve)
    assert (stored.cid, stored.size, stored.sent_bytes, hashed) == (first.cid, first.size, 0, [])
    file = tree / "d1" / "file-00001.bin"
    times = file.stat().st_atime_ns, file.stat().st_mtime_ns
    data = write(file, rng.randbytes(700))
    os.utime(file, ns=times)
    assert client.store(tree, name=name, preserve=preserve).sent_bytes == 700
    assert hashed == [file.name] * (place == "remote")
    assert content(client, f"{name}/d1/{file.name}") == data
    hashed.clear()
    stored = client.store(tree, name=name, preserve=preserve, rehash=True)
    assert stored.sent_bytes == stored.size if place == "local" else len(hashed) == 7


def test_a_file_that_has_just_changed_is_read_again(remote, rng, name, monkeypatch):
    remote.store(tree := make_tree(Path("tree"), rng, 1, 3), name=name)
    hashed = hashed_files(monkeypatch)
    remote.store(tree, name=name)
    remote.store(tree, name=name)
    assert len(hashed) == 6


def test_a_damaged_cache_only_costs_time(remote, relay, rng, name, settled):
    remote.store(tree := make_tree(Path("tree"), rng, 2, 100), name=name)
    (cache,) = Path("CACHE").rglob("*.links")
    for flips in (1, 30, 1000):
        data = bytearray(cache.read_bytes())
        for _ in range(flips):
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        cache.write_bytes(data)
        assert store_counted(remote, relay, tree, name=name)[1] < 5 * KB
    cache.write_bytes(b"no database")
    assert store_counted(remote, relay, tree, name=name)[1] < 5 * KB


def test_a_cache_of_the_first_format_is_discarded(remote, name, settled):
    Path("tree").mkdir()
    write("tree/key", b"right")
    remote.store("tree", name=name)
    (cache,) = Path("CACHE").rglob("*.links")
    cache.unlink()
    info, wrong = os.stat("tree/key"), remote.store([b"wrong"]).cid.encode()
    state = info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns
    checksum = xxh3_128_digest(b"%s %d False %d %d %d %d 5 %s" % (CHUNKERS[0].encode(), SHA2_256, *state, wrong))
    with contextlib.closing(sqlite3.connect(cache)) as database, database:
        database.execute("CREATE TABLE files (inode INTEGER PRIMARY KEY, cid BLOB, tsize INTEGER, checksum BLOB)")
        database.execute("INSERT INTO files VALUES (?, ?, 5, ?)", (info.st_ino, wrong, checksum))
    remote.store("tree", name=name)
    assert content(remote, f"{name}/key") == b"right"
    assert wrong not in cache.read_bytes()


@pytest.mark.parametrize("kind", ["file", "tree"])
def test_an_interrupted_store_sends_only_the_rest(remote, relay, rng, name, kind):
    write("file", rng.randbytes(60 * MIB)) if kind == "file" else make_tree(Path("tree"), rng, 1, 1200, 50 * KB)
    relay.cut_after_bytes = 50 * MIB
    with pytest.raises(errors.Unreachable):
        remote.store(kind, name=name)
    assert store_counted(remote, relay, kind, name=name)[1] < 35 * MIB


def test_reused_blocks_get_the_replicas_of_the_new_version(cluster, remote, rng, name):
    Path("tree").mkdir()
    leaves = [write(f"tree/{size}", rng.randbytes(size)) for size in (100, 100 * KB)]
    remote.store("tree", name=name, replicas=1)
    stored = remote.store("tree", name=name, replicas=3)
    assert (stored.sent_bytes, stored.replicas) == (0, 3)
    assert [len(copies_in(cluster, leaf)) for leaf in leaves] == [3, 3]


@pytest.mark.parametrize("fault", ["gone", "damaged"])
def test_what_the_cluster_cannot_read_is_sent_after_all(cluster, remote, relay, rng, name, fault):
    tree = make_tree(Path("tree"), rng, 2, 2, MIB)
    old = write("tree/large", rng.randbytes(6 * MIB))
    remote.store(tree, name=name)
    for copy in copies_in(cluster, old[2 * MIB : 3 * MIB]):
        copy.unlink() if fault == "gone" else copy.flip_bit()
    if fault == "damaged":  # it is found only if it is read
        write("tree/large", old + b"more")
    assert MIB < store_counted(remote, relay, tree, name=name)[1] < MIB + 100 * KB
    assert is_same_tree(tree, remote.get(name, "back"))


def test_a_collision_of_chunks_costs_only_another_try(remote, rng, name, monkeypatch):
    old = write("file", rng.randbytes(2 * MIB))
    remote.store("file", name=name)
    new = write("file", b"x" + old)
    find_copies = delta.find_copies
    monkeypatch.setattr(delta, "find_copies", lambda *args: [it._replace(source=0) for it in find_copies(*args)])
    remote.store("file", name=name)
    assert content(remote, name) == new


@pytest.mark.parametrize("size", [20 * KB, 3 * MIB])
@pytest.mark.parametrize("moment", ["send", "_send_range"])
@pytest.mark.parametrize("change", ["appended", "rewritten", "removed"])
def test_a_file_that_changes_after_it_was_compared(remote, rng, name, monkeypatch, size, moment, change):
    real = getattr(send_plan.PlanSender, moment)

    def interfering(*args):
        if pending and pending.pop() == "removed":
            os.unlink("tree/file")
        elif not os.path.exists("done"):
            write("tree/file", later)
        write("done", b"")
        return real(*args)

    Path("tree").mkdir()
    write("tree/other", b"other")
    old = write("tree/file", rng.randbytes(size))
    remote.store("tree", name=name)
    compared = write("tree/file", b"x" + old)
    later, pending = compared + b"more" if change == "appended" else b"yy" + old[::-1], [change]
    monkeypatch.setattr(send_plan.PlanSender, moment, interfering)
    stored = remote.store("tree", name=name, strict=False)
    if (change, moment) == ("removed", "send"):
        assert [it.kind for it in stored.left_out] == ["unread"] and not remote.exists(f"{name}/file")
    else:
        assert content(remote, f"{name}/file") == (later if change == "rewritten" else compared)
        assert stored.left_out == [] and (stored.sent_bytes == len(later)) == (change == "rewritten")


def test_a_name_keeps_its_chunker_and_client_ini_gives_new_names_one(remote, local, rng, name):
    data = write("file", rng.randbytes(3 * MIB))
    cids = {chunker: identify("file", profile(chunker)).cid for chunker in CHUNKERS}
    remote.store("file", name=name, chunker="fastcdc-256KiB")
    with open("file", "rb") as stream:
        assert remote.store("file", name=name).cid == local.store(stream, name=name).cid == cids["fastcdc-256KiB"]
    Path("CONFIG/p2pfs").mkdir(parents=True)
    Path("CONFIG/p2pfs/client.ini").write_text("[store]\nchunker = fixed-256KiB\n")
    with type(local)(local._calls.pool.address) as client:
        assert client.store("file", name=name).cid == cids["fastcdc-256KiB"]
        assert client.store("file", name=f"{name}-new").cid == cids["fixed-256KiB"]
        assert client.store("file", name=name, chunker="fixed-1MiB").cid == cids["fixed-1MiB"]
    assert content(remote, name) == data


def test_an_object_is_compared_with_the_one_that_it_replaces(remote, relay, rng):
    remote.create_bucket("changes")
    old = write("file", rng.randbytes(4 * MIB))
    remote.store("file", name="s3://changes/file")
    new = write("file", b"x" + old)
    assert store_counted(remote, relay, "file", name="s3://changes/file")[1] < 50 * KB
    assert content(remote, "s3://changes/file") == new


def test_a_dry_run_reuses_too_and_progress_reaches_its_end(remote, relay, rng, name):
    tree, reports = make_tree(Path("tree"), rng, 2, 2, 100 * KB), []
    first = remote.store(tree, name=name)
    write("tree/new", rng.randbytes(KB))
    stored, wire_bytes, _ = store_counted(remote, relay, tree, name=name, dry_run=True, progress=reports.append)
    assert wire_bytes < 10 * KB and stored.new_blocks == 2 and remote.stat(name).cid == first.cid
    assert reports[-1] == (stored.size, stored.size)


@pytest.mark.parametrize("seed", range(8))
def test_random_edits_and_interruptions_end_as_a_fresh_store_would(remote, local, relay, seed, settled):
    rng, tree, name = random.Random(seed), Path("tree"), f"random-{seed}"
    options = {"chunker": CHUNKERS[seed % 4], "preserve": seed in (1, 4, 7), "parity": "2+1" if seed % 3 else "off"}
    tree.mkdir()
    for _ in range(7):
        for _ in range(rng.randint(0, 8)):
            edit(tree, rng)
        if rng.random() < 0.2:
            shutil.rmtree("CACHE", ignore_errors=True)
        if rng.random() < 0.3:
            relay.reset()
            relay.cut_after_bytes = rng.randrange(rng.choice([5 * KB, 2 * MIB]))
            with contextlib.suppress(errors.Unreachable):
                remote.store(tree, name=name, **options)
        relay.reset()
        stored = rng.choice([remote, remote, local]).store(tree, name=name, **options)
        fresh = local.store(tree, name="fresh", dry_run=True, rehash=True, **options)
        assert (stored.cid, stored.size, stored.blocks) == (fresh.cid, fresh.size, fresh.blocks)
        assert fresh.reused_bytes == 0
    assert is_same_tree(tree, local.get(name, "back"))


def test_a_file_that_is_rewritten_between_the_scan_and_its_turn_is_not_cut_short(remote, rng, name):
    def rewrite(_):
        if os.path.getsize("tree/last") != len(later):
            write("tree/last", later)

    Path("tree").mkdir()
    write("tree/first", b"first")
    later = b"a new first line\n" + write("tree/last", rng.randbytes(100 * KB))
    remote.store("tree", name=name)
    assert remote.store("tree", name=name, on_compare=rewrite, strict=False).sent_bytes < 10 * KB
    assert content(remote, f"{name}/last") == later


def test_a_strict_store_fails_if_a_file_grows_while_it_is_hashed(remote, rng, name, monkeypatch):
    def link(*args, real=compute_cid.FileHasher.link):
        with open("file", "ab") as file:
            file.write(b"more")
        return real(*args)

    write("file", data := rng.randbytes(MIB))
    remote.store("file", name=name)
    monkeypatch.setattr(compute_cid.FileHasher, "link", link)
    assert remote.store("file", name=name, strict=False).size == len(data)
    with pytest.raises(errors.Refused, match="was changed"):
        remote.store("file", name=name)


def test_the_key_of_a_link_is_not_sent_as_like(remote, relay, rng):
    write("file", rng.randbytes(MIB))
    link = remote.store("file", encrypt=True).link
    relay.reset()
    with pytest.raises(errors.UsageError, match="encrypted"):
        remote.store("file", like=link)
    assert not relay.bytes


def test_a_previous_version_with_false_sizes_is_done_without(remote, relay, rng, name):
    Path("tree").mkdir()
    old = write("tree/file", rng.randbytes(100 * KB))
    leaf = remote.store("tree/file", name=f"{name}-leaf").cid
    link, (block,) = build_directory([DirEntry(b"file", leaf, len(old) + 14)], profile(CHUNKERS[0]))
    remote.import_car(io.BytesIO(car.header([link.cid]) + car.frame(*block) + block.data), name=name)
    write("tree/file", b"x" + old)
    store_counted(remote, relay, "tree", name=name)


@pytest.mark.parametrize("place", ["remote", "local"])
def test_a_first_store_loads_no_slow_modules(cluster, tls_dir, rng, name, place):
    write("file", rng.randbytes(2 * MIB))
    node = [f"--node={cluster[0].control}"] if place == "local" else [
        f"--node={cluster[0].address}", f"--tls-dir={tls_dir}"
    ]
    slow = {"p2pfs.client.upload.plan", "p2pfs.formats.ipld.dag", "concurrent.futures", "dataclasses", "_zstd"}
    code = (
        "import sys; before = set(sys.modules); from p2pfs.cli import main\n"
        f"assert not main({[*node, 'store', f'--name={name}', 'file']})\n"
        f"print(sorted({slow} & (set(sys.modules) - before)))"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()[-1] == "[]"


@pytest.mark.parametrize("command", [["store", "--name={}", "tree"], ["get", "--update", "--output=tree", "{}"]])
def test_an_update_loads_nothing_for_operators(cluster, tls_dir, local, rng, command):
    name = f"loads-{command[0]}"
    local.store(make_tree(Path("tree"), rng, 2, 3), name=name)
    words = [f"--node={cluster[0].address}", f"--tls-dir={tls_dir}", *(it.format(name) for it in command)]
    slow = {"cbor2", "dataclasses", *(f"p2pfs.{it}.verbs" for it in ("access", "admin", "health", "repair", "restore"))}
    code = f"import sys; from p2pfs.cli import main; assert not main({words}); print(sorted({slow} & set(sys.modules)))"
    subprocess.run([sys.executable, "-c", code], check=True)  # the first command asks for the members
    assert subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()[-1] == "[]"


def test_a_local_store_makes_no_plan_if_it_knows_no_file(local, rng, name, settled, monkeypatch):
    local.store(tree := make_tree(Path("tree"), rng, 2, 3), name=name)
    for file in tree.glob("*/*"):
        file.write_bytes(b"changed")
    monkeypatch.delattr(compare, "Comparison")
    assert local.store(tree, name=name).sent_bytes == 6 * len(b"changed")
