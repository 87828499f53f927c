"""What `p2pfs://` does beyond fsspec's own tests."""

import configparser
import contextlib
import datetime
import gzip
import hashlib
import io
import pickle
import pkgutil
import random
import shutil
import stat
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import NoneType

import fsspec
import pytest

from devtools.harness.all_verbs import send_raw
from devtools.harness.block_copies import copies_of
from devtools.harness.cluster import Cluster, wait_until
from p2pfs import errors
from p2pfs.client.filesystem import writes
from p2pfs.client.filesystem.spec import P2pfsFileSystem
from p2pfs.protocol import object_batch

MIB = 1 << 20
ROOT = Path(__file__).parents[3]


@pytest.fixture
def tree(client, top, tmp_path):
    """A stored directory, called `TOP/set`."""
    (tmp_path / "set/sub").mkdir(parents=True)
    files = {"a.txt": top.encode(), "empty": b"", "sub/large": random.randbytes(MIB + 5)}
    for name, data in files.items():
        (tmp_path / "set" / name).write_bytes(data)
    return client.store("set", name=f"{top}/set").cid, files


def test_the_entry_point_names_the_class_and_a_client_does_not_load_it():
    (setup := configparser.ConfigParser()).read(ROOT / "setup.cfg")
    protocol, target = setup["options.entry_points"]["fsspec.specs"].strip().split(" = ")
    assert (protocol, pkgutil.resolve_name(target)) == (P2pfsFileSystem.protocol, P2pfsFileSystem)
    program = "import p2pfs, sys; p2pfs.Client(); sys.exit('fsspec' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True, timeout=60)


def test_a_directory_is_read_by_name_date_and_cid(fs, top, tree, tmp_path):
    cid, files = tree
    for root in (f"{top}/set", f"{top}/set@2200-01-01Z", str(cid)):
        assert fs.ls(f"p2pfs://{root}/") == [f"{root}/{it}" for it in ("a.txt", "empty", "sub")]
        assert fs.cat(root, recursive=True) == {f"{root}/{name}": data for name, data in files.items()}
        assert fs.glob(f"{root}/**/l*") == [f"{root}/sub/large"]
        assert fs.find(root, withdirs=True, detail=True) == {it: fs.info(it) for it in fs.find(root, withdirs=True)}
        assert not fs.exists(f"{root}/none") and not fs.exists(f"{root}/a.txt/none")
        with fsspec.open(f"p2pfs://{root}/sub/large") as file:
            file.seek(-10, 2)
            assert file.read() == files["sub/large"][-10:]
    assert not fs.exists(f"{top}/set@2000-01-01Z") and fs.du(top) == sum(map(len, files.values()))
    unknown = fs.client.store([random.randbytes(9)], dry_run=True).cid
    assert not fs.exists(str(unknown)) and fs.cat(fs.info(f"{cid}/a.txt")["cid"]) == files["a.txt"]
    fs.get(top, "copy", recursive=True)
    assert {name: (tmp_path / "copy/set" / name).read_bytes() for name in files} == files
    with pytest.raises(IsADirectoryError):
        fs.cat(f"{top}/set")


def test_a_date_selects_an_older_version(fs, top):
    fs.pipe(top, b"old")
    date = fs.modified(top).strftime("%Y-%m-%dT%H:%M:%SZ")
    time.sleep(1)  # a date includes all of its second
    fs.pipe(top, b"new")
    assert (fs.cat(f"{top}@{date}"), fs.cat(top)) == (b"old", b"new")
    assert abs(fs.modified(top) - datetime.datetime.now(datetime.UTC)) < datetime.timedelta(hours=1)


def test_earlier_versions_cannot_be_changed(fs, client, top, tree):
    cid, files = tree
    for path in (f"{top}/set@2200-01-01Z/a.txt", f"{cid}/a.txt", str(cid)):
        for change in (fs.touch, lambda it: fs.pipe(it, b"x"), lambda it: fs.rm(it, recursive=True)):
            with pytest.raises(PermissionError):
                change(path)
    with pytest.raises(PermissionError):
        fs.pipe({f"{top}/fine": b"x", f"{cid}/new": b"x"})
    for change in (lambda: fs.rm("", recursive=True), lambda: fs.rm(top, recursive=True, maxdepth=1)):
        with pytest.raises(PermissionError):
            change()
    for change in (lambda: fs.touch(f"{top}/set"), lambda: fs.touch(f"{top}/set/sub"), lambda: fs.rm(f"{top}/set")):
        with pytest.raises(IsADirectoryError):
            change()
    with pytest.raises(NotADirectoryError):
        fs.pipe({f"{top}/a": b"", f"{top}/a/b": b""})
    with pytest.raises(errors.UsageError):
        fs.touch(f"{top}/../x")
    assert [it.cid for it in client.pins(pattern=f"{top}*")] == [cid]
    fs.rm(top, recursive=True)
    assert not fs.exists(top)
    client.restore(f"{top}/set")
    assert fs.cat(f"{top}/set/a.txt") == files["a.txt"]


def test_a_path_has_the_content_of_the_same_ref(fs, client, top, tree):
    for name in ("set/a.txt", "set/sub/more", "file", "file/below", "odd//name"):
        client.store([name.encode()], name=f"{top}/{name}")
    found = fs.cat(top, recursive=True)
    assert list(found) == [
        f"{top}/{it}" for it in ("file", "file/below", "set/a.txt", "set/empty", "set/sub/large", "set/sub/more")
    ]
    assert found == {path: b"".join(client.read(path)) for path in found}


def test_a_name_that_is_a_cid_is_not_listed(fs, client, top):
    cid = client.store([top.encode()], name=top).cid
    client.store([b"x"], name=str(cid))
    assert top in fs.ls("") and str(cid) not in fs.ls("")  # to remove it would remove the pins of that CID


def test_nothing_is_stale_but_an_open_file_keeps_its_version(fs, cluster, tls_dir, top):
    other = fsspec.filesystem("p2pfs", address=cluster[1].address, tls_dir=str(tls_dir))
    assert not fs.exists(f"{top}/a")
    other.pipe(f"{top}/a", b"first")
    assert fs.ls(top) == [f"{top}/a"]
    key, file = fs.ukey(f"{top}/a"), fs.open(f"{top}/a")
    file.seek(1)
    pickle.loads(pickle.dumps(other)).pipe({f"{top}/a": b"later", f"{top}/b": b""})
    assert fs.cat(f"{top}/*") == {f"{top}/a": b"later", f"{top}/b": b""} and fs.ukey(f"{top}/a") != key
    assert pickle.loads(pickle.dumps(file)).read() == b"irst" == file.read()


@pytest.mark.trouble
def test_small_files_go_in_batches(fs, top, requests, tmp_path):
    files = {f"{top}/a/{number:04}": random.randbytes(number) for number in range(1, 1101)}
    for step in (
        lambda: fs.pipe(files), lambda: fs.cat(list(files)) == files or pytest.fail("it differs"),
        lambda: fs.get(f"{top}/a/*", "local/"), lambda: fs.put("local", f"{top}/b", recursive=True),
    ):
        requests.clear()
        step()
        assert 0 < len(requests) < 20
    assert list(fs.cat(f"{top}/b", recursive=True).values()) == list(files.values())


def test_threads_share_a_commit_but_not_an_error(fs, top, monkeypatch):
    def write(self, files, real=writes.Writer.write):
        if not batches:
            wait_until(lambda: len(fs._gatherer._waiting) == len(names) - 1, 30, "the other threads")
        batches.append(len(files))
        return real(self, files)

    def pipe_all():
        batches.clear()
        with ThreadPoolExecutor(len(names)) as pool:
            first = pool.submit(fs.pipe_file, names[0], b"x")
            wait_until(lambda: fs._gatherer._turn.locked() and not fs._gatherer._waiting, 30, "the first write")
            return [type(it.exception()) for it in [first, *[pool.submit(fs.pipe_file, it, b"x") for it in names[1:]]]]

    monkeypatch.setattr(writes.Writer, "write", write)
    batches, names = [], [f"{top}/{it}" for it in "abcd"]
    assert pipe_all() == [NoneType] * 4 and batches == [1, 3] and fs.ls(top) == names
    names = [f"{top}/e", f"{top}/f", f"{top}/a/below", f"{top}/g"]
    assert pipe_all() == [NoneType, NoneType, PermissionError, NoneType] and len(fs.ls(top)) == 7


def test_a_reader_in_order_needs_few_requests_and_one_that_seeks_little_data(fs, top, requests):
    fs.pipe(top, data := random.randbytes(4 * MIB))
    requests.clear()
    with fs.open(top) as file:
        assert list(file) == io.BytesIO(data).readlines() and requests.count("READ") <= 5
    with fs.open(top) as file:
        assert [file.seek(it) and file.read(9) for it in (MIB, 9)] == [data[MIB:][:9], data[9:18]]
        assert file.cache.total_requested_bytes < MIB
    for options in ({}, {"block_size": 100_000}, {"cache_type": "blockcache"}, {"cache_type": "all"}):
        rng, model = random.Random(0), io.BytesIO(data)
        with fs.open(top, **options) as file:
            for _ in range(12):
                offset, length = rng.choice([file.tell()] * 2 + [rng.randrange(5 * MIB)]), rng.randrange(MIB)
                assert file.seek(offset) == model.seek(offset)
                assert (file.read(length), file.readline(200)) == (model.read(length), model.readline(200))


def test_a_batch_stores_what_store_would(fs, client, top, tmp_path):
    client.store([b"old"], name=f"{top}/a", chunker="fastcdc-1MiB")
    fs.pipe({f"{top}/a": (new := random.randbytes(9)), f"{top}/b": b""}, keep=1, replicas=3, expires_s=1000)
    (version,) = client.versions(f"{top}/a")
    assert (version.sha256, version.replicas, version.blocks) == (hashlib.sha256(new).hexdigest(), 3, 1)
    assert version.cid == client.store([new], dry_run=True).cid and client.stat(f"{top}/a").expires
    large = [random.randbytes(3 * MIB)]
    assert client.store(large, name=f"{top}/a").cid == client.store(large, chunker="fastcdc-1MiB").cid


def test_a_batch_gets_parity_as_a_store_does(fs, client, top):
    files = {f"{top}/{size}": random.randbytes(size) for size in (100, 40_000, 50_000)}
    fs.pipe(files, parity="2+1")
    single = client.store([random.randbytes(50_000)], parity="2+1")
    assert {(it.coding, it.replicas) for it in client.pins(pattern=f"{top}/*")} == {(single.coding, single.replicas)}
    assert fs.cat(list(files)) == files


@pytest.mark.parametrize("items", [
    [], [({}, None)], [({}, None), ({"name": "a"}, None)], [({}, None), ({"name": ""}, b"")],
    [({}, None), ({"name": "a"}, b""), ({"name": "a", "is_private": True}, b"")], [({}, None), (7, b"")],
    [({}, None), ({"name": "a"}, bytes(65537))], [({}, None), ({"name": "s3://bucket/key"}, b"")],
    [({"keep": 0}, None), ({"name": "a"}, b"")], [({"chunker": "none"}, None), ({"name": "a"}, b"")],
])
def test_a_bad_batch_is_refused(client, items):
    with pytest.raises((errors.ProtocolError, errors.UsageError)):
        send_raw(client, "PUTPINS", body=object_batch.pack(items))
    assert not client.exists("a")


def test_ranges_go_in_batches_and_are_slices(fs, top, requests):
    fs.pipe(files := {f"{top}/large": random.randbytes(3 * MIB), f"{top}/small": b"0123456789"})
    bounds = [None, 0, 3, -4, 10 * MIB, -10 * MIB]
    slices = [(path, start, end) for path in files for start in bounds[2:5] for end in bounds]
    slices += [(f"{top}/large", it := random.randrange(3 * MIB), it + 5000) for _ in range(300)]
    assert fs.cat_ranges(*map(list, zip(*slices, strict=True))) == [files[it][start:end] for it, start, end in slices]
    requests.clear()
    assert fs.cat_ranges(*map(list, zip(*slices[-300:], strict=True)))[-1] == files[f"{top}/large"][it : it + 5000]
    assert requests == ["LOOKUP", "RANGES"]
    absent, folder, found = fs.cat_ranges([f"{top}/none", top, f"{top}/small"], 1, 3)
    assert (type(absent), type(folder), found) == (FileNotFoundError, IsADirectoryError, b"12")
    assert fs.cat([f"{top}/none", f"{top}/small"], on_error="omit") == {f"{top}/small": b"0123456789"}


def test_a_copy_sends_nothing_and_privacy_is_kept(fs, client, top, requests, tmp_path):
    (tmp_path / "in").mkdir()
    modes = {f"{size}-{mode:o}": (size, mode) for size in (10, 100_000) for mode in (0o600, 0o644)}
    for name, (size, mode) in modes.items():
        (tmp_path / "in" / name).write_bytes(random.randbytes(size))
        (tmp_path / "in" / name).chmod(mode)
    fs.put("in", f"{top}/a", recursive=True)
    requests.clear()
    fs.mv(f"{top}/a", f"{top}/b", recursive=True)
    assert fs.ls(top) == [f"{top}/b"] and not {"READ", "READS", "PUTPINS"} & set(requests)
    with pytest.raises(shutil.SameFileError):
        fs.mv(f"{top}/b/10-600", f"{top}/b/")
    fs.get(f"{top}/b", "out", recursive=True)
    for name, (_, mode) in modes.items():
        assert (tmp_path / "out" / name).read_bytes() == (tmp_path / "in" / name).read_bytes()
        assert bool((tmp_path / "out" / name).stat().st_mode & stat.S_IROTH) == (mode == 0o644)


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("is_method", [False, True])
def test_text_appears_only_after_a_clean_close(fs, top, is_method, compression):
    opener = fs.open if is_method else fsspec.open
    with opener(f"p2pfs://{top}", "wt", compression=compression) as file:
        file.write("one\n")
    with opener(f"p2pfs://{top}", "at", compression=compression) as file:
        file.write("two\n")
    with contextlib.suppress(KeyError), opener(f"p2pfs://{top}", "wt", compression=compression) as file:
        file.write("half")
        raise KeyError
    assert (gzip.decompress if compression else bytes)(fs.cat(top)) == b"one\ntwo\n"


def test_a_transaction_defers_its_writes(fs, top):
    def write():
        fs.pipe(f"{top}/a", b"a")
        with fs.open(f"{top}/b", "wb") as file:
            file.write(bytes(2 * MIB))
        assert not fs.exists(top)

    with contextlib.suppress(KeyError), fs.transaction:
        write()
        raise KeyError
    with fs.transaction:
        write()
    assert fs.sizes([f"{top}/a", f"{top}/b"]) == [1, 2 * MIB]


def test_nothing_is_stored_in_plain_against_the_settings(top, tmp_path):
    (tmp_path / "CONFIG/p2pfs").mkdir(parents=True)
    (tmp_path / "CONFIG/p2pfs/client.ini").write_text("[store]\nencrypt = always\n")
    with pytest.raises(errors.Refused, match="encrypt = always"):
        fsspec.filesystem("p2pfs").pipe(top, b"x")
    with pytest.raises(errors.Unsupported):
        fsspec.filesystem("p2pfs", passphrase="x")
    fsspec.filesystem("p2pfs", encrypt=False).pipe(top, b"x")


@pytest.mark.trouble
def test_a_failure_is_not_taken_for_a_missing_file(tmp_path):
    """zarr would return its fill value."""
    (tmp_path / "set/sub").mkdir(parents=True)
    (tmp_path / "set/sub/chunk").write_bytes(b"chunk")
    with Cluster(tmp_path / "nodes", 1) as nodes:
        fs = fsspec.filesystem("p2pfs", address=str(nodes[0].control))
        fs.client.store("set")
        fs.pipe({"lost": b"lost", "fine": b"fine"})
        lost = [fs.client.stat(it).cid.multihash for it in ("lost", "set/sub")]
        nodes[0].stop()
        for probe in (fs.exists, fs.isfile, fs.isdir, fs.find, lambda it: list(fs.walk(it))):
            with pytest.raises(errors.Unreachable):
                probe("fine")
        for multihash in lost:
            (copy,) = copies_of(multihash, nodes[0].data_dir)
            copy.unlink()
        nodes[0].start()
        for path in ("lost", "set/sub/chunk"):
            for read in (fs.cat_file, lambda it: fs.cat([it, "fine"], on_error="omit")):
                with pytest.raises(errors.P2pfsError):
                    read(path)


@pytest.mark.parametrize(("source", "target", "after"), [
    (["a", "b"], ["b", "c"], {"b": b"a", "c": b"b", "a[1]": b"a[1]", "a1": b"a1"}),
    (["a[1]"], ["c"], {"a": b"a", "b": b"b", "c": b"a[1]", "a1": b"a1"}),
    ("a*", "all/", {"all/a": b"a", "b": b"b", "all/a[1]": b"a[1]", "all/a1": b"a1"}),
], ids=["chain", "brackets", "into-the-glob"])
def test_mv_removes_only_what_it_has_moved(fs, top, source, target, after):
    def full(path):
        return f"{top}/{path}" if isinstance(path, str) else list(map(full, path))

    fs.pipe({full(it): it.encode() for it in ("a", "b", "a[1]", "a1")})
    fs.mv(full(source), full(target), recursive=True)
    assert fs.cat(top, recursive=True) == {full(name): data for name, data in after.items()}


def test_mv_changes_nothing_unless_it_can_move_everything(fs, top, tree):
    fs.pipe({f"{top}/d/x/f": b"1", f"{top}/d/y/f": b"2"})
    before = fs.find(top)
    for source, target, error in (
        ([f"{top}/d"], [f"{top}/e"], IsADirectoryError),  # fsspec does not expand two lists
        ([f"{top}/d"], f"{top}/e/", FileExistsError),  # and flattens one
        (f"{top}/set/a.txt", f"{top}/a.txt", PermissionError),
    ):
        with pytest.raises(error):
            fs.mv(source, target, recursive=True)
        assert fs.find(top) == before


@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_appending_keeps_a_file_private(fs, top, tmp_path, mode):
    (tmp_path / "log").write_bytes(b"one")
    (tmp_path / "log").chmod(mode)
    fs.put("log", top)
    with fs.open(top, "ab") as file:
        file.write(b"two")
    fs.get(top, "back")
    assert (tmp_path / "back").read_bytes() == b"onetwo"
    assert (tmp_path / "back").stat().st_mode & stat.S_IROTH == mode & stat.S_IROTH
