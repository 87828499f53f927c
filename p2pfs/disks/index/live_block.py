"""What the disks and repair tell each other of a block: the redundancy that it needs, or that a copy is surplus."""

import functools
from collections.abc import Callable, Iterable
from typing import NamedTuple

from p2pfs.formats.ipld.multihash import Multihash


class LiveBlock(NamedTuple):
    """A block in the live set."""

    block: Multihash
    replicas: int
    """The highest replica count among its pins. If 0, it is kept, but only a stripe can ask for its repair."""
    size: int
    """Size in bytes."""
    is_branch: bool
    fallback: int = 0
    """The replicas that pins with parity ask for, unless the block is in a stripe that survives as many losses."""
    parity: int = 0
    """The most parity blocks of a live stripe that contains it."""
    is_map: bool = False
    """Whether it is a branch of a stripe map."""
    is_in_stripe: bool = False
    """Whether a stripe contains it, even one that only removed pins refer to."""

    @property
    def is_live(self) -> bool:
        """False if only removed pins refer to the block."""
        return bool(self.replicas or self.parity)

    @property
    def is_coded(self) -> bool:
        """Whether it is in a stripe, or belongs to a pin with parity."""
        return bool(self.fallback or self.parity or self.is_in_stripe)

    def merged(self, other: LiveBlock) -> LiveBlock:
        """Return the record that satisfies both records of one block."""
        return LiveBlock._make(map(max, self, other))

    def with_fallback(self) -> LiveBlock:
        """Raise `replicas` to `fallback` if no stripe protects the block enough. Call this after merging."""
        is_protected = self.parity >= max(1, self.fallback - 1)
        return self if is_protected else self._replace(replicas=max(self.replicas, self.fallback))


new_live_block: Callable[[tuple[object, ...]], LiveBlock] = functools.partial(tuple.__new__, LiveBlock)
"""`LiveBlock._make` without its checks, in a third of the time."""


class CodedBlocks(NamedTuple):
    """The part of the live set that concerns content with parity."""

    maps: dict[Multihash, bool]
    """The blocks of stripe maps, and whether each is live."""
    replicas: dict[Multihash, int]
    """The replica counts of the blocks that are in a stripe or belong to a pin with parity."""

    @classmethod
    def among(cls, live_blocks: Iterable[LiveBlock]) -> CodedBlocks:
        """Select them from a part of the live set."""
        coded = [it for it in live_blocks if it.is_coded or it.is_map]
        return cls(
            {it.block: it.is_live for it in coded if it.is_map},
            {it.block: it.replicas for it in coded if it.replicas and it.is_coded},
        )


class Proposal(NamedTuple):
    """A copy that an audit or the rebalancer takes for surplus. The rule does not trust that."""

    block: Multihash
    disk: str = ""
    """The id of the copy's disk. Empty if the block is to leave this node, with all its copies."""
    kept: frozenset[str] = frozenset()
    """The disks of this node on which the block is to stay."""
    fresh: frozenset[str] = frozenset()
    """Those of `kept` to which it was just copied."""
