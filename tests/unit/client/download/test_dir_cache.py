"""Tests the caches of `get --update`: they save requests, and corrupt or stale entries are never trusted."""

import os
from pathlib import Path

import pytest

from p2pfs.client import user_cache
from p2pfs.client.download import local_caches
from p2pfs.client.download.local_caches import DirectoryCache, HashCache, clock_ns, content_tag
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from tests.unit.formats.ipld.dags import sharded_directory

BLOCKS = {CID(DAG_PB, multihash(SHA2_256, block)): block for block in (b"one", b"two")}
ONE, TWO = BLOCKS


@pytest.fixture(autouse=True)
def _cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def test_block_is_fetched_once_unless_cache_is_corrupt(here: Path) -> None:
    requested: list[CID] = []

    def load(cid: CID, known: object) -> bytes:
        requested.append(cid)
        return BLOCKS[cid]

    for damage, expected in ((b"", [ONE, TWO]), (b"", []), (b"one", [ONE, TWO]), (b"cut", [ONE, TWO])):
        requested.clear()
        path = Path(user_cache.path_for("copy", "directories"))
        if damage == b"cut":
            path.write_bytes(path.read_bytes()[:7])
        elif damage:
            path.write_bytes(path.read_bytes().replace(damage, b"eno"))
        cache = DirectoryCache(load, "copy")
        assert [cache(cid) for cid in (ONE, TWO, ONE)] == [b"one", b"two", b"one"]
        assert requested == expected
        cache.save()


def test_only_changed_hamt_shards_are_fetched(here: Path) -> None:
    def stored(changed: int) -> tuple[CID, dict[CID, bytes], list[PBLink]]:
        links = [(ONE.encode(), b"name %d" % number, number) for number in range(3000)]
        links[changed] = (TWO.encode(), b"name %d" % changed, 2**60)
        root, blocks = sharded_directory(links)
        return root.cid, {block.cid: block.data for block in blocks}, sorted(links)

    for changed, min_loads, max_loads in ((7, 200, 3000), (7, 0, 0), (8, 2, 8), (8, 0, 0)):
        root, blocks, links = stored(changed)
        requested: list[CID] = []

        def load(cid: CID, known: object, blocks: dict[CID, bytes] = blocks, requested: list[CID] = requested) -> bytes:
            requested.append(cid)
            return blocks[cid]

        cache = DirectoryCache(load, "copy")
        assert sorted(cache.entries(root)) == links
        assert len(requested) == len(set(requested))
        assert min_loads <= len(requested) <= max_loads
        cache.save()


def test_any_stat_change_invalidates_cached_hash(here: Path, trusted_times: None) -> None:
    Path("f").write_bytes(b"1")
    folder = os.open(".", os.O_RDONLY)
    first = HashCache(".")
    first.attach(folder)
    first.add(os.stat("f"), content_tag(ONE))
    first.save()
    known = HashCache(".")
    known.load(folder, may_record=True)
    assert known.has(os.stat("f"), content_tag(ONE))
    assert not known.has(os.stat("f"), content_tag(TWO))
    before = os.stat("f").st_ctime_ns
    while clock_ns(folder) <= before:  # file timestamps have coarse resolution
        pass
    os.utime("f", ns=(0, os.stat("f").st_mtime_ns))
    assert not known.has(os.stat("f"), content_tag(ONE)), "only its ctime says that somebody was there"
    known.add_if_stable(os.stat("f"), content_tag(ONE))
    assert known._next_rows.get(os.stat("f").st_ino, (0, 0, 0, b""))[2] != os.stat("f").st_ctime_ns, "too young"
    os.close(folder)


def test_no_cache_without_home_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", "relative")
    monkeypatch.setattr(os.path, "expanduser", lambda path: path)
    local_caches._write_file(user_cache.path_for("x", "files"), b"1")
    assert local_caches._read_file(user_cache.path_for("x", "files")) == b""


def test_the_cache_does_not_grow_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    paths = [user_cache.path_for(name, "files") for name in "abc"]
    for age, path in enumerate(paths):
        local_caches._write_file(path, b"0123456789")
        os.utime(path, (age, age))
    monkeypatch.setattr(user_cache, "MAX_BYTES", 25)
    local_caches._write_file(paths[0], None)
    local_caches._write_file(user_cache.path_for("d", "files"), b"1")
    assert [bool(local_caches._read_file(path)) for path in paths] == [True, False, True]
