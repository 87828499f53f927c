"""Remembers which blocks a worker has to look at, so that one write does not cost a pass over its shard."""

from collections.abc import Iterable

from p2pfs.formats.ipld.multihash import Multihash, shard_of

MAX_BLOCKS = 50_000
"""Beyond this many, about 5 MB, only their shards are remembered."""

Scope = dict[int, set[Multihash] | None]
"""Some blocks of each shard, or None for all."""


class DirtyBlocks:
    """Single blocks and whole shards. Any thread may add to it, and one worker takes from it."""

    def __init__(self) -> None:
        self.blocks: set[Multihash] = set()
        self.shards: set[int] = set()

    def __bool__(self) -> bool:
        return bool(self.blocks or self.shards)

    def add(self, block: Multihash) -> None:
        """Add a block."""
        if len(self.blocks) < MAX_BLOCKS:
            self.blocks.add(block)
        else:
            self.shards.add(shard_of(block))

    def update(self, blocks: Iterable[Multihash]) -> None:
        """Add blocks."""
        for block in blocks:
            self.add(block)

    def include(self, scope: Scope) -> None:
        """Add what `take` has returned."""
        for shard, blocks in scope.items():
            if blocks is None:
                self.shards.add(shard)
            else:
                self.update(blocks)

    def take(self, shards: int = MAX_BLOCKS, blocks: int = MAX_BLOCKS) -> Scope:
        """Remove and return up to this many whole shards and single blocks."""
        scope: Scope = {self.shards.pop(): None for _ in range(min(shards, len(self.shards)))}
        for _ in range(min(blocks, len(self.blocks))):
            block = self.blocks.pop()
            if (some := scope.setdefault(shard_of(block), set())) is not None:
                some.add(block)
        return scope
