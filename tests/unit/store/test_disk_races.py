"""Tests races between threads on one block or shard, with forced interleavings."""

import os
import threading
from pathlib import Path

import pytest

from p2pfs.core.ipld.multihash import SHA2_256, multihash, shard_of
from p2pfs.store import datadir
from p2pfs.store.blocks import blockfile, folders
from p2pfs.store.blocks.block_locks import BlockLocks
from p2pfs.store.blocks.disk import DiskStore

DATA = memoryview(b"contended")
BLOCK = multihash(SHA2_256, DATA)
DATA_FOLDER = f"{shard_of(BLOCK):03x}"


@pytest.fixture
def store(tmp_path: Path) -> DiskStore:
    return DiskStore(tmp_path)


def test_a_renewal_between_the_look_and_the_removal_of_a_discard_is_no_promise(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = store.put(BLOCK, DATA)
    assert token
    looked, renewed = threading.Event(), threading.Event()
    real_renew, real_unlink = blockfile.renew, os.unlink

    def unlink(path: str) -> None:
        looked.set()
        assert renewed.wait(30)
        real_unlink(path)

    def renew(path: str) -> None:
        monkeypatch.setattr(blockfile, "renew", real_renew)
        discarding = threading.Thread(target=store.discard, args=(BLOCK, token))
        discarding.start()
        assert looked.wait(30)
        real_renew(path)
        renewed.set()
        discarding.join(30)

    monkeypatch.setattr(os, "unlink", unlink)
    monkeypatch.setattr(blockfile, "renew", renew)
    assert not store.has(BLOCK, renew=True), "it is gone"


def test_a_block_that_is_put_while_its_shard_is_counted_is_counted_once(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.put(BLOCK, DATA)
    candidates = (b"%d" % number for number in range(1_000_000))
    other = next(data for data in candidates if shard_of(multihash(SHA2_256, data)) == shard_of(BLOCK))
    real = blockfile.look

    def look(path: str) -> os.stat_result | None:
        monkeypatch.setattr(blockfile, "look", real)
        store.put(multihash(SHA2_256, other), memoryview(other))
        return real(path)

    monkeypatch.setattr(blockfile, "look", look)
    assert store.recount() == (2, len(DATA) + len(other), True)


def test_a_count_waits_for_a_change_that_is_under_way(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_named, may_sync = threading.Event(), threading.Event()
    real = datadir.sync_folder

    def sync_later(path: str) -> None:
        is_named.set()
        assert may_sync.wait(30)
        real(path)

    store.put(BLOCK, DATA)
    store.delete(BLOCK)
    monkeypatch.setattr(blockfile, "sync_folder", sync_later)
    settle = BlockLocks.settle

    def settle_and_let_go(changes: BlockLocks, shard: int) -> None:
        may_sync.set()
        settle(changes, shard)

    monkeypatch.setattr(BlockLocks, "settle", settle_and_let_go)
    putting = threading.Thread(target=store.put, args=(BLOCK, DATA))
    putting.start()
    assert is_named.wait(30)
    assert store.recount() == (1, len(DATA), True)
    may_sync.set()
    putting.join(30)
    assert store.usage() == (1, len(DATA), True)


def test_a_block_in_a_folder_that_another_thread_has_just_made_waits_until_the_folder_is_durable(
    store: DiskStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks = tmp_path / "blocks"
    (blocks / DATA_FOLDER).mkdir()  # as if another thread had created it and stalled before the sync
    synced: list[str] = []
    monkeypatch.setattr(folders, "sync_folder", synced.append)
    assert store.put(BLOCK, DATA)
    assert synced == [str(blocks)]
    assert store.delete(BLOCK) and store.put(BLOCK, DATA)
    assert synced == [str(blocks)], "once is enough"


def test_the_first_block_of_a_shard_is_counted_when_it_comes_after_the_look_for_folders(
    store: DiskStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    def filled_then_put() -> set[int]:
        found = store._filled()
        store.put(BLOCK, DATA)
        return found

    monkeypatch.setattr(store._recount, "_filled", filled_then_put)
    assert store.recount() == (1, len(DATA), True)
