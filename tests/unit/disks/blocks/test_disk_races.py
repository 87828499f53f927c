"""Tests races between threads on one block or shard, with forced interleavings."""

import errno
import os
import threading
from pathlib import Path

import pytest

from p2pfs.disks import datadir
from p2pfs.disks.blocks import blockfile
from p2pfs.disks.blocks.block_locks import BlockLocks
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.formats.ipld.multihash import SHA2_256, multihash, shard_of
from tests.contract.deletion import delete

DATA = memoryview(b"contended")
BLOCK = multihash(SHA2_256, DATA)
DATA_FOLDER = f"{shard_of(BLOCK):03x}"


@pytest.fixture
def store(tmp_path: Path) -> DiskStore:
    return DiskStore(tmp_path)


def test_renewal_racing_with_discard_reports_absent(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = store.put(BLOCK, DATA)
    assert token
    checked, renewed = threading.Event(), threading.Event()
    real_renew, real_unlink = blockfile.renew, os.unlink

    def unlink(path: str) -> None:
        checked.set()
        assert renewed.wait(30)
        real_unlink(path)

    def renew(path: str) -> None:
        monkeypatch.setattr(blockfile, "renew", real_renew)
        discarding = threading.Thread(target=store.discard, args=(BLOCK, token))
        discarding.start()
        assert checked.wait(30)
        real_renew(path)
        renewed.set()
        discarding.join(30)

    monkeypatch.setattr(os, "unlink", unlink)
    monkeypatch.setattr(blockfile, "renew", renew)
    assert not store.has(BLOCK, renew=True), "it is gone"


def probe_during(change, step, monkeypatch, probe):
    """Pause `change` in `step`, an (owner, name) pair that runs under the block's lock, and call `probe`."""
    is_paused, may_go_on = threading.Event(), threading.Event()
    real_step, real_wait = getattr(*step), BlockLocks.wait_for_block

    def pause(*args):
        is_paused.set()
        assert may_go_on.wait(30)
        return real_step(*args)

    def wait(locks, block):
        may_go_on.set()
        return real_wait(locks, block)

    monkeypatch.setattr(*step, pause)
    monkeypatch.setattr(BlockLocks, "wait_for_block", wait)
    changing = threading.Thread(target=change)
    changing.start()
    try:
        assert is_paused.wait(30)
        return probe()
    finally:
        may_go_on.set()
        changing.join(30)


@pytest.mark.parametrize("probe", [
    lambda store: store.has(BLOCK), lambda store: store.has(BLOCK, renew=True), lambda store: store.stat_block(BLOCK),
], ids=["has", "renew", "stat"])
@pytest.mark.parametrize("change", [
    DiskStore.recount, lambda store: store.put(BLOCK, DATA),
], ids=["indexed after a crash", "stored again"])
def test_a_locked_block_is_not_reported_absent(store, monkeypatch, change, probe):
    store.put(BLOCK, DATA)
    store.index.remove(BLOCK)
    assert probe_during(lambda: change(store), (store.index, "add"), monkeypatch, lambda: probe(store))


def test_a_block_whose_last_sync_fails_is_never_reported_present(store, monkeypatch):
    def fail(path):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(blockfile, "sync_folder", fail)
    assert not probe_during(
        lambda: store.put_many([(BLOCK, DATA)]), (blockfile, "sync_folder"), monkeypatch, lambda: store.has(BLOCK)
    )


def test_a_block_that_is_put_while_its_shard_is_counted_is_counted_once(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.put(BLOCK, DATA)
    candidates = (b"%d" % number for number in range(1_000_000))
    other = next(data for data in candidates if shard_of(multihash(SHA2_256, data)) == shard_of(BLOCK))
    real = blockfile.stat_or_none

    def stat_and_put(path: str) -> os.stat_result | None:
        monkeypatch.setattr(blockfile, "stat_or_none", real)
        store.put(multihash(SHA2_256, other), memoryview(other))
        return real(path)

    monkeypatch.setattr(blockfile, "stat_or_none", stat_and_put)
    assert store.recount() == (2, len(DATA) + len(other), True)


def test_a_count_waits_for_a_change_that_is_under_way(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_renamed, may_sync = threading.Event(), threading.Event()
    real = datadir.sync_folder

    def sync_later(path: str) -> None:
        is_renamed.set()
        assert may_sync.wait(30)
        real(path)

    store.put(BLOCK, DATA)
    delete(store, BLOCK)
    monkeypatch.setattr(blockfile, "sync_folder", sync_later)
    settle = BlockLocks.wait_for_shard

    def settle_and_let_go(changes: BlockLocks, shard: int) -> None:
        may_sync.set()
        settle(changes, shard)

    monkeypatch.setattr(BlockLocks, "wait_for_shard", settle_and_let_go)
    putting = threading.Thread(target=store.put, args=(BLOCK, DATA))
    putting.start()
    assert is_renamed.wait(30)
    assert store.recount() == (1, len(DATA), True)
    may_sync.set()
    putting.join(30)
    assert store.usage() == (1, len(DATA), True)


def test_put_syncs_directory_made_by_another_thread(
    store: DiskStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = tmp_path / "blocks"
    (blocks / DATA_FOLDER).mkdir()  # as if another thread had created it and stalled before the sync
    synced: list[str] = []
    monkeypatch.setattr(blockfile, "sync_folder", synced.append)
    assert store.put(BLOCK, DATA)
    assert synced == [str(blocks / DATA_FOLDER), str(blocks)]
    assert delete(store, BLOCK) and store.put(BLOCK, DATA)
    assert synced.count(str(blocks)) == 1, "once is enough"


def test_recount_includes_shard_created_after_listing(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def filled_then_put() -> set[int]:
        found = store._listing.shards()
        store.put(BLOCK, DATA)
        return found

    monkeypatch.setattr(store._recount, "_existing_shards", filled_then_put)
    assert store.recount() == (1, len(DATA), True)
