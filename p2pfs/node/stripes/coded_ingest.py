"""The write path with parity: large leaves form stripes, and all other blocks get replicas as usual."""

from __future__ import annotations

import collections
import contextlib
import functools
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from p2pfs import errors, green
from p2pfs.core.ipld.balanced import Block
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.redundancy import Coding, Redundancy
from p2pfs.core.stripes import stripe_map
from p2pfs.core.stripes.grouping import Grouping
from p2pfs.core.stripes.placement import Topology
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Locations, Survival, policy_survival, survival_of, weakest
from p2pfs.node.stripes.open_stripe import OpenStripe
from p2pfs.node.stripes.reuse import StripeReuse
from p2pfs.node.stripes.stripe_store import StripeStore
from p2pfs.node.transfer.block_leases import POLL_S
from p2pfs.node.transfer.buffers import SMALL
from p2pfs.node.transfer.ingest import Ingest
from p2pfs.store.blocks.direct_io import new_buffer
from p2pfs.store.blocks.io_jobs import IngestedLeaf

MAX_SEEN_LEAVES = 65536
"""A leaf that repeats after more leaves than this may end up in two stripes."""
CONCURRENT_READS = 6
"""How many leaves that are already stored are read back at once."""


class CodedIngest(Ingest):
    """An ingest with an erasure code. `renew` completes the stripes and the map, and sets `coding`."""

    def __init__(
        self, stripes: StripeStore, policy: Redundancy, write_quorum: int, may_code: bool, **ingest: Any
    ) -> None:
        """Unless `may_code`, everything gets replicas and is converted later. `ingest` are the base's arguments."""
        super().__init__(**ingest)
        self._is_owned = lambda _: False
        self._stripes = stripes
        self._exchange = stripes.exchange
        self._policy = policy
        self._losses = min(policy.parity, write_quorum - 1)
        self._may_code = may_code
        self._renew_s: Callable[[], float] = ingest["renew_s"]
        self._seen: collections.OrderedDict[Multihash, None] = collections.OrderedDict()
        self._reuse = StripeReuse(self._stripes_of, self._is_usable)
        self._grouping = Grouping()
        self._coded_leaves = 0
        self._first: tuple[Multihash, memoryview] | None = None
        """The first leaf, until a second one shows that the content is large enough for a stripe."""
        self._open: list[OpenStripe] = []
        self._map = stripe_map.MapBuilder()
        self._reads = green.Semaphore(CONCURRENT_READS)
        self._is_pending = self._is_finished = False
        self._started = self._renewed = time.monotonic()
        self._first_topology = self._exchange.topology()
        self._judged: tuple[Topology | None, Survival, bool] = None, Survival(0, 0, 0), False
        self._lease_worker = green.Group("stripe-leases")
        self._lease_worker.loop("renew", self._renew_when_due)

    # --- what the members allow ----------------------------------------------------------------------

    def _judge(self, topology: Topology) -> tuple[Survival, bool]:
        """Return what a stripe must survive to be acknowledged, and whether new stripes can be written in full."""
        if topology != self._judged[0]:
            required = weakest([policy_survival(topology, self._policy), Survival(self._losses, self._losses, 0)])
            # The placement may already exclude dead members, and would then be content with too little.
            nodes = self._losses if self._exchange.cluster.dead_members() else required.nodes
            required = required._replace(disks=self._losses, nodes=nodes)
            possible = policy_survival(topology, self._policy, lambda it: it.is_usable)
            self._judged = topology, required, possible.covers(required._replace(disks=self._policy.parity))
        return self._judged[1:]

    def _is_durable(self, topology: Topology, stripe: Stripe, locations: Locations) -> bool:
        survival = survival_of(topology, stripe.policy, locations)
        if not survival.covers(self._judge(topology)[0]):
            return False
        self.survival = weakest([survival, self.survival or survival])
        self.nodes.update(it.member for copies in locations for it in copies)
        self._count_replicas(survival.disks + 1)
        return True

    def _stripes_of(self, leaf: Multihash) -> list[Stripe]:
        return [it for it in self._stripes.reader.stripes_of(leaf) if it.policy == self._policy]

    def _is_usable(self, stripe: Stripe) -> bool:
        topology = self._exchange.topology()
        return self._is_durable(topology, stripe, self._exchange.locate(topology, [stripe], "renew").of(stripe))

    # --- leaves --------------------------------------------------------------------------------------

    def replicate(self, cid: CID, data: memoryview, hashed: IngestedLeaf | None = None) -> None:
        """See `Ingest.replicate`."""
        if not self.is_striped(cid, len(data)) or self._is_finished:
            super().replicate(cid, data, hashed)
        elif not self._is_covered(cid.multihash):
            self._add_leaf(cid.multihash, data)

    def is_striped(self, cid: CID, size: int) -> bool:
        """See `Ingest.is_striped`."""
        return cid.is_leaf and size > SMALL

    def add_stored_leaf(self, cid: CID) -> None:
        """See `Ingest.add_stored_leaf`."""
        self._in_background(lambda: None if self._is_covered(cid.multihash) else self._read_back(cid.multihash))

    def flush(self) -> None:
        """See `Ingest.flush`."""
        self.join()
        if self._first is not None:
            self._replicate_leaf(*self._first)

    def _in_background(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            finally:
                self._reads.release()

        while not self._reads.acquire(timeout=POLL_S):
            self.check()
        self.spawn("stored-leaf", run)

    def _is_covered(self, leaf: Multihash) -> bool:
        """Return whether the leaf needs no new stripe, because this store or an existing stripe has it."""
        stripes = [] if leaf in self._seen else self._reuse.usable_stripes(leaf)
        if leaf in self._seen:  # also if its stripe was taken over during the lookup
            return True
        self._remember([leaf])
        if stripes:
            adopted, given_up = self._reuse.add(leaf, stripes)
            if adopted is not None:
                self._remember(adopted.leaves)
                self._store_map(self._map.add(adopted))
            for other in given_up:
                self._read_back(other)
        return bool(stripes)

    def _remember(self, leaves: Iterable[Multihash]) -> None:
        self._seen.update(dict.fromkeys(leaves))
        while len(self._seen) > MAX_SEEN_LEAVES:
            self._seen.popitem(last=False)

    def _read(self, leaf: Multihash) -> memoryview:
        view = new_buffer()
        return view[: self._stripes.fetcher.block(CID(RAW, leaf), view)]

    def _read_back(self, leaf: Multihash) -> None:
        data = self._read(leaf)  # an imported link may have claimed any size
        (self._add_leaf if len(data) > SMALL else self._replicate_leaf)(leaf, data)

    def _add_leaf(self, leaf: Multihash, data: memoryview) -> None:
        self._coded_leaves += 1
        if self._coded_leaves == 1:
            self._first = leaf, memoryview(bytes(data))
            return
        first, self._first = self._first, None
        if first is not None:
            self.spawn("first-leaf", self._reserve(*first))
        self._reserve(leaf, data)()

    def _reserve(self, leaf: Multihash, data: memoryview) -> Callable[[], None]:
        """Choose a stripe for a leaf without yielding, and return the function that writes the leaf."""
        budget = self._stripes.open_stripes
        index = self._grouping.choose([max(it.sizes) for it in self._open], len(data), not budget.locked())
        if index is None:
            topology = self._exchange.topology()
            if not (self._may_code and self._judge(topology)[1] and budget.acquire(blocking=False)):
                self._is_pending = True
                return functools.partial(self._replicate_leaf, leaf, data)
            self._open.append(OpenStripe(self._exchange, topology, self._policy, self._record_write))
        stripe = self._open[-1 if index is None else index]
        if leaf in stripe.members:
            return lambda: None
        stripe.reserve(leaf, len(data))
        if len(stripe.sizes) == self._policy.data:
            self._seal(stripe)
        return functools.partial(self._write_leaf, stripe, leaf, data)

    def _replicate_leaf(self, leaf: Multihash, data: memoryview) -> None:
        super().replicate(CID(RAW, leaf), data)

    def _write_leaf(self, stripe: OpenStripe, leaf: Multihash, data: memoryview) -> None:
        if stripe.write_leaf(leaf, data):
            self._count_new(len(data))
        if not stripe.unwritten and stripe not in self._open:
            self._complete(stripe)

    # --- stripes and the map -------------------------------------------------------------------------

    def _seal(self, stripe: OpenStripe) -> None:
        self._open.remove(stripe)
        self._stripes.open_stripes.release()

    def _complete(self, sealed: OpenStripe) -> None:
        """Write the parity. If the stripe is not durable enough, its leaves get replicas until the audit repairs it."""
        written = sealed.write_parity(self.profile.hash_code)
        if written is None or not self._is_durable(sealed.topology, *written):
            for leaf in list(sealed.members)[: len(sealed.sizes)]:
                self._replicate_leaf(leaf, self._read(leaf))
        if written is not None:
            self._store_map(self._map.add(written[0]))

    def _store_map(self, blocks: list[Block]) -> None:
        for cid, data in blocks:
            self._stripes.add_unpinned_map(cid, data)
            self._replicator.put_everywhere(cid, memoryview(data), self.quorum, self._record_write, self._predictor)
            self._renewal.add(cid)

    def renew(self, repair: Callable[[CID], None]) -> None:
        """Complete the stripes and the map, and then see `Ingest.renew`."""
        if not self._is_finished:
            self._finish()
        super().renew(repair)

    def _finish(self) -> None:
        self.join()
        for adopted in self._reuse.take_partly_used():
            self._store_map(self._map.add(adopted))
        for leaf in self._reuse.take_waiting():
            self._in_background(functools.partial(self._read_back, leaf))
        self.join()
        self._is_finished = True
        if self._first is not None:
            self._replicate_leaf(*self._first)
        for stripe in list(self._open):
            self._seal(stripe)
            self.spawn("last-stripe", self._complete, stripe)
        self.join()
        self._lease_worker.close()
        root, blocks = self._map.finish()
        self._store_map(blocks)
        is_long = time.monotonic() - self._started > self._renew_s()
        if is_long or self._exchange.topology() != self._first_topology:
            self._replicate_weak_stripes()
        self.coding = Coding(self._policy, root, self._is_pending)

    # --- leases --------------------------------------------------------------------------------------

    def _renewed_stripes(self) -> Iterator[tuple[Topology, Stripe, Locations]]:
        """Renew the leases of the stripes so far, and yield where their blocks are."""
        unwritten, roots = list(self._map.stripes), list(self._map.maps)
        written = (content.stripes for _, content in stripe_map.walk(self._stripes.fetcher.branch, roots))
        for batches in ([unwritten], written):
            for stripes in batches:
                topology = self._exchange.topology()
                located = self._exchange.locate(topology, stripes, "renew")
                yield from ((topology, stripe, located.of(stripe)) for stripe in stripes)

    def _renew_when_due(self) -> float:
        if time.monotonic() >= self._renewed + self._renew_s():
            self._renewed = time.monotonic()
            self._exchange.ask([(id, it) for stripe in self._open for it, id in stripe.members.items() if id], "renew")
            with contextlib.suppress(errors.NotFound):  # a map block that is still being written
                collections.deque(self._renewed_stripes(), maxlen=0)
        return min(POLL_S, self._renew_s())

    def _replicate_weak_stripes(self) -> None:
        """Check all stripes again, because members may have failed since. Raises NotFound if one cannot be read."""
        for topology, stripe, locations in self._renewed_stripes():
            if not self._is_durable(topology, stripe, locations):
                for leaf in stripe.leaves:
                    self._replicate_leaf(leaf, self._read(leaf))

    def close(self) -> None:
        """See `Ingest.close`."""
        self._lease_worker.close()
        super().close()
        for stripe in list(self._open):
            self._seal(stripe)
