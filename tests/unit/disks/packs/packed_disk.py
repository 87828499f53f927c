"""A store with packs, and what it should hold."""

import random
import shutil

from devtools.harness.block_copies import block_copies, copies_of
from p2pfs import errors
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.datadir import Packing
from p2pfs.disks.layout import block_name
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.protocol.wire import MAX_BLOCK
from tests.contract.deletion import delete

BUFFER = memoryview(bytearray(MAX_BLOCK))


class PackedDisk:
    def __init__(self, folder, **options):
        self.folder, self.options, self.rng, self.blocks = folder, options, random.Random(1), {}
        self.open()

    def open(self):
        self.store = DiskStore(self.folder, **self.options)
        self.store.packs.packing = Packing.ALL

    def restart(self, how="stop"):
        if how == "stop":
            self.store.close()
        else:
            self.store.index._disconnect()  # without its pending changes
        if how == "index":
            shutil.rmtree(self.folder / "index")
        self.open()
        self.store.recount()

    def new(self, count, size=1000):
        return {multihash(SHA2_256, it): memoryview(it) for it in (self.rng.randbytes(size) for _ in range(count))}

    def put(self, count, size=1000):
        blocks = self.new(count, size)
        assert all(type(it) is int for it in self.store.put_many(list(blocks.items())))
        self.blocks |= blocks
        return list(blocks)

    def delete(self, blocks):
        for block in blocks:
            assert delete(self.store, block)
            del self.blocks[block]

    def compact(self):
        return sum(self.store.packs.maintain(is_nearly_full=True))

    def scrub(self):
        return {block for step in self.store.packs.verify(self.store.packs.ids()) for block in step.corrupt}

    def pack_files(self):
        while self.store.index.unpacked_shards:
            sum(self.store.packer.steps())

    def record(self, block):
        (copy,) = copies_of(block, self.folder)
        return copy

    @property
    def packs(self):
        return sorted(self.folder.glob("packs/*.pack"))

    @property
    def pack_bytes(self):
        return sum(it.stat().st_size for it in self.packs)

    def unreadable(self):
        lost = set()
        for block, data in self.blocks.items():
            try:
                assert BUFFER[: self.store.read(block, BUFFER)] == data
            except (errors.NotFound, errors.Corrupt):
                lost.add(block)
        return lost

    def check(self):
        """Each block is readable, counted and on the disk once, and no other is."""
        assert not self.unreadable()
        self.store.check_index()
        assert self.store.usage()[:2] == (len(self.blocks), sum(map(len, self.blocks.values())))
        assert sorted(it.name for it in block_copies(self.folder)) == sorted(map(block_name, self.blocks))
