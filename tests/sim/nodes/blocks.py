"""What tests do to block files behind a node's back."""

import os
import random
import time

from devtools.sim.cluster import DAY_S
from p2pfs.core.ipld.multihash import SHA2_256, multihash
from p2pfs.store import layout


def path_of(drive, block):
    name = layout.block_name(block)
    return drive.path / layout.BLOCKS / name[:3] / name


def make_old(*drives):
    """Date all blocks back by twice the grace period, so that their age does not protect them."""
    for drive in drives:
        for block in drive.blocks:
            os.utime(path_of(drive, block), (time.time() - 2 * DAY_S,) * 2)


def plant_garbage(drive, count):
    """Add old blocks without a pin, as failed stores leave. Returns their sizes."""
    planted = {}
    for data in (random.randbytes(1000 + number) for number in range(count)):
        path = path_of(drive, block := multihash(SHA2_256, data))
        (new := drive.path / "planted").write_bytes(data)
        os.utime(new, (time.time() - 2 * DAY_S,) * 2)
        path.parent.mkdir(exist_ok=True)
        os.rename(new, path)
        planted[block] = len(data)
    return planted


def delete(drives, is_lost=lambda block, size: True):
    """Delete some block files, and at least one."""
    lost = [path_of(drive, block) for drive in drives for block, size in drive.blocks.items() if is_lost(block, size)]
    assert lost
    for path in lost:
        path.unlink()


def flip_bit(drive, block):
    (path := path_of(drive, block)).chmod(0o600)
    data, info = bytearray(path.read_bytes()), path.stat()
    data[random.randrange(len(data))] ^= 1
    path.write_bytes(data)
    os.utime(path, ns=(info.st_atime_ns, info.st_mtime_ns))
