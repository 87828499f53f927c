"""Stores several contents of one leaf each, for records of their own. They share jobs, requests and syncs."""

from collections.abc import Sequence
from typing import NamedTuple, Unpack

from p2pfs import errors
from p2pfs.content.ingest import Ingest, IngestArguments
from p2pfs.content.stripes.coded_ingest import CodedIngest
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.blocks.io_jobs import LeafData
from p2pfs.disks.buffers import SMALL
from p2pfs.disks.local_store import Block as Leaf
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash, multihashes
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.formats.stripes.stripe_map import MAX_WITH_CUTS, MapBuilder


class StoredLeaf(NamedTuple):
    """What a record says about one content of a batch."""

    cid: CID
    replicas: int
    coding: Coding | None


class ReplicatedBatch(Ingest):
    """Gives each content replicas. Call `add_contents` once, which sets `outcomes`, and `renew` before a commit."""

    renews_in_background = False  # one round of messages writes all, and a greenlet would slow down each small PUT

    def __init__(self, policy: Redundancy, **ingest: Unpack[IngestArguments]) -> None:
        super().__init__(**ingest)
        self._policy = policy
        self.outcomes: list[StoredLeaf | errors.P2pfsError] = []

    def add_contents(self, contents: Sequence[memoryview]) -> None:
        """Store contents that fit in one message together. One that fails does not fail the others."""
        def identify() -> list[tuple[CID, memoryview]]:
            hashes = multihashes(self.profile.hash_code, contents)
            return [(CID(RAW, block), data) for block, data in zip(hashes, contents, strict=True)]

        # Hashing a small block takes less than starting a job, and sending it less than asking whether it is needed.
        is_small = max(map(len, contents)) <= SMALL
        blocks, policy = identify() if is_small else self.local.run(identify), self._policy
        written = self._replicator.put_small(
            blocks, self._renewal.replicas, self.quorum, predictor=None if is_small else self._predictor,
            copies=self._replicator.disk_copies(policy.replicas),
        )
        for (cid, _), outcome in zip(blocks, written, strict=True):
            if isinstance(outcome, errors.P2pfsError):
                self.outcomes.append(outcome)
                continue
            self._renewal.add(cid)
            self.outcomes.append(
                StoredLeaf(cid, policy.replicas, Coding(policy)) if policy.is_coded
                else StoredLeaf(cid, len(outcome.holders), None)
            )


class CutBatch(CodedIngest):
    """Like `ReplicatedBatch`, but cuts each content into a stripe with a map of its own.

    The inherited map is never written. It lists the stripes of all contents, for their leases and the last check.
    """

    def __init__(
        self, stripes: StripeStore, policy: Redundancy, write_quorum: int, may_code: bool,
        **ingest: Unpack[IngestArguments],
    ) -> None:
        super().__init__(stripes, policy, write_quorum, may_code, **ingest)
        self._codings: dict[CID, Coding] = {}
        self._contents: list[CID] = []
        self._replicated: set[Multihash] = set()
        self._postponed: set[Multihash] = set()

    def add_contents(self, contents: Sequence[memoryview]) -> None:
        """Store fewer than MAX_WITH_CUTS contents that are large enough to be cut."""
        assert len(contents) < MAX_WITH_CUTS
        hashed = self.hash_and_store_leaves(leaves := [LeafData(it, None) for it in contents])
        self._contents = [CID(RAW, it.block) for it in hashed]
        self.replicate_leaves(leaves, hashed)

    @property
    def outcomes(self) -> list[StoredLeaf]:
        """What the record of each content must say."""
        return [StoredLeaf(cid, self._policy.replicas, self._codings[cid]) for cid in self._contents]

    def _is_usable(self, stripe: Stripe) -> bool:
        return len(stripe.leaves) == 1 and super()._is_usable(stripe)

    def _add_leaves(self, leaves: list[Leaf]) -> None:
        """Cut each: a stripe of several contents would keep a deleted one for as long as any other."""
        self._carry_out(self._planner.cut(leaves), ends_map=True)

    def _replicate_leaf(self, leaf: Multihash, data: memoryview) -> None:
        super()._replicate_leaf(leaf, data)
        self._replicated.add(leaf)

    def _postpone(self, leaf: Multihash, data: memoryview | None = None) -> None:
        self._postponed.add(leaf)
        super()._postpone(leaf, data)

    def _maps(self, stripes: list[Stripe]) -> dict[CID, tuple[CID | None, list[Block]]]:
        """Return the root and the blocks of each content's map."""
        return {cid: MapBuilder(it for it in stripes if cid.multihash in it.leaves).finish() for cid in self._contents}

    def _forecast_map(self, last: list[Stripe]) -> list[Block]:
        return list(dict.fromkeys(it for _, blocks in self._maps(self._map.stripes + last).values() for it in blocks))

    def _write_map(self) -> None:
        maps = self._maps(self._map.stripes)
        for cid, (root, _) in maps.items():
            if root is None and cid.multihash not in self._replicated:
                raise errors.InternalError(f"{cid} has neither a stripe nor replicas")
            self._codings[cid] = Coding(self._policy, root, cid.multihash in self._postponed)
        self._store_map(list(dict.fromkeys(it for _, blocks in maps.values() for it in blocks)))

    def _replicate_weak_stripes(self, root: CID | None) -> None:
        for coding in self._codings.values():
            if coding.map is not None:
                self._stripes.preload(coding.map)
        super()._replicate_weak_stripes(None)
