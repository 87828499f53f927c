"""Helpers for leaves that rely on the stripes of removed content."""

import contextlib

from devtools.sim.cluster import DAY_S, until
from devtools.sim.gate import Gate
from p2pfs.repair.disks.disk_manager import DiskManager
from p2pfs.repair.resync import Resync
from p2pfs.repair.stripes.stripe_mover import StripeMover
from tests.sim.nodes.clusters import (
    block_of,
)


def copies(cluster, leaf):
    return sum(block_of(leaf) in it.blocks for it in cluster.drives)


def collect(cluster):
    until(lambda: all(it.engine.clock.confirmed_ms() for it in cluster), "the time is confirmed", DAY_S)
    until(lambda: not any(it.ask("gc").held_up for it in cluster), "all have collected")


@contextlib.contextmanager
def slow_repair():
    with Gate(Resync, "_fetch_all"), Gate(StripeMover, "arrange"), Gate(DiskManager, "_balance"):
        yield
