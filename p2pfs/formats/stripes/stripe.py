"""A stripe: up to k data blocks and the m parity blocks computed from them."""

from typing import NamedTuple

from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.pieces import header_bytes


class Stripe(NamedTuple):
    """The blocks of a stripe, which are all different. A block's *position* is its index in `blocks`."""

    policy: Redundancy
    blocks: tuple[Multihash, ...]
    """The data blocks, and then the parity blocks."""
    data_sizes: tuple[int, ...]
    cut: Multihash = b""
    """The leaf whose pieces the data blocks are. If this is empty, each of them is a leaf."""

    @property
    def needed(self) -> int:
        """The number of blocks from which all others can be rebuilt. It is less than k in a short stripe."""
        return len(self.data_sizes)

    @property
    def data(self) -> tuple[Multihash, ...]:
        """The blocks with content."""
        return self.blocks[: self.needed]

    @property
    def sizes(self) -> tuple[int, ...]:
        """The size of each block. A parity block is as long as the longest data block."""
        return self.data_sizes + (max(self.data_sizes),) * self.policy.parity

    @property
    def leaves(self) -> tuple[Multihash, ...]:
        """The leaves that it protects."""
        return (self.cut,) if self.cut else self.data

    @property
    def leaf_sizes(self) -> tuple[int, ...]:
        """Their sizes."""
        return (sum(self.data_sizes) - self.needed * header_bytes(self.cut),) if self.cut else self.data_sizes

    @property
    def contents(self) -> dict[Multihash, int]:
        """The sizes of all that can be read from it: its blocks in order, and then a cut leaf."""
        return dict(zip(self.blocks + self.leaves, self.sizes + self.leaf_sizes, strict=True))

    @property
    def shard(self) -> int:
        """The shard whose first reachable member checks and repairs the stripe."""
        return shard_of(self.blocks[0])
