"""Stores several objects of one leaf each. They share jobs, requests and syncs, but each gets a map of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pfs import errors
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.redundancy import Coding
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.stripe_map import MAX_WITH_CUTS, MapBuilder
from p2pfs.node.stripes.coded_ingest import CodedIngest
from p2pfs.node.transfer.local_store import Block
from p2pfs.store.blocks.io_jobs import LeafData


class BatchIngest(CodedIngest):
    """Call `add_objects` once, and then `renew`, which sets `codings`.

    The inherited map is never written. It lists the stripes of all objects, for their leases and the last check.
    """

    def __init__(self, *args: Any, **ingest: Any) -> None:
        super().__init__(*args, **ingest)
        self.codings: dict[CID, Coding] = {}
        self._objects: list[CID] = []
        self._replicated: set[Multihash] = set()
        self._postponed: set[Multihash] = set()

    def add_objects(self, contents: Sequence[memoryview]) -> list[CID]:
        """Store fewer than MAX_WITH_CUTS objects that are large enough to be cut, and return their CIDs."""
        assert len(contents) < MAX_WITH_CUTS
        hashed = self.hash_leaves(leaves := [LeafData(it, None) for it in contents])
        self._objects = [CID(RAW, it.block) for it in hashed]
        self.replicate_leaves(leaves, hashed)
        return self._objects

    def _is_usable(self, stripe: Stripe) -> bool:
        return len(stripe.leaves) == 1 and super()._is_usable(stripe)

    def _add_leaves(self, leaves: list[Block]) -> None:
        """Cut each: a stripe of several objects would keep a deleted one for as long as any other."""
        self._carry_out(self._planner.cut(leaves))

    def _replicate_leaf(self, leaf: Multihash, data: memoryview) -> None:
        super()._replicate_leaf(leaf, data)
        self._replicated.add(leaf)

    def _postpone(self, leaf: Multihash, data: memoryview | None = None) -> None:
        self._postponed.add(leaf)
        super()._postpone(leaf, data)

    def _write_map(self) -> None:
        blocks = []
        for cid in self._objects:
            own = MapBuilder()
            own.stripes = [it for it in self._map.stripes if cid.multihash in it.leaves]
            root, made = own.finish()
            if root is None and cid.multihash not in self._replicated:
                raise errors.InternalError(f"{cid} has neither a stripe nor replicas")
            self.codings[cid] = Coding(self._policy, root, cid.multihash in self._postponed)
            blocks += made
        self._store_map(list(dict.fromkeys(blocks)))

    def _replicate_weak_stripes(self, root: CID | None) -> None:
        for coding in self.codings.values():
            if coding.map is not None:
                self._stripes.preload(coding.map)
        super()._replicate_weak_stripes(None)
