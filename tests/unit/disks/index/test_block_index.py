"""Tests that the block index follows the disk, and that losing it, damaging it or restoring an old one is harmless."""

import contextlib
import errno
import itertools
import os
import random
import shutil
import sqlite3
import time

import pytest

from p2pfs.disks.blocks import blockfile, disk_store, listing
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.index import block_index
from p2pfs.disks.layout import block_name
from p2pfs.formats.ipld.multihash import BLAKE3, SHA2_256, multihash, shard_of
from tests.contract.deletion import delete

BLOCKS = {multihash(BLAKE3 if n % 2 else SHA2_256, b"%d" % n): memoryview(b"%d" % n) for n in range(40)}
FIRST = next(iter(BLOCKS))
TOTALS = (len(BLOCKS), sum(map(len, BLOCKS.values())))


@pytest.fixture
def open_store(tmp_path):
    (tmp_path / "disk").mkdir()
    return lambda: DiskStore(tmp_path / "disk", index_path=str(tmp_path / "index"))


@pytest.fixture
def store(open_store):
    store = open_store()
    store.put_many(list(BLOCKS.items()))
    return store


def indexed(store):
    return set().union(*(store.indexed(shard_of(block)) for block in BLOCKS))


def file_of(folder, block):
    return folder / "disk" / "blocks" / block_name(block)[:3] / block_name(block)


def test_large_store_is_counted_after_a_crash_without_a_listing(store, open_store, monkeypatch):
    monkeypatch.setattr(disk_store, "MAX_LISTED_BLOCKS", 10)
    monkeypatch.setattr(disk_store, "INDEX_LAG_NS", 0)
    store.check_index()
    store.abandon()
    monkeypatch.setattr(listing.Listing, "blocks", lambda *_: pytest.fail("the disk was listed"))
    reopened = open_store()
    assert reopened.usage() == reopened.recount() == (*TOTALS, True)
    assert indexed(reopened) == BLOCKS.keys()


def test_a_store_that_was_emptied_and_refilled_keeps_its_index_in_a_crash(store, open_store, tmp_path, monkeypatch):
    monkeypatch.setattr(disk_store, "MAX_LISTED_BLOCKS", 10)
    delete(store, FIRST)
    store.close()
    shutil.rmtree(tmp_path / "disk" / "blocks")
    store = open_store()
    store.put_many(list(BLOCKS.items()))
    store.check_index()
    store.abandon()
    reopened = open_store()
    assert reopened.index.is_complete and reopened.usage() == (*TOTALS, True)


def test_large_store_lists_the_directories_that_changed_behind_its_index(store, open_store, tmp_path, monkeypatch):
    monkeypatch.setattr(disk_store, "MAX_LISTED_BLOCKS", 10)
    store.close()  # or the write-ahead log would bring the file back
    store = open_store()
    store.put(late := multihash(SHA2_256, b"late"), memoryview(b"late"))
    store.index._pending.clear()
    store.abandon()
    shutil.rmtree(file_of(tmp_path, FIRST).parent)
    reopened = open_store()
    reopened.recount()
    assert reopened.index.among([FIRST, late]) == {late}
    assert reopened.take_changed_shards(only_losses=True) == {shard_of(FIRST)}


def test_a_stamp_names_later_removals_and_earlier_losses_and_is_unknown_to_an_older_index(store, open_store, tmp_path):
    lost, early, late = list(BLOCKS)[:3]
    store.index.stamp()
    store.abandon()
    shutil.copy(tmp_path / "index", tmp_path / "old")
    store = open_store()
    file_of(tmp_path, lost).unlink()
    assert not store.has(lost) and delete(store, early)
    stamp = store.index.stamp()
    delete(store, late)
    assert store.index.removed_since(stamp) == {shard_of(lost), shard_of(late)}
    store.abandon()
    shutil.copy(tmp_path / "old", tmp_path / "index")
    assert open_store().index.removed_since(stamp) is None


def test_listing_and_lookups_correct_the_index(store, tmp_path):
    path = file_of(tmp_path, FIRST)
    for look in (lambda: store.has(FIRST), lambda: store.in_disk_order(shard_of(FIRST))):
        path.rename(tmp_path / "aside")
        assert FIRST in indexed(store)
        look()
        assert FIRST not in indexed(store)
        assert store.check_index() and store.usage().blocks == len(BLOCKS) - 1
        (tmp_path / "aside").rename(path)
        look()
        assert FIRST in indexed(store)


def test_sample_notices_that_many_files_are_gone(store, tmp_path, monkeypatch):
    monkeypatch.setattr(disk_store, "SAMPLE_INTERVAL_S", -1)
    assert store.check_index()
    for block in BLOCKS:
        file_of(tmp_path, block).unlink()
    assert not store.check_index()
    assert store.recount() == (0, 0, True)
    assert store.check_index() and not indexed(store)


@pytest.mark.trouble
@pytest.mark.parametrize("accident", ["lost", "garbage", "truncated", "last week's", "crash"])
def test_accident_loses_no_block_and_no_lease(store, open_store, tmp_path, accident):
    index = tmp_path / "index"
    delete(store, FIRST)
    store.close()
    shutil.copy(index, tmp_path / "old")
    store = open_store()
    store.put(FIRST, BLOCKS[FIRST])
    tokens = {block: store.stat_block(block).token for block in BLOCKS}
    renewed_ns = time.time_ns()
    assert all(store.has(block, renew=True) for block in BLOCKS)
    if accident == "crash":
        store.index._pending.clear()
        store.abandon()
    else:
        store.close()
    if accident == "lost":
        index.unlink()
    elif accident == "garbage":
        index.write_bytes(random.Random(1).randbytes(index.stat().st_size))
    elif accident == "truncated":
        index.write_bytes(index.read_bytes()[:5000])
    elif accident == "last week's":
        shutil.copy(tmp_path / "old", index)
    store = open_store()
    assert all(store.stat_block(block).token >= renewed_ns for block in BLOCKS)
    assert not any(store.discard(block, token) for block, token in tokens.items())
    assert store.recount() == (*TOTALS, True)
    assert store.index.totals() == TOTALS and indexed(store) == BLOCKS.keys()


@pytest.mark.parametrize("change", [
    "blocks SET renewed = 1 << 62", "state SET all_renewed = 1 << 62", "state SET blocks = 1 << 30",
    "blocks SET key = CAST(substr(key, 1, 32) || x'1620' AS BLOB)",
])
def test_wrong_number_neither_blocks_collection_nor_falsifies_usage(store, open_store, tmp_path, change):
    store.close()
    with contextlib.closing(sqlite3.connect(tmp_path / "index")) as db, db:
        db.execute(f"UPDATE {change}")
    store = open_store()
    assert store.stat_block(FIRST).token <= time.time_ns() + 10**9
    assert store.recount() == (*TOTALS, True)


def test_index_survives_a_full_data_directory(store):
    more = {multihash(SHA2_256, data := b"more %d" % n): memoryview(data) for n in range(200)}
    store.index.flush()
    store.index._db.execute("PRAGMA max_page_count = 1")
    store.put_many(list(more.items()))
    assert store.check_index() and store.index.totals() is None
    assert all(block in store.index for block in more)
    store.index._db.execute("PRAGMA max_page_count = 10000")
    assert store.index.totals()[0] == len(BLOCKS) + len(more)


def test_clean_restart_does_not_extend_leases(store, open_store):
    store.has(FIRST, renew=True)
    before = {block: store.stat_block(block) for block in BLOCKS}
    store.close()
    reopened = open_store()
    assert {block: reopened.stat_block(block) for block in BLOCKS} == before


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir, lambda path: os.symlink("nowhere", path)])
@pytest.mark.parametrize("is_indexed", [False, True])
def test_recount_ends_although_a_block_is_not_a_regular_file(store, tmp_path, monkeypatch, make, is_indexed):
    file_of(tmp_path, FIRST).unlink() if is_indexed else delete(store, FIRST)
    make(file_of(tmp_path, FIRST))
    retries = itertools.count()
    monkeypatch.setattr(store._locks, "wait_for_shard", lambda _: next(retries) < 3 or pytest.fail("it never ends"))
    assert store.recount().blocks == len(BLOCKS) - 1
    assert store.take_changed_shards(only_losses=True) == ({shard_of(FIRST)} if is_indexed else set())
    store.has(FIRST)
    assert not store.take_changed_shards(only_losses=True)


def test_damaged_inode_does_not_fail_the_listing_of_its_shard(store, tmp_path, monkeypatch):
    def stat(path):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    store.index.remove(FIRST)
    store.index.set_complete(False)
    monkeypatch.setattr(blockfile, "stat_or_none", stat)
    assert FIRST in store.indexed(shard_of(FIRST)) and FIRST in store.in_disk_order(shard_of(FIRST))


def test_remembered_answers_follow_every_change(tmp_path, monkeypatch):
    index = block_index.BlockIndex(str(tmp_path / "index"), None, is_empty=True)
    first, second = (b"\x12\x20" + bytes(31) + it for it in (b"a", b"b"))
    index.add(first, 1)
    index.flush()
    index.prefetch([first, second])
    with monkeypatch.context() as patch:
        patch.delattr(block_index.BlockIndex, "_query")
        assert first in index and second not in index
    index.remove(first)
    index.add(second, 1)
    index.flush()
    assert first not in index and second in index
    index.close(None)
    assert second not in index
