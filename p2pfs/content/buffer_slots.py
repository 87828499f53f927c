"""Lays out the blocks of a run in as few pool buffers as they need."""

from collections.abc import Collection, Sequence

from p2pfs import errors
from p2pfs.disks.blocks.direct_io import SECTOR_BYTES
from p2pfs.disks.buffers import Buffers, Check
from p2pfs.disks.local_store import Block, LocalStore
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.protocol.wire import MAX_BLOCK, MAX_RUN

RUN_BUFFERS = MAX_RUN // MAX_BLOCK
STUCK_S = 0.5
"""If no buffer is released for this long, a run makes do with one, so that those behind it can use the others."""


class Slots:
    """A view for each of the first sizes: at least one, and as many as fit. The owner calls `close`."""

    def __init__(
        self, owner: Buffers, sizes: Sequence[int], wait_s: float = 60.0, check: Check = lambda: None
    ) -> None:
        """Waits for all of its buffers at once, so the caller must hold none unless `wait_s` is 0. Raises Busy."""
        places = lay_out(sizes, min(RUN_BUFFERS, owner.limit))
        try:
            self._buffers = owner.acquire_many(places[-1][0] + 1, min(wait_s, STUCK_S), check)
        except errors.Busy:
            if wait_s <= STUCK_S:
                raise
            places, self._buffers = lay_out(sizes, 1), [owner.acquire(wait_s - STUCK_S, check)]
        self._owner = owner
        self._is_abandoned = False
        self.views = [self._buffers[it][at : at + size] for (it, at), size in zip(places, sizes, strict=False)]

    def abandon_memory(self) -> None:
        """Continue with new `views`. A stalled disk may still write to the old ones, so they are never used again."""
        self._is_abandoned = True
        self.views = [memoryview(bytearray(len(it))) for it in self.views]

    def close(self) -> None:
        """Return the buffers. Nothing may use the views afterwards."""
        self.views = []
        while self._buffers:
            self._owner.release(self._buffers.pop(), is_reusable=not self._is_abandoned)


def read_local(
    local: LocalStore, blocks: Sequence[Block], owners: Collection[Slots]
) -> list[int | errors.P2pfsError]:
    """Call `LocalStore.read_many` for views of these owners. After a stall they have new ones, and nothing is read."""
    try:
        return local.read_many(blocks)
    except BaseException as error:  # being killed hides a stall
        for it in owners:
            it.abandon_memory()
        if not isinstance(error, DiskStalled):
            raise
    return [errors.Busy("a disk does not respond")] * len(blocks)


def lay_out(sizes: Sequence[int], buffers: int) -> list[tuple[int, int]]:
    """Return the buffer and the offset of each size that fits. The offsets allow direct I/O."""
    places, buffer, start = [], 0, 0
    for size in sizes:
        if start + size > MAX_BLOCK:
            buffer, start = buffer + 1, 0
        if buffer == buffers:
            break
        places.append((buffer, start))
        start += size + -size % SECTOR_BYTES
    return places
