"""Computes parity blocks and rebuilds lost blocks. Everything here runs in native threads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash, matches, multihash
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.reed_solomon import parity_factors, rebuild_factors
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.node.stripes.isal import fastest_multiply_add
from p2pfs.store.blocks.direct_io import new_buffer


class ParityAccumulator:
    """The parity of a stripe so far. Leaves may come in any order, but from one thread at a time."""

    def __init__(self, policy: Redundancy) -> None:
        self._policy = policy
        self._buffers: list[memoryview] = []
        self._length = 0

    def add(self, position: int, leaf: memoryview) -> None:
        """Add a leaf."""
        self._buffers = self._buffers or [new_buffer() for _ in range(self._policy.parity)]
        self._length = max(self._length, len(leaf))
        fastest_multiply_add()(parity_factors(self._policy, position), leaf, self._buffers)

    def block(self, row: int, hash_code: int) -> tuple[Multihash, memoryview]:
        """Return a parity block with its hash, once all leaves were added."""
        data = self._buffers[row][: self._length]
        return multihash(hash_code, data), data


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
