"""Puts records into single catalogs, and lets nodes compare them."""

import time

from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import IDENTITY, multihash
from p2pfs.core.meta import hlc
from p2pfs.core.meta.pins import Pin


def record(name, ahead_s=0, content=b"x", **fields):
    """Return a pin that needs no blocks, as a node would write it whose clock is this far ahead."""
    stamp = hlc.stamp_of(int((time.time() + ahead_s) * 1000))
    return Pin(CID(RAW, multihash(IDENTITY, content)), name, len(content), None, 1, 1, 1, stamp, "n")._replace(**fields)


def plant(machine, records):
    """Give records to one node, which tells no other."""
    machine.call(lambda: machine.services.replicated_catalog.merge(records))


def catalog_of(machine):
    return machine.services.replicated_catalog.catalog


def compare(machine, other, may_skip=False):
    """Return why the comparison has failed, or an empty string."""
    (peer,) = (it for it in machine.services.cluster.live_peers() if it.member.name == other.name)
    return machine.call(lambda: machine.services.anti_entropy._try_sync(peer, may_skip=may_skip))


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

    catalog = machine.services.replicated_catalog
    machine.call(lambda: catalog.run(flip))
