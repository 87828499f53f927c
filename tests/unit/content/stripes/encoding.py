"""Computes the parity of some leaves."""

import random

from p2pfs.content.stripes import codec
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe


def encode(policy: Redundancy, leaves: list[bytes]) -> tuple[Stripe, list[bytes]]:
    """Return the stripe and its blocks. The leaves are added in any order."""
    accumulator = codec.ParityAccumulator(policy)
    for position in random.Random(len(leaves)).sample(range(len(leaves)), len(leaves)):
        accumulator.add(position, memoryview(leaves[position]))
    blocks = [*leaves, *map(bytes, accumulator.blocks())]
    accumulator.recycle()  # so that later stripes get used buffers
    return Stripe(policy, tuple(multihash(SHA2_256, it) for it in blocks), tuple(map(len, leaves))), blocks
