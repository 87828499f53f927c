"""Finds the maps of cut leaves among the blocks that nothing refers to.

After a loss of metadata, a record from before a conversion can come back. Its leaves then exist only as pieces, and no
record or tombstone names their map.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, DAG_JSON
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.protocol.wire import MAX_SMALL
from p2pfs.core.stripes.stripe_map import cuts_in
from p2pfs.node.stripes.components import StripeStore
from p2pfs.store.blocks.live_index import LiveIndexLost

JOB_BLOCKS = 256


class OrphanedMaps:
    """A search reads every small block of this node that is not in the live set."""

    def __init__(self, stripes: StripeStore, live_in: Callable[[int], Mapping[Multihash, object]]) -> None:
        """`live_in` is `LiveSet.shard`."""
        self._stripes, self._here = stripes, stripes.here
        self._live_in = live_in
        self._preloaded: object = None

    def find(self) -> Iterator[CID]:
        """Yield the blocks of those maps. Raises P2pfsError, OSError."""
        for maps in self._here.local.steps(self._search()) if self._here.has_cuts else ():
            yield from maps

    def preload(self, version: object) -> bool:
        """Make their leaves readable, once for each version of the live set. Returns whether there were any."""
        count = 0
        if version != self._preloaded:
            for cid in self.find():
                self._stripes.preload(cid)
                count += 1
            self._preloaded = version
        return count > 0

    def _search(self) -> Iterator[list[CID]]:
        store = self._here.local.store
        for shard in sorted(store.occupied_shards()):
            blocks = sorted(store.indexed(shard))
            with contextlib.suppress(LiveIndexLost):  # before the first walk, any block may be one
                blocks = sorted(blocks - self._live_in(shard).keys())
            for first in range(0, len(blocks) + 1, JOB_BLOCKS):
                yield [CID(DAG_JSON, it) for it in blocks[first : first + JOB_BLOCKS] if self._has_cuts(it)]

    def _has_cuts(self, block: Multihash) -> bool:
        store = self._here.local.store
        if (info := store.stat_block(block)) and info.size <= MAX_SMALL:
            with contextlib.suppress(errors.NotFound, errors.Corrupt), self._here.buffers.borrowed() as buffer:
                return bool(cuts_in(CID(DAG_JSON, block), buffer[: store.read(block, buffer)]))
        return False
