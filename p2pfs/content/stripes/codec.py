"""Computes parity blocks and rebuilds lost blocks. Everything here runs in native threads."""

import ctypes
import threading
from collections.abc import Mapping, Sequence

from p2pfs import errors
from p2pfs.base.buffer_reuse import Spares
from p2pfs.content.stripes.isal import fastest_multiply_add
from p2pfs.disks.blocks.direct_io import new_buffer
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import pieces
from p2pfs.formats.stripes.reed_solomon import parity_factors, rebuild_factors
from p2pfs.formats.stripes.stripe import Stripe

MAX_SPARE_BUFFERS = 12
_spare = Spares[tuple[memoryview, int]](MAX_SPARE_BUFFERS)
"""Parity buffers to use again, with their used lengths."""


def _zeroed_buffer() -> memoryview:
    if (spare := _spare.take()) is None:
        return new_buffer(is_huge=False)  # most blocks fill only half of it
    buffer, used = spare
    _clear(buffer[:used])
    return buffer


def _clear(view: memoryview) -> None:
    ctypes.memset((ctypes.c_char * len(view)).from_buffer(view), 0, len(view))  # releases the GIL


class ParityAccumulator:
    """The parity of a stripe so far. Leaves may come in any order, and from any thread."""

    def __init__(self, policy: Redundancy) -> None:
        self._policy = policy
        self._lock = threading.Lock()
        self._buffers: list[memoryview] = []
        self._length = self._leaves = 0

    def add(self, position: int, leaf: memoryview) -> bool:
        """Add a leaf. Returns whether it was the last of a full stripe."""
        with self._lock:
            self._buffers = self._buffers or [_zeroed_buffer() for _ in range(self._policy.parity)]
            self._length = max(self._length, len(leaf))
            fastest_multiply_add()(parity_factors(self._policy, position), leaf, self._buffers)
            self._leaves += 1
            return self._leaves == self._policy.data

    def blocks(self) -> list[memoryview]:
        """Return the parity blocks, once all leaves were added."""
        return [buffer[: self._length] for buffer in self._buffers]

    def restore(self) -> list[memoryview]:
        """After `recycle`, take buffers again, and return the views into which the caller copies the `blocks`."""
        self._buffers = [_zeroed_buffer() for _ in range(self._policy.parity)]
        return self.blocks()

    def recycle(self) -> None:
        """Let other stripes use the buffers. Nothing may read the blocks any more."""
        for buffer in self._buffers:
            _spare.add((buffer, self._length))
        self._buffers = []


def cut(leaf: Multihash, data: memoryview, policy: Redundancy, parity: ParityAccumulator) -> list[memoryview]:
    """Return the pieces of a leaf, and then their parity, which is in the buffers of a new accumulator."""
    contents = [memoryview(it) for it in pieces.cut(leaf, data, policy)]
    for position, piece in enumerate(contents):
        parity.add(position, piece)
    return contents + parity.blocks()


def is_cut_from(stripe: Stripe, leaf: memoryview) -> bool:
    """Return whether cutting the leaf gives exactly the blocks of the stripe."""
    contents = cut(stripe.cut, leaf, stripe.policy, parity := ParityAccumulator(stripe.policy))
    is_same = len(contents) == len(stripe.blocks) and all(map(matches, stripe.blocks, contents))
    parity.recycle()
    return is_same


def compute(stripe: Stripe, sources: Mapping[int, memoryview], wanted: int, into: memoryview) -> None:
    """Like `rebuild`, for one block into a view of its size, and without verifying it."""
    _clear(into)
    factors = rebuild_factors(stripe.policy, stripe.needed, tuple(sources), (wanted,))
    for row, source in zip(factors, sources.values(), strict=True):
        fastest_multiply_add()(row, source[: len(into)], [into])


def rebuild(stripe: Stripe, sources: Mapping[int, memoryview], wanted: Sequence[int]) -> dict[int, memoryview]:
    """Compute the wanted blocks from `stripe.needed` others, all by position. Raises Corrupt if a hash differs."""
    if not wanted:
        return {}
    outputs = [new_buffer() for _ in wanted]
    factors = rebuild_factors(stripe.policy, stripe.needed, tuple(sources), tuple(wanted))
    for row, source in zip(factors, sources.values(), strict=True):
        fastest_multiply_add()(row, source, outputs)
    blocks = {position: output[: stripe.sizes[position]] for position, output in zip(wanted, outputs, strict=True)}
    for position, data in blocks.items():
        if not matches(stripe.blocks[position], data):
            cid = CID(RAW, stripe.blocks[position])
            raise errors.Corrupt(f"{cid} does not follow from the other blocks of its stripe: the parity is wrong")
    return blocks
