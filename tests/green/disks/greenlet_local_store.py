"""Tests `LocalStore` after an unclean stop, when disk usage is recounted while reads continue."""

import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.disk_sleep import DiskSleep
from p2pfs.disks.set.multi_store import MultiDiskStore
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.protocol import wire
from p2pfs.repair.disks.disk_monitor import BlockCounter

DATA = memoryview(bytes(range(256)) * 300)
BLOCK = multihash(SHA2_256, DATA)
THREADS = 2


class RecountHarness:
    """A store whose recount blocks in its thread until the test releases it."""

    def __init__(self, folder: Path) -> None:
        DiskStore(folder).put(BLOCK, DATA)  # never closed, as after a crash
        store = DiskStore(folder, max_size=10 * len(DATA))
        sizes, self.may_count = store._recount._sizes, threading.Event()
        self.counts, self.counting = 0, threading.Event()

        def wait_for(shard: int) -> Iterator[int]:
            self.counting.set()
            assert self.may_count.wait(30)
            yield from sizes(shard)

        def begin_count(begin=store._space.begin_count) -> None:
            self.counts += 1
            begin()

        store._recount._sizes, store._space.begin_count = wait_for, begin_count
        self.local = LocalStore(MultiDiskStore(DiskSet(str(folder), store, "me")), THREADS, lambda block: None)
        self.group = green.Group("puts")
        self.stored = 0

    def put(self, size: int) -> None:
        data = memoryview(bytes(size))
        is_new = self.local.put(multihash(SHA2_256, data), data) is not None
        self.stored += is_new

    def await_counting(self) -> None:
        """Wait until the recount has started. All spawned greenlets have run by then."""
        waits = green.NativePool("waits", 1)
        assert waits.run(self.counting.wait, 30)
        waits.close()

    def close(self) -> None:
        self.may_count.set()
        self.group.close()
        self.local.close()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[RecountHarness]:
    site = RecountHarness(tmp_path)
    yield site
    site.close()


def test_writers_waiting_for_recount_do_not_block_reads(site: RecountHarness) -> None:
    for number in range(4 * THREADS):
        # small blocks take another code path
        site.group.spawn("put", site.put, 100 + 70_000 * (number % 2) + number)
    site.await_counting()
    with green.deadline(10.0, "reading"):
        assert site.local.read(BLOCK, memoryview(bytearray(wire.MAX_BLOCK))) == len(DATA)
        assert site.local.have([BLOCK], renew=True) == [True]
    with pytest.raises(errors.Busy, match="is being counted"):
        site.local.await_recount(0.01)
    assert site.stored == 0
    site.may_count.set()
    assert site.group.join(30)
    assert (site.stored, site.counts) == (4 * THREADS, 1)
    assert site.local.usage() == site.local.store.recount()


def test_a_node_that_stops_does_not_wait_for_the_count(site: RecountHarness, caplog: pytest.LogCaptureFixture) -> None:
    put = site.group.spawn("put", site.put, 1)
    site.await_counting()
    site.local.store.stop_recount()
    site.may_count.set()
    put.join(30)
    assert put.dead and (site.stored, site.counts) == (0, 1)
    assert site.local.store.needs_recount, "and the next start counts again"
    caplog.clear()
    cluster: Any = SimpleNamespace(has_disk_fault=False)
    assert BlockCounter(site.local, cluster, cast(Any, None), DiskSleep())._recount() > 0
    assert caplog.text == "", "nothing is wrong"


def test_failed_recount_fails_writes_and_is_retried(
    site: RecountHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail() -> None:
        raise errors.Refused("a folder cannot be listed")

    site.may_count.set()
    with monkeypatch.context() as patch:
        patch.setattr(site.local.store, "recount", fail)
        with pytest.raises(errors.Refused, match="cannot be listed"):
            site.put(1)
    site.put(1)
    assert site.stored == 1
