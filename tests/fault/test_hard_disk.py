"""A block store on a simulated hard disk: what reaches the disk, and what a power loss leaves."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from devtools.harness.loop_disk import NoDisk
from devtools.harness.slow_disk import SlowDisk
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.datadir import Packing, sync_file_system
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

BLOCKS = {multihash(SHA2_256, data): data for data in (b"%7d" % number * 1000 * number for number in range(1, 65))}


@pytest.fixture
def disk(tmp_path):
    disk = SlowDisk(tmp_path / "disk", 2**30, seek_s=0.001, has_write_cache=True)
    try:
        yield disk.start()
    except NoDisk as error:
        pytest.skip(str(error))
    finally:
        disk.close()


def open_store(disk):
    store = DiskStore(disk.path, index_path=str(disk.path.with_name("index.sqlite")))
    store.packs.packing = Packing.ALL
    return store


def put_all(store):
    with ThreadPoolExecutor(16) as pool:
        return list(pool.map(lambda block: store.put(block, memoryview(BLOCKS[block])), BLOCKS))


def test_renewal_writes_nothing_to_the_disk(disk):
    store = open_store(disk)
    put_all(store)
    sync_file_system(str(disk.path))
    before, tokens = disk.counts(), [store.stat_block(block).token for block in BLOCKS]
    assert not any(put_all(store)) and all(store.has(block, renew=True) for block in BLOCKS)
    sync_file_system(str(disk.path))
    assert disk.counts().since(before).written_bytes == 0
    assert all(store.stat_block(block).token > token for block, token in zip(BLOCKS, tokens, strict=True))
    store.close()


@pytest.mark.slow
def test_acknowledged_blocks_survive_a_power_loss(disk):
    store = open_store(disk)
    assert all(put_all(store))
    (disk.path / "unsynced").write_text("lost")
    disk.cut_power()
    store.abandon()
    disk.remount()
    assert not (disk.path / "unsynced").exists()
    store, buffer = open_store(disk), memoryview(bytearray(2 * 2**20))
    assert all(buffer[: store.read(block, buffer)] == data for block, data in BLOCKS.items())
    store.close()
