"""A node's `ClusterClock` under virtual clocks, and what the catalog does without a confirmed time."""

from pathlib import Path

import pytest

from p2pfs import errors
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster import cluster_clock as clock_module
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.cluster.cluster_time import Checkpoint
from p2pfs.disks import age_clock
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from tests.green.world import ScriptedCluster, no_tail

DAY_S = 24 * 3600


class FakeTime:
    """Replaces the module `time`."""

    def __init__(self) -> None:
        self.wall_s, self.monotonic_s = 4_000_000_000.0, 5.0

    def time(self) -> float:
        return self.wall_s

    def monotonic(self) -> float:
        return self.monotonic_s


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> FakeTime:
    machine = FakeTime()
    monkeypatch.setattr(clock_module, "time", machine)
    monkeypatch.setattr(age_clock, "_earliest_boot_ns", 0)
    monkeypatch.setattr(age_clock, "_floors", age_clock._floors)
    monkeypatch.setattr(age_clock, "_latest_boot_ns", None)
    return machine


def no_space(checkpoint: Checkpoint) -> None:
    raise errors.NoSpace("the disk is full")


def test_a_full_disk_stops_nothing(machine: FakeTime) -> None:
    clock = ClusterClock(ScriptedCluster(1).cluster, None, no_space)
    clock.start()
    assert clock.require_ms() == machine.wall_s * 1000
    clock.stop()


def test_jump_is_detected_when_both_clocks_jump(machine: FakeTime) -> None:
    clock = ClusterClock(ScriptedCluster(1).cluster, None, no_space)
    before_ms = clock.require_ms()
    machine.wall_s += 40 * DAY_S
    machine.monotonic_s += 40 * DAY_S
    assert (clock.confirmed_ms() or 0) - before_ms < 60_000
    with pytest.raises(errors.Unready, match="40 d ahead"):
        clock.require_ms()


def test_a_node_that_has_not_met_its_seeds_is_not_alone(machine: FakeTime) -> None:
    cluster = ScriptedCluster(1).cluster
    cluster.has_seeds = True
    with pytest.raises(errors.Unready, match="too few members"):
        ClusterClock(cluster, None, no_space).require_ms()


def test_blocks_are_not_stamped_earlier_than_the_majority_says(
    machine: FakeTime, monkeypatch: pytest.MonkeyPatch
) -> None:
    world, true_ms = ScriptedCluster(3), int(machine.wall_s + DAY_S) * 1000
    for peer in world.peers.values():
        monkeypatch.setattr(peer, "fetch_time_ms", lambda: true_ms)
    assert ClusterClock(world.cluster, None, no_space).require_ms() == true_ms
    assert age_clock.stamp_ns() >= true_ms * 1_000_000


def test_pins_and_tombstones_wait_for_a_confirmed_time(machine: FakeTime, tmp_path: Path) -> None:
    cluster = ScriptedCluster(1).cluster
    clock = ClusterClock(cluster, None, no_space)
    replicated_catalog = ReplicatedCatalog(
        Catalog(tmp_path / "catalog.sqlite"), cluster, tmp_path / "catalog.jsonl", clock, no_tail(),
        lambda pins: None, lambda: None, lambda records: None,
    )
    anti_entropy = AntiEntropy(replicated_catalog, cluster, tmp_path, 30.0)
    pin = Pin(CID(RAW, multihash(SHA2_256, b"")), "", 1, None, 1, 1, 1, replicated_catalog.stamp(), "me")
    replicated_catalog.merge(
        [pin._replace(name="a", expires=clock.require_ms() + 1000), pin._replace(name="b", removed=True)]
    )
    machine.wall_s += 2 * DAY_S
    clock.refresh()
    replicated_catalog.expire()
    assert (anti_entropy.purge(DAY_S), replicated_catalog.catalog.counts()) == (0, (1, 1))
    for _ in range(2 * 360):  # two hours
        machine.wall_s += 10
        machine.monotonic_s += 10
        clock.refresh()
    replicated_catalog.expire()
    assert (anti_entropy.purge(DAY_S), replicated_catalog.catalog.counts()) == (2, (0, 0))
    replicated_catalog.stop()
