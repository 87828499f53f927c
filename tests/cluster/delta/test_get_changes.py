"""A get fetches only what this machine lacks, and still gives what a fresh get would."""

import contextlib
import errno
import hashlib
import itertools
import math
import os
import random
import shutil
import subprocess
import sys
import threading
import tracemalloc
from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.base import syncfs
from p2pfs.client import chunks
from p2pfs.client.download import atomic_replace, get_directory, get_file, matching_ranges, patch
from p2pfs.client.download.reuse import moved_files, old_version
from p2pfs.client.download.reuse.move import Mover
from p2pfs.client.rpc import connection_pool
from p2pfs.formats import delta
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import CHUNKERS, profile
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.local import shared_sync
from p2pfs.local.compute_cid import identify
from tests.cluster.delta.versions import MIB, edit, in_one_place, make_tree, shifted, some_pages

KB = 1000


@pytest.fixture
def rng(request):
    return random.Random(request.node.name)


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "tree").mkdir()
    return tmp_path / "tree"


@pytest.fixture
def update(local, remote, relay, tree, request):
    """Stores the tree, and brings `copy` up to date. The relay then has the counts of that."""
    def run(**options):
        cid, reports = local.store(tree, name=request.node.name, **options).cid, []
        relay.reset()
        updated = remote.get(cid, "copy", update=True, delete=True, progress=reports.append)
        size = sum(it.stat().st_size for it in tree.rglob("*") if it.is_file() and not it.is_symlink())
        assert is_same_tree(tree, Path("copy"))
        assert updated.fetched_bytes + updated.reused_bytes == size
        assert reports[-1] == (size, size) and [it.bytes for it in reports] == sorted(it.bytes for it in reports)
        return updated

    return run


def is_same_tree(left, right):
    return identify(left, profile(CHUNKERS[0])) == identify(right, profile(CHUNKERS[0]))


def write(path, data):
    Path(path).write_bytes(data)
    return data


@pytest.mark.parametrize("chunker", ["fixed-1MiB", "fastcdc-256KiB"])
def test_a_file_costs_what_has_changed(update, relay, tree, rng, chunker):
    data = write(tree / "file", rng.randbytes(8 * MIB + 5))
    assert update(chunker=chunker).fetched_bytes == len(data)
    for change, most in [
        (lambda data, _: data, 5 * KB), (in_one_place, MIB + 50 * KB), (shifted, MIB + 100 * KB),
        (some_pages, 400 * KB), (lambda data, _: data + rng.randbytes(100 * KB), 130 * KB),
        (lambda data, _: data[5000:-5000], 70 * KB),
    ]:
        data = write(tree / "file", change(data, rng))
        assert update(chunker=chunker).fetched_bytes <= relay.bytes < most


def test_new_text_in_a_changed_file_is_compressed(update, relay, tree, rng):
    old = write(tree / "file", rng.randbytes(2 * MIB))
    update()
    write(tree / "file", old[:MIB] + b"x" + rng.randbytes(MIB).hex().encode() + b"y" * 3 * MIB + old[MIB:])
    assert update().fetched_bytes > 5 * MIB > 4 * relay.bytes


def test_the_node_sends_while_the_old_file_is_copied(update, tree, rng, monkeypatch):
    def read(self, files, real=old_version.Rebuilder._read):
        offsets.append(-1)
        yield from real(self, files)

    def write_at(fd, data, offset, real=patch.write_at):
        offsets.append(offset)
        real(fd, data, offset)

    old, offsets = write(tree / "file", rng.randbytes(3 * MIB)), []
    update()
    monkeypatch.setattr(old_version.Rebuilder, "_read", read)
    monkeypatch.setattr(patch, "write_at", write_at)
    write(tree / "file", some_pages(old, rng))
    assert update().fetched_bytes < MIB and offsets[0] == -1 and offsets == sorted(offsets)


def test_a_file_of_many_windows(update, relay, tree, rng, monkeypatch):
    monkeypatch.setattr(patch, "WINDOW_BYTES", 2 * MIB + 7)
    monkeypatch.setattr(patch, "MARGIN_BYTES", MIB)
    old = write(tree / "file", rng.randbytes(7 * MIB))
    update()
    write(tree / "file", shifted(old, rng))
    assert MIB < update().fetched_bytes < MIB + 150 * KB


@pytest.mark.parametrize("new_start", [1, MIB], ids=["same start", "other start"])
def test_both_sides_cut_a_large_file_at_once(update, tree, rng, monkeypatch, new_start):
    monkeypatch.setattr(chunks, "MIN_OVERLAPPED_BYTES", MIB)
    old = write(tree / "file", rng.randbytes(6 * MIB))
    update()
    write(tree / "file", rng.randbytes(new_start + 1) + old[new_start:])
    assert update().fetched_bytes < new_start + 30 * KB


@pytest.mark.parametrize("is_update", [False, True])
def test_a_failed_sync_in_the_background_publishes_nothing(local, remote, rng, monkeypatch, is_update):
    def fail(_):
        raise OSError(errno.EIO, "Input/output error")

    old = write("old", rng.randbytes(2 * MIB))
    write("file", b"x" + old)
    monkeypatch.setattr(get_file, "FLUSH_BYTES", MIB)
    monkeypatch.setattr(os, "fdatasync", fail)
    with pytest.raises(errors.P2pfsError, match="input/output error"):
        remote.get(local.store("file").cid, "copy", like="old" if is_update else None)
    assert not os.path.exists("copy")


def test_leaves_are_hashed_once_and_new_ones_once_more(update, tree, rng, monkeypatch):
    old, hashed = write(tree / "file", rng.randbytes(6 * MIB)), []
    update()
    write(tree / "file", old[:-1] + bytes([old[-1] ^ 1]))
    real = matching_ranges.match_each
    monkeypatch.setattr(matching_ranges, "match_each", lambda its: hashed.extend(len(it[1]) for it in its) or real(its))
    update()
    assert hashed.count(MIB) == 7


def test_unrelated_content_is_given_up_after_samples(update, relay, tree, rng):
    for _ in range(2):
        write(tree / "file", rng.randbytes(6 * MIB))
        assert update().reused_bytes == 0
    assert relay.round_trips <= 6


@pytest.mark.parametrize("options", [{}, {"preserve": True}], ids=str)
def test_round_trips_do_not_follow_the_number_of_files(update, relay, tree, rng, monkeypatch, options):
    def change(paths):
        for path in paths:
            write(path, b"x" + path.read_bytes())
        update(**options)
        return relay.round_trips

    def count(folders):
        top = tree / str(folders)
        for number in range(folders):
            (folder := top / f"a{number}/b/c").mkdir(parents=True)
            for name, size in (("small", 100), ("large", 70 * KB), ("same", 100)):
                write(folder / name, rng.randbytes(size))
        return change([]), change(top.rglob("small")), change(top.rglob("large"))

    monkeypatch.setattr(get_directory, "CONCURRENT_FETCHES", 1)  # so that no further connection is opened
    monkeypatch.setattr(connection_pool, "MAX_TLS_AGE_S", math.inf)
    count(1)
    few, many = count(2), count(get_directory.BATCH_SIZE // 2)
    assert few == many and max(many) < 15


def test_a_lost_file_does_not_fail_its_batch(local, remote, tree, rng, monkeypatch):
    def request(ref, *args, real=get_file.ReadRange):
        return real(absent if ref == lost else ref, *args)

    cid = local.store(make_tree(tree, rng, 1, 4, size=70 * KB)).cid
    lost, absent = str(local.stat(f"{cid}/d0/file-00001.bin").cid), str(CID(RAW, multihash(SHA2_256, b"absent")))
    monkeypatch.setattr(get_file, "ReadRange", request)
    (tree / "d0/file-00001.bin").unlink()
    os.mkdir("updated")
    for target in ("new", "updated"):
        with pytest.raises(errors.NotFound, match=r"got everything but 'd0/file-00001\.bin':"):
            remote.get(cid, target, update=True)
        assert is_same_tree(tree, Path(target))


def refuse(error):
    def describe(*_):
        raise error("no")

    return describe


def misplaced_copies(*args, real=delta.find_copies):
    return [it._replace(source=it.source - 1) for it in real(*args)]


def copy_after_a_write(*args, real=old_version._copy):
    with open("copy", "r+b") as file:
        file.write(b"changed meanwhile")
    return real(*args)


@pytest.mark.parametrize(("module", "name", "fault"), [
    (chunks, "stored_chunks", refuse(errors.ProtocolError)),
    (delta, "find_copies", misplaced_copies), (old_version, "_copy", copy_after_a_write),
], ids=["bad description", "wrong chunks", "old file changes"])
def test_whole_leaves_are_fetched_if_differences_fail(local, remote, tree, rng, monkeypatch, module, name, fault):
    old = write("copy", rng.randbytes(3 * MIB))
    new = write("file", old[: MIB + 9] + b"x" + old[MIB + 9 :])
    cid = local.store("file", chunker="fixed-1MiB").cid
    monkeypatch.setattr(module, name, fault)
    assert remote.get(cid, "copy", update=True).fetched_bytes >= MIB
    assert Path("copy").read_bytes() == new


@pytest.mark.parametrize("where", ["remote", "local"])
def test_a_single_file_is_updated(request, local, rng, where):
    client, copy = request.getfixturevalue(where), Path("copy")
    old = write("file", rng.randbytes(3 * MIB))
    first = local.store("file").cid
    assert client.get(first, copy, update=True, dry_run=True).changes == [("added", "copy", "file")]
    assert not copy.exists() and client.get(first, copy, update=True).new == 1
    copy.chmod(0o640)
    before = copy.stat()
    same = client.get(first, copy, update=True)
    assert (same.same, same.reused_bytes, copy.stat().st_ctime_ns) == (1, len(old), before.st_ctime_ns)
    new = write("file", old + b"more")
    local.store("file")
    ref = f"sha256:{hashlib.sha256(new).hexdigest()}"
    assert client.get(ref, copy, update=True, dry_run=True).changed == 1
    with copy.open("rb") as reader:
        done = client.get(ref, copy, update=True)
        assert reader.read() == old, "it is replaced, and not written to"
    assert (done.changed, done.fetched_bytes, done.reused_bytes) == (1, 4, len(old))
    assert (copy.read_bytes(), copy.stat().st_mode & 0o777) == (new, 0o640)
    with pytest.raises(errors.UsageError, match="--delete is for directories"):
        client.get(ref, copy, update=True, delete=True)


def test_a_single_file_gets_its_mode_and_replaces_a_link(local, remote):
    write("file", b"content")
    os.chmod("file", 0o750)
    cid = local.store("file", preserve=True).cid
    write("other", b"content")
    os.symlink("other", "copy")
    assert remote.get(cid, "copy", update=True).changed == 1
    assert not os.path.islink("copy") and not os.stat("other").st_mode & 0o100
    inode = os.stat("other").st_ino
    assert remote.get(cid, "other", update=True).changed == 1
    assert (os.stat("other").st_ino, os.stat("other").st_mode & 0o777) == (inode, 0o750)


def test_like_names_the_old_version(cluster, local, remote, relay, tree, rng):
    old = write("step-1000", rng.randbytes(3 * MIB))
    new = write("file", b"x" + old)
    cid, summaries = local.store("file").cid, []
    remote.get(cid, "step-2000", like="step-1000", on_summary=summaries.append)
    write("latest", b"unrelated")
    summaries.append(remote.get(cid, "latest", like="step-1000", update=True))
    assert all(it.fetched_bytes < 20 * KB and it.fetched_bytes + it.reused_bytes == len(new) for it in summaries)
    assert [Path(it).read_bytes() for it in ("step-1000", "step-2000", "latest")] == [old, new, new]
    (row,) = cluster[0].json("get", f"--like={Path('latest').resolve()}", str(cid), str(Path("third").resolve()))
    assert (row["fetched_bytes"], row["reused_bytes"]) == (0, len(new))
    for ref, like, error in [
        (cid, "absent", errors.NotFound), (cid, tree, errors.UsageError),
        (local.store(tree).cid, "file", errors.UsageError),
    ]:
        with pytest.raises(error):
            remote.get(ref, "refused", like=like)
    assert not [it for it in os.listdir() if "refused" in it]


@pytest.mark.parametrize("options", [{}, {"preserve": True}, {"chunker": "fastcdc-256KiB", "hash": "blake3"}], ids=str)
def test_moved_files_are_not_fetched(update, relay, tree, rng, options):
    make_tree(tree / "old", rng, 2, 100, size=5000)
    for number, size in enumerate([0, 10, 100 * KB, 2 * MIB + 1, 2 * MIB + 1]):
        write(tree / f"single-{number}", rng.randbytes(size))
    update(**options)
    assert relay.round_trips < 40
    (tree / "old").rename(tree / "new")
    for path in list(tree.glob("single-*")):
        path.rename(tree / "new" / f"renamed-{path.name}")
    moved = update(**options)
    assert (moved.new, moved.deleted, moved.fetched_bytes) == (205, 205, 0)
    assert relay.bytes < 10 * KB and relay.round_trips < 10


def test_a_file_that_takes_the_place_of_another_is_not_fetched(update, tree, rng):
    for name in ("latest", "next"):
        write(tree / name, rng.randbytes(2 * MIB))
    update()
    (tree / "latest").rename(tree / "previous")
    (tree / "next").rename(tree / "latest")
    assert update().fetched_bytes == 0


def test_a_file_that_moved_and_changed_costs_the_change(update, tree, rng):
    old = write(tree / "file", rng.randbytes(2 * MIB))
    update()
    (tree / "file").unlink()
    (tree / "folder").mkdir()
    write(tree / "folder/file", b"x" + old)
    assert update().fetched_bytes < 20 * KB


@pytest.mark.parametrize("kind", ["copied", "moved"])
def test_a_moved_file_is_verified_as_it_is_used(update, tree, rng, monkeypatch, settled, kind):
    for name, size in (("small", 100), ("large", 2 * MIB)):
        write(tree / name, rng.randbytes(size))
    update()

    def jobs(self, kind, real=moved_files.MovedFiles.jobs):
        found = list(real(self, kind))
        for name in ("small", "large"):
            with Path("copy", name).open("r+b") as file:
                file.write(b"changed meanwhile")
        return found

    monkeypatch.setattr(moved_files.MovedFiles, "jobs", jobs)
    for name in ("small", "large"):
        (tree / name).rename(tree / f"{name}-2")
        if kind == "copied":
            os.link(f"copy/{name}", name)
    assert 100 < update().fetched_bytes < 20 * KB


def inodes(folder):
    return {it.name: it.stat().st_ino for it in Path(folder).rglob("*") if it.is_file()}


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.parametrize("preserve", [False, True])
def test_delete_moves_files(update, tree, rng, monkeypatch, request, preserve, is_cached):
    def note_read(fd):
        assert "/copy/old/" not in os.readlink(f"/proc/self/fd/{fd}")

    monkeypatch.setattr(moved_files, "MAX_JOBS_IN_MEMORY", 2)
    make_tree(tree / "old", rng, 1, 4)
    write(tree / "old/large", rng.randbytes(MIB + 1))
    update(preserve=preserve)
    if is_cached:
        request.getfixturevalue("settled")
        update(preserve=preserve)
        monkeypatch.setattr(os, "pread", lambda fd, *args, real=os.pread: note_read(fd) or real(fd, *args))
    else:
        shutil.rmtree("CACHE")
    before = inodes("copy")
    (tree / "old").rename(tree / "new")
    moved = update(preserve=preserve)
    assert (moved.new, moved.deleted, moved.fetched_bytes) == (5, 5, 0) and inodes("copy") == before


def test_a_file_with_two_new_names_is_not_fetched(update, tree, rng):
    write(tree / "old", rng.randbytes(1000))
    update()
    shutil.copy((tree / "old").rename(tree / "one"), tree / "two")
    moved = update()
    assert (moved.new, moved.deleted, moved.fetched_bytes) == (2, 1, 0)


@pytest.mark.parametrize("why", ["no delete", "ignored", "excluded", "unavailable"])
def test_what_is_not_deleted_is_not_moved(local, remote, tree, rng, monkeypatch, why):
    make_tree(tree / "old", rng, 1, 1)
    remote.get(local.store(tree).cid, "copy")
    before = inodes("copy/old")
    (tree / "old").rename(tree / "new")
    write(tree / "other", rng.randbytes(100 * KB))
    cid = local.store(tree, exclude=["/old/d0"] * (why == "excluded")).cid
    if why == "ignored":
        write("copy/old/.p2pfsignore", b"*.bin")
    if why == "unavailable":
        monkeypatch.setattr(get_directory, "fill_gaps", refuse(errors.Unavailable))
    with pytest.raises(errors.Unavailable) if why == "unavailable" else contextlib.nullcontext():
        assert remote.get(cid, "copy", update=True, delete=why != "no delete").fetched_bytes == 100 * KB
    assert inodes("copy/old/d0") == before and is_same_tree(tree / "new", Path("copy/new"))


@pytest.mark.parametrize("differ", [
    lambda: os.chmod("copy/old", 0o666), lambda: os.chmod("tree/new", 0o600), lambda: os.link("copy/old", "outside"),
    lambda: os.setxattr("copy/old", "user.note", b"mine"),
], ids=["more open", "now private", "hard link", "attribute"])
def test_a_file_is_copied_if_a_move_would_give_other_rights(update, tree, rng, differ):
    write(tree / "old", rng.randbytes(1000))
    update()
    before = os.stat("copy/old")
    (tree / "old").rename(tree / "new")
    differ()
    assert update().fetched_bytes == 0
    assert os.stat("copy/new").st_ino != before.st_ino
    assert os.stat("copy/new").st_mode == os.stat("tree/new").st_mode


def test_a_move_replaces_nothing(local, remote, tree, rng, monkeypatch):
    def move(*args, real=Mover.move):
        write("copy/new", b"created meanwhile")
        return real(*args)

    write(tree / "old", rng.randbytes(1000))
    remote.get(local.store(tree).cid, "copy")
    (tree / "old").rename(tree / "new")
    monkeypatch.setattr(Mover, "move", move)
    with pytest.raises(errors.Refused, match="created meanwhile"):
        remote.get(local.store(tree).cid, "copy", update=True, delete=True)
    assert Path("copy/new").read_bytes() == b"created meanwhile"


def test_no_source_is_taken_through_a_link(update, tree, rng):
    update()
    outside = make_tree(Path("outside").resolve(), rng, 1, 1)
    Path("copy/folder").symlink_to(outside)
    Path("copy/file").symlink_to(shutil.copy(next(outside.glob("*/*")), "file"))
    shutil.copy("file", tree / "new")
    assert update().reused_bytes == 0


def test_no_source_is_taken_from_a_node(local, remote, tree, rng):
    for number, path in enumerate(["data/format", "data/catalog.sqlite", "data/tls/key", "etc/secret", "etc/mine"]):
        Path("copy/extra", path).parent.mkdir(parents=True, exist_ok=True)
        write(f"copy/extra/{path}", write(tree / str(number), rng.randbytes(100 + number)))
    write("copy/extra/etc/node.ini", b"# p2pfs node configuration")
    assert remote.get(local.store(tree).cid, "copy", update=True).reused_bytes == len((tree / "4").read_bytes())


def test_like_refuses_the_file_of_a_node(local, remote):
    write("node.ini", b"# p2pfs node configuration")
    write("secret", write("file", b"content"))
    os.symlink("secret", "link")
    for like in ("secret", "link"):
        with pytest.raises(errors.Refused, match="belongs to a p2pfs node"):
            remote.get(local.store("file").cid, "copy", like=like)
    assert not [it for it in os.listdir() if "copy" in it]


def test_a_moved_file_stays_sparse(update, tree):
    with (tree / "image").open("wb") as file:
        file.seek(8 * MIB)
        file.write(b"data")
        file.truncate(16 * MIB)
    update()
    (tree / "image").rename(tree / "moved")
    assert update().fetched_bytes == 0
    assert os.stat("copy/moved").st_blocks * 512 < 2 * MIB


def test_a_shifted_file_stays_sparse(update, tree, rng):
    data = rng.randbytes(300 * KB)
    for shift in (MIB + 5, 77):
        with (tree / "image").open("wb") as file:
            for start in (0, 3 * MIB):
                file.seek(start + shift)
                file.write(data)
            file.truncate(6 * MIB)
        update()
    assert os.stat("copy/image").st_blocks * 512 <= 2 * MIB


def test_a_leaf_that_claims_any_size_costs_neither_memory_nor_time():
    huge = 1 << 60
    write("old", b"content")
    with open("old", "rb") as file:
        old = old_version.compare(file.fileno(), [matching_ranges.BlockRange(0, huge, bool)], int)
        assert (old.valid, old.is_same) == ([], False)
        source = patch.Source(lambda files: [[] for _ in files], lambda files: map(refuse(AssertionError), files))
        missing = delta.FileRanges("ref", [(0, huge)])
        patch.patch([patch.Patch(-1, missing, old.fd, [(0, 7)], refuse(AssertionError))], source)


def test_tiny_leaves_are_not_gathered():
    def ranges():
        for start in taken:
            yield matching_ranges.BlockRange(start, 1, bool)

    taken = iter(range(size := 100 * KB))
    write("old", bytes(size))
    with open("old", "rb") as file:
        next(matching_ranges.read_all(file.fileno(), ranges()))
    assert next(taken, size) < 5000


def test_content_in_the_listing_is_not_gathered(local, remote, tree, rng, monkeypatch):
    def scan(*args, real=moved_files.MovedFiles.scan):
        only = [tracemalloc.Filter(True, "*/formats/ipld/*"), tracemalloc.Filter(True, get_directory.__file__)]
        held.append(sum(it.size for it in tracemalloc.take_snapshot().filter_traces(only).traces))
        real(*args)

    cid, held = local.store(make_tree(tree, rng, 1, 200, size=4000), preserve=True).cid, []
    monkeypatch.setattr(moved_files, "MAX_JOBS_IN_MEMORY", 200)
    monkeypatch.setattr(moved_files.MovedFiles, "scan", scan)
    os.mkdir("copy")
    tracemalloc.start()
    try:
        remote.get(cid, "copy", update=True)
    finally:
        tracemalloc.stop()
    assert held[0] < 400 * KB and is_same_tree(tree, Path("copy"))


def test_a_link_gets_its_stored_time(update, local, remote, tree):
    (tree / "link").symlink_to("target")
    update(preserve=True)
    os.utime(tree / "link", (1, 1000), follow_symlinks=False)
    cid = local.store(tree, preserve=True).cid
    assert remote.get(cid, "copy", update=True, dry_run=True).changes == [("attributes", "link", "symlink")]
    assert (update(preserve=True).changed, os.lstat("copy/link").st_mtime) == (1, 1000)
    assert update(preserve=True).same == 1


@pytest.mark.parametrize("size", [100, 100 * KB])
@pytest.mark.parametrize("path", ["", "/b"], ids=["directory", "file"])
def test_a_time_does_not_reach_the_other_names_of_a_file(local, remote, tree, rng, size, path):
    data = rng.randbytes(size)
    for name, seconds in (("a", 1000), ("b", 2000)):
        write(tree / name, data)
        os.utime(tree / name, (1, seconds))
    remote.get(cid := local.store(tree, preserve=True).cid, "copy")
    os.unlink("copy/b")
    os.link("copy/a", "copy/b")
    remote.get(f"{cid}{path}", f"copy{path}", update=True)
    assert [os.stat(f"copy/{name}").st_mtime for name in "ab"] == [1000, 2000]


AT_EXIT = """
import atexit, sys
from p2pfs import Client
from p2pfs.client import chunks
from p2pfs.client.download import get_file

def transfer():
    with Client(sys.argv[1], tls_dir=sys.argv[2]) as client:
        cid = client.store("file").cid
        client.get(cid, "fresh")
        client.get(cid, "copy", update=True)

get_file.FLUSH_BYTES = chunks.MIN_OVERLAPPED_BYTES = 1 << 20
if sys.argv[3:]:
    import concurrent.futures.thread
atexit.register(transfer)
"""


@pytest.mark.parametrize("loaded", [[], ["loaded"]], ids=str)
def test_transfers_work_while_the_program_exits(relay, tls_dir, rng, loaded):
    new = write("file", b"x" + write("copy", rng.randbytes(5 * MIB)))
    done = subprocess.run(
        [sys.executable, "-c", AT_EXIT, relay.address, tls_dir, *loaded], capture_output=True, text=True, check=True,
        timeout=60, env=os.environ | {"PYTHONPATH": str(Path(errors.__file__).parents[1])},
    )
    assert not done.stderr
    assert Path("fresh").read_bytes() == Path("copy").read_bytes() == new


def test_long_names_with_the_same_content(update, tree):
    update()
    for number in range(2):
        write(tree / f"{'n' * 250}{number}", b"same")
    update()


@pytest.mark.parametrize("is_update", [False, True])
def test_an_interrupted_get_of_small_files_fetches_the_rest(local, remote, relay, tree, rng, monkeypatch, is_update):
    monkeypatch.setattr(shared_sync, "SINGLE_SYNCS", 1)
    cid, summaries = local.store(make_tree(tree, rng, 2, 200, size=1000)).cid, []
    if is_update:
        os.mkdir("copy")

    def interrupt(progress):
        if progress.bytes > 300 * KB:
            raise KeyboardInterrupt

    with monkeypatch.context() as killed:
        killed.setattr(atomic_replace.Replacer, "commit_waiting", lambda _: None)
        with pytest.raises(KeyboardInterrupt):
            remote.get(cid, "copy", update=is_update, progress=interrupt)
    relay.reset()
    result = remote.get(cid, "copy", update=is_update, on_summary=summaries.append)
    assert (result if is_update else summaries[0]).fetched_bytes <= 100 * KB and relay.bytes < 125 * KB
    assert is_same_tree(tree, Path("copy"))


@pytest.fixture
def few_single_syncs(monkeypatch):
    if not syncfs.is_supported("."):
        pytest.skip("syncfs is not reliable here")
    monkeypatch.setattr(shared_sync, "SINGLE_SYNCS", 1)


def test_small_files_share_a_sync_before_they_get_their_names(update, tree, rng, monkeypatch, few_single_syncs):
    def listing():
        return sorted(str(it) for it in Path("copy").glob("*/[!.]*"))

    seen, single = [], []
    monkeypatch.setattr(syncfs, "sync_file_system_of", lambda _: seen.append(listing()))
    monkeypatch.setattr(os, "fsync", single.append)
    make_tree(tree, rng, 1, 100)
    update()
    assert seen == [[]]
    old, seen[:] = listing(), []
    shutil.rmtree(tree / "d0")
    (make_tree(tree, rng, 1, 100) / "d0").rename(tree / "d1")
    update()
    assert seen == [old, old + listing(), listing()], "the content; the new names; the removal of the old ones"
    old, seen[:] = listing(), []
    (tree / "d1").rename(tree / "d2")
    update()
    assert seen == [old, listing(), listing()], "what is moved, and where to; its names; the removal of the directory"
    assert len(single) < 10


def test_old_files_are_freed_as_the_update_goes_on(update, tree, rng, monkeypatch, few_single_syncs):
    make_tree(tree, rng, 1, 6, size=100 * KB)
    update()
    for path in tree.glob("*/*"):
        write(path, rng.randbytes(100 * KB))
    parts = []
    monkeypatch.setattr(get_directory, "CONCURRENT_FETCHES", 1)
    monkeypatch.setattr(get_directory, "MAX_LARGE_BATCH_BYTES", 150 * KB)
    monkeypatch.setattr(atomic_replace, "MAX_WAITING_BYTES", 200 * KB)
    monkeypatch.setattr(syncfs, "sync_file_system_of", lambda _: parts.append(len(list(Path("copy").glob("*/.*")))))
    update()
    assert max(parts) == 2


@pytest.mark.parametrize("is_update", [False, True])
def test_a_failed_write_back_publishes_nothing(local, remote, tree, rng, monkeypatch, few_single_syncs, is_update):
    failures = [OSError(errno.EIO, "Input/output error")]

    def fail_once(_):
        if failures:
            raise failures.pop()

    cid = local.store(make_tree(tree, rng, 1, 100)).cid
    if is_update:
        os.mkdir("copy")
    monkeypatch.setattr(atomic_replace, "MAX_WAITING", 30)
    monkeypatch.setattr(syncfs, "sync_file_system_of", fail_once)
    with pytest.raises(errors.Refused, match="input/output error"):
        remote.get(cid, "copy", update=is_update)
    assert not list(Path("copy").glob("*/[!.]*"))


def test_a_worker_that_is_cut_off_in_a_handshake_ends_with_the_rest(local, remote, tree, rng, monkeypatch):
    cid, turns = local.store(make_tree(tree, rng, 1, 100)).cid, itertools.count()
    attempts, is_cut_off = [], threading.Event()

    def connect(*_, **__):
        attempts.append(1)
        is_cut_off.set()
        raise errors.TurnedAway("cut off") if len(attempts) == 1 else AssertionError("it still tries")

    def small_contents(self, batch, real=get_directory.DirDownload.small_contents):
        if next(turns):
            assert is_cut_off.wait(30)
            raise errors.Corrupt("the first failure")
        monkeypatch.setattr(connection_pool, "connect", connect)
        monkeypatch.setattr(connection_pool, "MAX_IDLE_S", 0)
        return real(self, batch)

    monkeypatch.setattr(get_directory.DirDownload, "small_contents", small_contents)
    monkeypatch.setattr(connection_pool, "RETRY_DELAY_S", 10)
    with pytest.raises(errors.Corrupt, match="the first failure"):
        remote.get(cid, "copy")
    assert len(attempts) == 1


@pytest.mark.parametrize("seed", range(4))
def test_random_edits_and_interruptions(update, local, remote, relay, tree, seed, monkeypatch, request):
    def connect(*args, real=connection_pool.connect, **kwargs):
        """A client that is cut off in a handshake tries again for a minute, so the line comes back then."""
        try:
            return real(*args, **kwargs)
        except errors.TurnedAway:
            relay.reset()
            raise

    monkeypatch.setattr(connection_pool, "connect", connect)
    monkeypatch.setattr(connection_pool, "RETRY_DELAY_S", 0.01)
    rng = random.Random(seed)
    options = {"preserve": seed % 4 == 1, "chunker": "fastcdc-256KiB" if seed % 4 == 2 else "fixed-1MiB"}
    if seed % 2:
        request.getfixturevalue("settled")
        monkeypatch.setattr(shared_sync, "SINGLE_SYNCS", 2)
    make_tree(tree, rng, 2, 1, size=MIB + 100 * KB)
    for _ in range(6):
        for _ in range(rng.randint(1, 6)):
            edit(tree, rng)
        for path in sorted(it for it in tree.rglob("*") if it.is_file() and it.stat().st_size > 100 * KB)[:1]:
            write(path, rng.choice([shifted, some_pages])(path.read_bytes(), rng)[: 3 * MIB])
        if not seed % 2 and os.path.isdir("copy") and rng.random() < 0.3:
            edit(Path("copy"), rng)
        cid = local.store(tree, **options).cid
        while rng.random() < 0.5:
            relay.reset()
            relay.cut_after_bytes = 2 ** rng.uniform(9, 21)
            with contextlib.suppress(errors.Unreachable):
                remote.get(cid, "copy", update=True, delete=True)
        update(**options)
        local.get(cid, "fresh")
        assert is_same_tree(Path("fresh"), Path("copy"))
        shutil.rmtree("fresh")
