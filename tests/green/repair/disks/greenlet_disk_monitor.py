"""Tests how a disk failure is published to other members, and when the node loses its shards."""

import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.disks.fill_level import NO_WRITABLE_DISK
from p2pfs.disks.set.disk_sleep import DiskSleep
from p2pfs.repair.disks import disk_monitor
from p2pfs.repair.disks.disk_monitor import RECOUNT_RETRY_S, BlockCounter, DiskMonitor
from tests.contract.memory_store import MemoryStore
from tests.green.world import ScriptedCluster

CONFIG = SimpleNamespace(
    node=SimpleNamespace(data_dir="/srv/disk", capacity=2.0, capacity_from="disks"),
    repair=SimpleNamespace(out_after=600.0),
)


class FaultyDisk(MemoryStore):
    """A store whose disk can fail, hang, or appear to have been replaced."""

    def __init__(self) -> None:
        super().__init__()
        self.fault_result: str | errors.P2pfsError = ""
        self.responsive = threading.Event()
        self.responsive.set()

    def fault(self) -> str:
        self.responsive.wait(30)
        if isinstance(self.fault_result, errors.P2pfsError):
            raise self.fault_result
        return self.fault_result


class MonitorHarness:
    """A node with a `FaultyDisk` and its monitor."""

    def __init__(self) -> None:
        self.world = ScriptedCluster(1)
        self.membership = self.world.cluster.membership
        self.disk = self.world.local.store = FaultyDisk()
        self.replacements: list[errors.P2pfsError] = []
        self.monitor = DiskMonitor(
            self.world.local, self.world.cluster, lambda: cast(Any, CONFIG), self.replacements.append,
            cast(Any, SimpleNamespace(is_used=False)),
        )


@pytest.fixture
def site() -> Iterator[MonitorHarness]:
    site = MonitorHarness()
    yield site
    site.disk.responsive.set()
    site.monitor.stop()
    site.world.close()


def test_failed_disk_keeps_shards_until_out_after(site: MonitorHarness) -> None:
    site.monitor._publish("", 1000.0)
    assert site.membership.me.capacity == 2.0
    site.monitor._publish("read-only file system", 1005.0)
    site.monitor._publish("read-only file system", 1604.0)
    assert (site.membership.me.fault, site.membership.me.fault_s) == ("read-only file system", 599)
    assert site.membership.me.capacity == 2.0
    site.monitor._publish("it is not mounted any more", 1605.0)
    assert site.membership.me.capacity == 0.0
    site.monitor._publish("", 1610.0)
    assert (site.membership.me.fault, site.membership.me.capacity) == ("", 2.0)


def test_a_disk_that_hangs_fails_until_it_answers(site: MonitorHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_monitor, "HANG_TIMEOUT_S", 0.1)
    site.disk.responsive.clear()
    site.monitor._step()
    assert site.membership.me.fault == "it does not answer"
    site.disk.responsive.set()
    monkeypatch.setattr(disk_monitor, "HANG_TIMEOUT_S", 30.0)
    site.monitor._step()
    assert site.membership.me.fault == ""


def test_an_empty_mount_point_is_not_counted(site: MonitorHarness) -> None:
    counts: list[None] = []
    local = SimpleNamespace(recount=lambda: counts.append(None), changes=None)
    counter = BlockCounter(cast(Any, local), site.world.cluster, cast(Any, None), DiskSleep())
    site.membership.report_disk(0, 0, "it is not mounted any more")
    assert counter._recount() == RECOUNT_RETRY_S
    site.membership.report_disk(0, 0)
    assert counter._recount() > RECOUNT_RETRY_S
    assert len(counts) == 1


def test_replaced_disk_stops_node(site: MonitorHarness) -> None:
    site.disk.fault_result = errors.Unready("it is another one")
    site.monitor._step()
    assert site.replacements == [site.disk.fault_result]


def test_data_dir_is_not_blamed_for_the_listed_disks(site: MonitorHarness, caplog: pytest.LogCaptureFixture) -> None:
    for fault in (NO_WRITABLE_DISK, NO_WRITABLE_DISK, ""):
        site.monitor._publish(fault, 1000.0)
    assert caplog.text.count("[storage] disks") == 2 and "/srv/disk" not in caplog.text
    for fault in (NO_WRITABLE_DISK, "input/output error"):
        site.monitor._publish(fault, 1000.0)
    assert "the disk of /srv/disk fails" in caplog.text
