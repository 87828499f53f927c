"""Gives greenlets access to the blocks of stripes on this node.

A cut leaf can be read only by its stripe, and clients read what they have just written, through any node.
"""

import collections
import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path

from p2pfs import errors
from p2pfs.disks.blocks.direct_io import SpareBuffers
from p2pfs.disks.blocks.io_jobs import IngestedLeaf
from p2pfs.disks.datadir import WITH_CUTS, WITH_PARITY, has_feature, upgrade_format
from p2pfs.disks.index.dirty_blocks import DirtyBlocks
from p2pfs.disks.index.stripe_index import IndexedStripe, StripeIndex, StripeIndexLost
from p2pfs.disks.layout import INDEX
from p2pfs.disks.local_store import LocalStore, count_write
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.stripe_disks import Placed, StripeBlock, StripeDisks
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.stripes.stripe import Stripe

SPARE_BUFFERS = 12
MAX_LEAVES = 8192
MAX_STRIPES_PER_LEAF = 4
"""A leaf has one for each code. A read may try all of them."""
KEEP_S = 3600.0


class LocalStripes:
    """This node's blocks of stripes, and its index of all stripes."""

    def __init__(self, local: LocalStore, disks: DiskSet, data_dir: Path, on_upgrade: Callable[[], None]) -> None:
        """`on_upgrade` is called after the data directory's format has changed."""
        self.local = local
        self.disks = disks
        self.on_disks = StripeDisks(disks)
        self.index = StripeIndex(data_dir / INDEX / "stripes.sqlite")
        self._data_dir = str(data_dir)
        self.has_parity = has_feature(data_dir, WITH_PARITY)
        """Whether this node has ever seen erasure-coded content, so that older versions refuse its data directory."""
        self.has_cuts = self._has_recorded_cuts = has_feature(data_dir, WITH_CUTS)
        """Whether it has ever seen a cut leaf."""
        self.recent_cuts = RecentCuts()
        """Hints for reads. Any user can import a block that looks like a map, so they may be false."""
        self.proven_cuts = RecentCuts()
        """The stripes that this node has computed from their leaves."""
        self.buffers = SpareBuffers(SPARE_BUFFERS, is_huge=False)
        """For pieces, which may fill only a part."""
        self._on_upgrade = on_upgrade
        self._has_stripes = False
        self.received = DirtyBlocks()
        """The blocks that `put_many` has stored. The audit of stripes takes them."""

    def has_stripes(self) -> bool:
        """Return whether this node knows that a stripe was written. `has_parity` is also set by pending content."""
        if not self._has_stripes and self.index.is_used:
            with contextlib.suppress(StripeIndexLost):
                self._has_stripes |= self.local.run(self.index.has_stripes)
        return self._has_stripes

    @property
    def may_know_cuts(self) -> bool:
        """Whether `find` may return the stripe of a cut leaf."""
        return self.has_cuts or bool(self.recent_cuts)

    @property
    def may_know_stripes(self) -> bool:
        """Whether `find` is worth a job."""
        return self.index.is_used or self.may_know_cuts

    def find(self, block: Multihash) -> list[Stripe]:
        """Return the known stripes from which a block can be read, the live ones first. It blocks."""
        recent, indexed = self.recent_cuts.get(block), []  # in this order, since a stripe moves to the index
        with contextlib.suppress(StripeIndexLost):
            indexed = [it.stripe for it in self.index.containing(block)]
        return list(dict.fromkeys(indexed + recent))

    def stripes_of(self, blocks: Sequence[Multihash]) -> list[list[Stripe]]:
        """Like `find`, for greenlets."""
        if blocks and self.may_know_stripes:
            return self.local.run(lambda: list(map(self.find, blocks)))
        return [[] for _ in blocks]

    def live_among(self, stripes: Collection[Stripe]) -> set[Stripe]:
        """Return those of which the index knows that a live record has them."""
        def look_up() -> set[Stripe]:
            return {it for it in stripes if IndexedStripe(it, True) in self.index.containing(it.blocks[0])}

        with contextlib.suppress(StripeIndexLost):
            return self.local.run(look_up) if stripes else set()
        return set()

    def record_parity(self) -> None:
        """Set `has_parity`, and make it and `has_cuts` durable. Raises NoSpace."""
        if not self.has_parity:
            self._record(WITH_PARITY)
            self.has_parity = True
        if self.has_cuts and not self._has_recorded_cuts:
            self._record(WITH_CUTS)
            self._has_recorded_cuts = True

    def _record(self, feature: int) -> None:
        self.local.run(upgrade_format, self._data_dir, feature)
        self._on_upgrade()

    def is_indexed(self, block: Multihash) -> bool:
        """Return whether a block index lists the block. It blocks, but normally without access to the block disks."""
        return bool(self.on_disks.holders(block))

    def locate(self, blocks: Sequence[Multihash], mode: str) -> list[list[str]]:
        """Return the ids of the disks that have each block, in one of the modes of LOCATE."""
        if mode == "index" and not self.local.run(self.local.store.fault):
            return self.local.run(self.on_disks.locate_indexed, blocks)
        if mode == "verify":
            intact = [it for it in blocks if self._is_intact(it)]
            found = dict(zip(intact, self.locate(intact, "renew"), strict=True))
            return [found.get(it, []) for it in blocks]
        return self.local.run(self.on_disks.locate, blocks, mode == "renew")

    def _is_intact(self, block: Multihash) -> bool:
        with contextlib.suppress(errors.P2pfsError), self.buffers.borrowed() as buffer:
            self.local.verify(block, buffer)
            return True
        return False

    def put_many(self, blocks: Sequence[StripeBlock], is_verified: bool) -> list[Placed | errors.P2pfsError]:
        """Store each block on one disk, avoiding those of its earlier blocks. They are hashed and synced together.

        Returns the result of each, or an error of `LocalStore.put`. Raises NoSpace, Busy.
        """
        self.record_parity()
        self._has_stripes = True
        self.local.await_recount()
        outcomes = self.local.run(self.on_disks.put_many, blocks, is_verified)
        for it, outcome in zip(blocks, outcomes, strict=True):
            if isinstance(outcome, Placed):
                count_write(outcome.token, len(it.data))
                self.received.add(it.block)
        return outcomes

    def put_replicas(self, block: Multihash, data: memoryview, copies: int) -> IngestedLeaf | None:
        """Store a verified block on this many disks. Returns None, and does nothing, if this node has only one."""
        if self.disks.sole:  # the usual write then does the same, and shares its sync with others
            return None
        try:
            token = self.local.run(self.local.store.put, block, data, True, copies=copies)
        except errors.NoSpace as error:
            return IngestedLeaf(block, False, None, error)
        count_write(token, len(data))
        return IngestedLeaf(block, True, token, None)


# --- recent cuts ---------------------------------------------------------------------------------------
# Remembers the stripes of the leaves that were cut lately, until the audit has indexed their maps.

class RecentCuts:
    """Native threads may call `get`."""

    def __init__(self) -> None:
        self._stripes: collections.OrderedDict[Multihash, dict[Stripe, float]] = collections.OrderedDict()

    def __len__(self) -> int:
        return len(self._stripes)

    def add(self, stripes: Iterable[Stripe]) -> None:
        """Remember the stripes of cut leaves."""
        for it in stripes:
            others = [entry for entry in self._stripes.get(it.cut, {}).items() if entry[0] != it]
            self._stripes[it.cut] = dict([*others, (it, time.monotonic() + KEEP_S)][-MAX_STRIPES_PER_LEAF:])
            self._stripes.move_to_end(it.cut)
        while len(self._stripes) > MAX_LEAVES:
            self._stripes.popitem(last=False)

    def forget(self, stripes: Iterable[Stripe]) -> None:
        """Forget them."""
        for it in stripes:
            if others := {other: until for other, until in self._stripes.get(it.cut, {}).items() if other != it}:
                self._stripes[it.cut] = others
            else:
                self._stripes.pop(it.cut, None)

    def get(self, leaf: Multihash) -> list[Stripe]:
        """Return the stripes of a leaf. Their blocks may be gone."""
        return [it for it, until in self._stripes.get(leaf, {}).items() if time.monotonic() < until]
