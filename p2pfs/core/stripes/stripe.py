"""A stripe: up to k leaves and the m parity blocks computed from them."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.redundancy import Redundancy


class Stripe(NamedTuple):
    """The blocks of a stripe, which are all different. A block's *position* is its index in `blocks`."""

    policy: Redundancy
    blocks: tuple[Multihash, ...]
    """The leaves, and then the parity blocks."""
    leaf_sizes: tuple[int, ...]

    @property
    def needed(self) -> int:
        """The number of blocks from which all others can be rebuilt. It is less than k in a short stripe."""
        return len(self.leaf_sizes)

    @property
    def leaves(self) -> tuple[Multihash, ...]:
        """The blocks with content."""
        return self.blocks[: self.needed]

    @property
    def sizes(self) -> tuple[int, ...]:
        """The size of each block. A parity block is as long as the longest leaf."""
        return self.leaf_sizes + (max(self.leaf_sizes),) * self.policy.parity

    @property
    def shard(self) -> int:
        """The shard whose first reachable member checks and repairs the stripe."""
        return shard_of(self.blocks[0])
