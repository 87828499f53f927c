"""Tests how a disk failure is published to other members, and when the node loses its shards."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.node.node import RECOUNT_S, Node
from p2pfs.node.repair import disk_monitor
from p2pfs.node.repair.disk_monitor import DiskMonitor
from tests.contract.memory_store import MemoryStore
from tests.green.world import World

CONFIG = SimpleNamespace(
    node=SimpleNamespace(data_dir="/srv/disk", capacity=2.0), repair=SimpleNamespace(out_after=600.0)
)


class Disk(MemoryStore):
    """A store whose disk can fail, hang, or appear to have been replaced."""

    def __init__(self) -> None:
        super().__init__()
        self.says: str | errors.P2pfsError = ""
        self.answers = threading.Event()
        self.answers.set()

    def fault(self) -> str:
        self.answers.wait(30)
        if isinstance(self.says, errors.P2pfsError):
            raise self.says
        return self.says


class Site:
    """A node with a `Disk` and its monitor."""

    def __init__(self) -> None:
        self.world = World(1)
        self.membership = self.world.cluster.membership
        self.disk = self.world.local.store = Disk()
        self.others: list[errors.P2pfsError] = []
        self.watch = DiskMonitor(self.world.local, self.membership, lambda: cast(Any, CONFIG), self.others.append)


@pytest.fixture
def site() -> Iterator[Site]:
    site = Site()
    yield site
    site.disk.answers.set()
    site.watch.stop()
    site.world.close()


def test_a_disk_that_fails_keeps_its_shards_for_as_long_as_a_member_that_is_away(site: Site) -> None:
    site.watch._tell("", 1000.0)
    assert site.membership.me.capacity == 2.0
    site.watch._tell("read-only file system", 1005.0)
    site.watch._tell("read-only file system", 1604.0)
    assert (site.membership.me.fault, site.membership.me.fault_s) == ("read-only file system", 599)
    assert site.membership.me.capacity == 2.0
    site.watch._tell("it is not mounted any more", 1605.0)
    assert site.membership.me.capacity == 0.0
    site.watch._tell("", 1610.0)
    assert (site.membership.me.fault, site.membership.me.capacity) == ("", 2.0)


def test_a_disk_that_hangs_fails_until_it_answers(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_monitor, "HANG_S", 0.1)
    site.disk.answers.clear()
    site.watch._step()
    assert site.membership.me.fault == "it does not answer"
    site.disk.answers.set()
    monkeypatch.setattr(disk_monitor, "HANG_S", 30.0)
    site.watch._step()
    assert site.membership.me.fault == ""


def test_an_empty_mount_point_is_not_counted(site: Site) -> None:
    counts: list[None] = []
    local = SimpleNamespace(count=lambda: counts.append(None))
    node = cast(Any, SimpleNamespace(services=SimpleNamespace(cluster=site.world.cluster, local=local)))
    site.membership.report_disk(0, 0, "it is not mounted any more")
    assert Node._recount(node) == RECOUNT_S
    site.membership.report_disk(0, 0)
    assert Node._recount(node) > RECOUNT_S
    assert len(counts) == 1


def test_another_disk_in_its_place_ends_the_node(site: Site) -> None:
    site.disk.says = errors.Unready("it is another one")
    site.watch._step()
    assert site.others == [site.disk.says]
