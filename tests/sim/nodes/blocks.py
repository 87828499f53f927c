"""What tests do to blocks behind a node's back."""

import os
import random
import time

from devtools.sim.cluster import DAY_S
from p2pfs.disks import layout
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.index.block_index import Entry
from p2pfs.disks.index.pack_locations import Packed
from p2pfs.formats.ipld.multihash import SHA2_256, multihash


def path_of(drive, block):
    name = layout.block_name(block)
    return drive.path / layout.BLOCKS / name[:3] / name


def make_old(*machines):
    """Date all blocks back by twice the grace period, so that their age does not protect them."""
    old_ns = time.time_ns() - int(2 * DAY_S * 1e9)
    for machine in machines:
        store = machine.engine.disk_manager.disks.sole if machine.is_running else DiskStore(machine.system.path)
        index = store.index
        for block in machine.system.blocks:
            if place := index.place(block):
                index._all_renewed = 0
                index._queue(block, Entry(place.size, 0, Packed(place, old_ns)), changes_shard=False)
            else:
                os.utime(path_of(machine.system, block), ns=(old_ns, old_ns))
        if not machine.is_running:
            store.close()


def plant_block(drive, block, data):
    """Add a block's file by hand."""
    (new := drive.path / "planted").write_bytes(data)
    path_of(drive, block).parent.mkdir(exist_ok=True)
    os.rename(new, path_of(drive, block))


def plant_garbage(drive, count):
    """Add old blocks without a pin, as failed stores leave. Returns their sizes."""
    planted = {}
    for data in (random.randbytes(1000 + number) for number in range(count)):
        plant_block(drive, block := multihash(SHA2_256, data), data)
        os.utime(path_of(drive, block), (time.time() - 2 * DAY_S,) * 2)
        planted[block] = len(data)
    return planted


def delete(drives, is_lost=lambda block, size: True):
    """Delete some blocks, and at least one."""
    lost = [drive.copy_of(block) for drive in drives for block, size in drive.blocks.items() if is_lost(block, size)]
    assert lost
    for copy in lost:
        copy.unlink()


def flip_bit(drive, block):
    copy = drive.copy_of(block)
    copy.flip_bit(random.randrange(copy.size))
