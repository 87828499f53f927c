"""What the tests in this directory share."""

from __future__ import annotations

import io
import os

from devtools.sim.census import Losses
from devtools.sim.cluster import Cluster, until

LEAF_BYTES = 256 * 1024


def start(folder, disks, **options):
    """Return a cluster with a machine for each number of disks, once they have met. It keeps two replicas."""
    cluster = Cluster(folder, **{"cluster__replicas": "2", **options})
    for count in disks:
        cluster.add_machine(count)
    until(lambda: all(it.ask("status").members["alive"] == len(disks) for it in cluster), "the nodes have met")
    return cluster


def leaves(count):
    """Return new content of this many leaves."""
    return os.urandom(count * LEAF_BYTES)


def store(machine, content, name="file", **options):
    """Return the receipt."""
    return machine.ask("store", io.BytesIO(content), name=name, **options)


def survival(cluster, cid):
    """Return what some content survives, by the block files."""
    census = cluster.promises.census
    return census.survival(census.blocks_of(cid))


def promise(cluster, cid, disks=1, nodes=1):
    """End the run as soon as a removal makes this content survive less."""
    return cluster.promises.make(str(cid), cid, Losses(disks, nodes), len(cluster.promises.lost))
