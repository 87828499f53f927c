"""Puts records into single catalogs, and lets nodes compare them."""

import contextlib
import time

from devtools.sim.cluster import DAY_S, until
from devtools.sim.histories import await_members, converge, start_cluster
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.pins import Pin
from p2pfs.cluster import hlc
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import IDENTITY, multihash
from p2pfs.repair.audit.audit import Audit
from tests.sim.nodes.clusters import names


def start_passive(folder, size, quorum=1):
    """Return nodes that neither sync nor purge in the background, so that a test decides who learns what first."""
    AntiEntropy.start = Audit.start = lambda self: None
    return start_cluster(folder, size, quorum)


@contextlib.contextmanager
def apart(cluster, *side):
    """Like `Cluster.partition`, but waits until the nodes have noticed its beginning and its end."""
    def has_noticed(machine):
        others = {it.name for it in cluster if (it in side) != (machine in side)}
        return not any(it.is_reachable and it.name in others for it in machine.engine.cluster.members())

    with cluster.partition(side):
        until(lambda: all(map(has_noticed, cluster)), "the sides take each other for dead")
        yield
    await_members(cluster)


def record(name, ahead_s=0, content=b"x", **fields):
    """Return a pin that needs no blocks, as a node would write it whose clock is this far ahead."""
    stamp = hlc.stamp_of(int((time.time() + ahead_s) * 1000))
    return Pin(CID(RAW, multihash(IDENTITY, content)), name, len(content), None, 1, 1, 1, stamp, "n")._replace(**fields)


def plant(machine, records):
    """Give records to one node, which tells no other."""
    machine.call(lambda: machine.engine.catalog.merge(records))


def catalog_of(machine):
    return machine.engine.catalog.catalog


def compare(machine, other, may_skip=False):
    """Return why the comparison has failed, or an empty string."""
    (peer,) = (it for it in machine.engine.cluster.live_peers() if it.member.name == other.name)
    return machine.call(lambda: machine.engine.anti_entropy._try_sync(peer, may_skip=may_skip))


def agreed_names(cluster):
    """Let all nodes sync twice, so that what one learns last reaches the others. They must list the same names."""
    converge(cluster)
    converge(cluster)
    first, *others = map(names, cluster)
    assert others == [first] * len(others)
    return first


def purge(*machines):
    """Return how many tombstones of over 90 days each node has purged."""
    until(lambda: all(it.engine.clock.confirmed_ms() for it in machines), "the time is confirmed")
    return [it.call(lambda it=it: it.engine.anti_entropy.purge(90 * DAY_S)) for it in machines]


def hide_oldest_of_three_pins(machine):
    """Flip one bit in the number of cells of an index page."""
    def flip():
        db = catalog.catalog._db
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        ((page,),) = db.execute("SELECT rootpage FROM sqlite_master WHERE name = 'pins_by_age'")
        ((size,),) = db.execute("PRAGMA page_size")
        with catalog.catalog.path.open("r+b") as file:
            file.seek((page - 1) * size + 4)
            file.write(b"\2")
        db.execute("PRAGMA shrink_memory")

    catalog = machine.engine.catalog
    machine.call(lambda: catalog.run(flip))
