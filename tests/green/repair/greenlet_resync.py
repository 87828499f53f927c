"""Tests resync with a scripted fetcher: what is fetched, what is left to other nodes, and how retries back off."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs import errors, green
from p2pfs.base.rate_limit import RateLimit
from p2pfs.config import Config
from p2pfs.content.replicate import Replicas
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash, shard_of
from p2pfs.protocol import wire
from p2pfs.repair import resync
from p2pfs.repair.repair_pace import RepairPace
from p2pfs.repair.resync import Resync
from p2pfs.repair.resync_queue import Amount
from tests.contract.memory_store import MemoryStore

DATA = b"a block"
LIVE = LiveBlock(multihash(SHA2_256, DATA), 2, len(DATA), False)


class FakeFetcher:
    """A fake fetcher that stands in for the other members."""

    def __init__(self) -> None:
        self.has_block = True
        self.is_damaged = False
        self.holding = {"b", "c"}
        self.fetches = 0

    def remote_block(self, cid: CID, view: memoryview) -> int:
        self.fetches += 1
        if self.is_damaged and not self.has_block:
            raise errors.Corrupt("only damaged copies")
        if not self.has_block:
            raise errors.NotFound("nobody has it")
        view[: len(DATA)] = DATA
        return len(DATA)

    def holders(self, cids: list[CID]) -> tuple[list[set[str]], dict[str, errors.P2pfsError]]:
        return [self.holding for _ in cids], {}


class ResyncHarness:
    """A running `Resync` with an in-memory store."""

    def __init__(self, max_size: int | None = None) -> None:
        self.fetcher = FakeFetcher()
        self.local = LocalStore(MemoryStore(max_size), 1, lambda block: None)
        fetcher: Any = self.fetcher
        replicator: Any = None
        buffers = BufferPool("test", 4 * wire.MAX_BLOCK)
        self.resync = Resync(self.local, fetcher, replicator, buffers, RepairPace(Config, bool), lambda live: 2)
        self.resync.start()

    def compare(self) -> None:
        """Queue the block, as a comparison does when it finds the block missing."""
        self.resync.queue.replace(shard_of(LIVE.block), [LIVE])
        self.resync.wake()

    def wait(self, condition: Callable[[], object]) -> None:
        with green.deadline(30.0, "the repair"):
            while not condition():
                green.sleep(0.005)

    def close(self) -> None:
        self.resync.stop()
        self.local.close()


@pytest.fixture
def site() -> Iterator[ResyncHarness]:
    site = ResyncHarness()
    yield site
    site.close()


def test_missing_block_is_fetched(site: ResyncHarness) -> None:
    site.compare()
    site.wait(lambda: site.resync.fetched_blocks == 1)
    assert site.local.have([LIVE.block]) == [True]
    assert site.resync.queue.missing == Amount(0, 0)


def test_corrupt_replica_is_healed_without_queue_entry(site: ResyncHarness) -> None:
    site.resync.heal(LIVE.block)
    site.wait(lambda: site.local.have([LIVE.block]) == [True])


def test_unmovable_corrupt_replica_is_not_healed(
    site: ResyncHarness, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The corrupt file cannot be moved, and has the right length, so `put` reports that the block already exists."""

    def read(block: Multihash, into: memoryview) -> int:
        raise errors.Corrupt("it could not be moved to quarantine")

    site.local.put(LIVE.block, memoryview(DATA))
    monkeypatch.setattr(site.local.store, "read", read)
    site.resync.heal(LIVE.block)
    site.wait(lambda: "could not be moved to quarantine" in caplog.text)
    assert f"there is no good replica of {CID(RAW, LIVE.block)} here" in caplog.text
    assert site.resync.fetched_blocks == 0


def test_unavailable_block_backs_off(
    site: ResyncHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resync, "RETRY_S", 1000.0)
    site.fetcher.has_block = False
    for _ in range(5):
        site.compare()
        site.wait(lambda: site.resync.is_idle)
    assert site.fetcher.fetches == 1
    assert site.resync.queue.missing == Amount(1, len(DATA))
    site.fetcher.has_block = True
    site.resync.reset_backoff()
    site.compare()
    site.wait(lambda: site.resync.fetched_blocks == 1)


def test_only_received_bytes_count_against_rate(site: ResyncHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resync, "RETRY_S", 0.0)
    now, charged = 100.0, list[int]()
    rate_limit = RateLimit(1000, 0)

    def reserve(now_s: float, size: int) -> float:
        charged.append(size)
        return RateLimit.reserve(rate_limit, now, size)

    monkeypatch.setattr(site.resync._pace, "_limit", SimpleNamespace(set_rate=lambda rate: None, reserve=reserve))
    site.fetcher.has_block = False
    for _ in range(5):
        site.compare()
        site.wait(lambda: site.resync.is_idle)
    assert sum(charged) == 0
    site.fetcher.is_damaged = True
    site.compare()
    site.wait(lambda: site.resync.is_idle)
    assert sum(charged) == len(DATA), "it came, and was of no use"
    site.fetcher.has_block = True
    site.compare()
    green.sleep(0.05)
    assert site.resync.fetched_blocks == 0, "that is paid for first"
    now += len(DATA) / 1000
    site.wait(lambda: site.resync.fetched_blocks == 1)
    assert sum(charged) == 2 * len(DATA)


def test_full_disk_skips_replicated_block() -> None:
    site = ResyncHarness(max_size=len(DATA) - 1)
    try:
        site.compare()
        site.wait(lambda: site.resync.queue.displaced == Amount(1, len(DATA)))
        assert site.fetcher.fetches == 0
    finally:
        site.close()


def test_full_disk_forwards_block_of_draining_member() -> None:
    site = ResyncHarness(max_size=len(DATA) - 1)
    site.resync._is_staying = lambda id: id != "b"
    site.resync._replicator = SimpleNamespace(put=lambda *_, spared: Replicas(("c", "d"), is_new=True))  # type: ignore[assignment]
    try:
        site.compare()
        site.wait(lambda: site.resync.queue.displaced == Amount(1, len(DATA)))
        assert site.fetcher.fetches == 1, "it was fetched, to be passed on"
    finally:
        site.close()


def test_full_cluster_backs_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without backoff, a full cluster or an unwritable disk would fetch the same blocks over and over."""
    monkeypatch.setattr(resync, "RETRY_S", 1000.0)
    site = ResyncHarness(max_size=len(DATA) - 1)
    site.fetcher.holding = {"b"}
    site.resync._replicator = SimpleNamespace(put=lambda *_, spared: Replicas(("b",), is_new=False))  # type: ignore[assignment]
    try:
        for _ in range(5):
            site.compare()
            site.wait(lambda: site.resync.is_idle)
        assert site.fetcher.fetches == 1
        assert site.resync.queue.missing == Amount(1, len(DATA))
        site.local.store.set_limits(None, 0)
        site.resync.reset_backoff()
        site.compare()
        site.wait(lambda: site.resync.fetched_blocks == 1)
    finally:
        site.close()


def test_failed_heal_requests_comparison(
    site: ResyncHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise no statistic would show the missing replica until the next walk, an hour later."""
    calls = 0

    def on_healed(block: bytes, is_replaced: bool) -> None:
        assert not is_replaced
        nonlocal calls
        calls += 1

    site.resync._on_healed = on_healed
    site.fetcher.has_block = False
    site.resync.heal(LIVE.block)
    site.wait(lambda: calls == 1)
    monkeypatch.setattr(resync, "HEAL_BATCH_SIZE", 0)
    site.resync.heal(LIVE.block)
    assert calls == 2, "there are too many"
