"""Moves small blocks from files of their own into packs: those of older versions, and those added by hand."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterator

from p2pfs import errors, metrics
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.store.blocks import direct_io
from p2pfs.store.blocks.block_locks import BlockLocks
from p2pfs.store.blocks.block_reader import BlockReader
from p2pfs.store.blocks.leases import Leases
from p2pfs.store.blocks.listing import Listing
from p2pfs.store.datadir import disk_errors
from p2pfs.store.index.pack_index import PackIndex
from p2pfs.store.index.places import MAX_PACKED_BYTES
from p2pfs.store.packs.appender import NewRecord
from p2pfs.store.packs.pack_store import PackStore

log = logging.getLogger(__name__)

BATCH_BLOCKS = 64
SEEK_BYTES = 64 * 1024
"""What a file counts for against the repair rate, besides its size."""


class FilePacker:
    """A file is deleted only when its record is intact on the device, and the block keeps its lease."""

    def __init__(
        self, packs: PackStore, index: PackIndex, listing: Listing, reader: BlockReader, leases: Leases,
        locks: BlockLocks,
    ) -> None:
        self._packs, self._index, self._listing = packs, index, listing
        self._reader, self._leases, self._locks = reader, leases, locks

    def steps(self) -> Iterator[int]:
        """Pack the next few shards, and yield the cost in bytes of each step. Raises NoSpace, Busy, Refused."""
        index, shards, blocks = self._index, list[int](), list[Multihash]()
        index.unpacked_shards &= index.shards()
        for shard in sorted(index.unpacked_shards)[:BATCH_BLOCKS]:
            if len(blocks) < BATCH_BLOCKS:
                shards.append(shard)
                with contextlib.suppress(errors.NoSpace, errors.Refused):  # the scrub reports a damaged directory
                    files, small = self._listing.files(shard), index.files(shard)
                    blocks += (it for it in files if it in small or index.place(it))
        buffer = direct_io.new_buffer()
        for first in range(0, len(blocks), BATCH_BLOCKS):
            contents = dict(self._read(blocks[first : first + BATCH_BLOCKS], buffer))
            self._pack(contents)
            yield sum(SEEK_BYTES + len(it) for it in contents.values())
        index.unpacked_shards.difference_update(shards)

    def _read(self, blocks: list[Multihash], buffer: memoryview) -> Iterator[tuple[Multihash, memoryview]]:
        for block in blocks:
            try:
                if (length := self._reader.read(block, buffer)) <= MAX_PACKED_BYTES:
                    yield block, memoryview(bytes(buffer[:length]))
            except errors.Corrupt as error:
                metrics.BLOCKS_CORRUPT.inc()
                log.warning("%s", error)
                self._index.note_loss(block)
            except errors.NotFound:  # removed meanwhile
                pass

    def _pack(self, contents: dict[Multihash, memoryview]) -> None:
        with self._locks.lock_blocks(contents), disk_errors("cannot pack small blocks"):
            files = {block: info for block in contents if (info := self._listing.stat(block))}
            # A record that exists already is renewed, or the rollback of its write would take the last copy.
            packed = self._packs.renew_intact(files)
            if records := [
                NewRecord(block, contents[block], self._leases.renewed_ns(block, info))
                for block, info in files.items() if block not in packed
            ]:
                self._packs.append(records)
            for block in sorted(self._packs.intact(files)):
                try:
                    os.unlink(self._listing.path(block))
                except OSError as error:  # the next listing brings it up again
                    log.warning("%s is packed, but cannot be deleted: %s", error.filename, error.strerror)
