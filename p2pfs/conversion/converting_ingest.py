"""Puts stored content into stripes, as much of it as a budget of space allows."""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Unpack

from p2pfs.content.ingest import IngestArguments
from p2pfs.content.stripes.coded_ingest import CodedIngest
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import Locations
from p2pfs.content.stripes.rules.waste_limit import PLANNED, is_wasteful
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe

BATCH_STRIPES = 256


class ConvertingIngest(CodedIngest):
    """Codes stored content, and maps only complete stripes. A leaf outside them keeps its protection unchanged."""

    def __init__(
        self, stripes: StripeStore, policy: Redundancy, budget_bytes: int, old: Callable[[], Iterable[Stripe]],
        throttle: Callable[[int], None], **ingest: Unpack[IngestArguments],
    ) -> None:
        """No stripe is opened after `budget_bytes` of leaves. `old` lists the stripes that the content has so far.

        `throttle` is called with the size of each leaf that is read.
        """
        super().__init__(stripes, policy, policy.replicas, True, **ingest)
        self.budget_bytes = budget_bytes
        self.leaves: set[Multihash] = set()
        """The leaves in the stripes of the new policy."""
        self._old = old
        self._wasteful: set[Stripe] = set()
        """The old stripes whose leaves are coded again."""
        self._throttle = throttle

    def resume(self) -> None:
        """Keep the durable stripes of earlier rounds. The index may lack them until the audit sees their record."""
        earlier = self._worth_keeping()
        while stripes := list(islice(earlier, BATCH_STRIPES)):
            topology = self._exchange.topology()
            located = self._exchange.locate(topology, stripes, "renew")
            for stripe in stripes:
                if not self.leaves.issuperset(stripe.leaves) and self._is_durable(topology, stripe, located.of(stripe)):
                    self._add_stripe(stripe)

    def _worth_keeping(self) -> Iterator[Stripe]:
        """Yield the old stripes of this policy, and of the wasteful ones only those that the others make up for."""
        for is_second_pass in (False, True):
            for it in self._old():
                if it.policy == self._policy and is_wasteful([it], PLANNED) == is_second_pass:
                    if self._planner.allowance.admit(it.data_sizes) or not is_second_pass or not self._planner.may_cut:
                        yield it
                    else:
                        self._wasteful.add(it)

    def _is_usable(self, stripe: Stripe) -> bool:
        return stripe not in self._wasteful and super()._is_usable(stripe)

    @property
    def _is_lone_leaf(self) -> bool:
        return not self.leaves and super()._is_lone_leaf

    def add_stored_leaf(self, cid: CID) -> None:
        """See `Ingest.add_stored_leaf`. Once a leaf has been left for later, so are the rest."""
        if cid.multihash not in self.leaves and (not self.is_pending or self._open):
            super().add_stored_leaf(cid)

    def _read(self, leaf: Multihash) -> memoryview:
        data = super()._read(leaf)
        self._throttle(len(data))
        return data

    def _may_open(self, topology: Topology, size: int) -> bool:
        if self.budget_bytes <= 0 or not super()._may_open(topology, size):
            return False
        self.budget_bytes -= size * self._policy.data
        return True

    def _is_durable(self, topology: Topology, stripe: Stripe, locations: Locations) -> bool:
        # The old replicas of its leaves would make up for missing parity.
        return all(locations) and super()._is_durable(topology, stripe, locations)

    def _accepts_weak(self, has_space: bool) -> bool:
        return False

    def _postpone(self, leaf: Multihash, data: memoryview | None = None) -> None:
        self.is_pending = True

    def _add_stripe(self, stripe: Stripe) -> None:
        self.leaves.update(stripe.leaves)
        super()._add_stripe(stripe)

    def _finish_map(self) -> None:
        for stripe in self._old() if self.is_pending else ():
            if not self.leaves.issuperset(stripe.leaves):
                super()._add_stripe(stripe)
        super()._finish_map()

    def _replicate_weak_stripes(self, root: CID | None) -> None:
        """Do nothing: the conversion confirms every new stripe."""
