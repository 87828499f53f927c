"""The write path with parity: large leaves form stripes, and all other blocks get replicas as usual."""

import collections
import contextlib
import functools
import itertools
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Unpack

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.content.ingest import Ingest, IngestArguments
from p2pfs.content.replicate import Replicas
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.leaf_planner import LeafPlanner, Plan
from p2pfs.content.stripes.open_stripe import OpenStripe, pieces_with_parity, with_parity, write_all
from p2pfs.content.stripes.reuse import StripeReuse
from p2pfs.content.stripes.rules.placement import Topology, place_shards
from p2pfs.content.stripes.rules.survival import (
    Location,
    Locations,
    policy_survival,
    survival_of,
    weakest,
    writable_survival,
)
from p2pfs.disks.blocks.direct_io import new_buffer
from p2pfs.disks.blocks.io_jobs import IngestedLeaf, LeafData, hash_leaves
from p2pfs.disks.buffers import CHECK_S, SMALL
from p2pfs.disks.local_store import Block as Leaf
from p2pfs.formats.ipld.balanced import Block
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.placement import PART_TIME_ZONE
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes import pieces, stripe_map
from p2pfs.formats.stripes.status_records import Survival
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.net.pacing.spool import Spool

log = logging.getLogger(__name__)

MAX_SEEN_LEAVES = 65536
"""A leaf that repeats after more leaves than this may end up in two stripes."""
PARK_AFTER_S = 0.1
"""Parity stays in memory for this long after a leaf."""
CONCURRENT_READS = 6
"""How many leaves that are already stored are read back at once."""


class CodedIngest(Ingest):
    """An ingest with an erasure code. `renew` completes the stripes and the map, and sets `coding`."""

    buffers_per_batch = 4

    def __init__(
        self, stripes: StripeStore, policy: Redundancy, write_quorum: int, may_code: bool,
        **ingest: Unpack[IngestArguments],
    ) -> None:
        """Unless `may_code`, everything gets replicas and is converted later. `ingest` are the base's arguments."""
        super().__init__(**ingest)
        self._stripes = stripes
        self._exchange = stripes.exchange
        self._policy = policy
        self._judge = StripeJudge(stripes.exchange.cluster, policy, write_quorum)
        self._may_code = may_code
        self._seen: collections.OrderedDict[Multihash, None] = collections.OrderedDict()
        self._reuse = StripeReuse(self._is_usable)
        self._planner = LeafPlanner(stripes, policy, self._may_open, self._record_write)
        self._held, self._open = self._planner.held, self._planner.open
        self._small_leaf: CID | None = None
        """The only small leaf that is coded, normally a file's tail. Its replicas could exceed the allowance."""
        self._last_leaf_at = 0.0
        self._unjudged: set[OpenStripe] = set()
        self._map = stripe_map.MapBuilder()
        self._branch: list[Block] = []
        """A branch that is sent together with the next block of the map, which saves every member a sync."""
        self._early_maps: set[CID] = set()
        """The blocks of the map that were written together with the last stripes."""
        self._reads = green.Semaphore(CONCURRENT_READS)
        self.is_pending = False
        """Whether some leaves have to be converted later."""
        self._is_finished = False
        self._first_topology = self._exchange.topology()

    def _is_durable(self, topology: Topology, stripe: Stripe, locations: Locations) -> bool:
        if (survival := self._judge.survival_if_durable(topology, stripe, locations)) is None:
            return False
        self.survival = weakest([survival, self.survival or survival])
        self.nodes.update(it.member for copies in locations for it in copies)
        self._count_replicas(survival.disks + 1)
        return True

    def _is_usable(self, stripe: Stripe) -> bool:
        """Renew an existing stripe, and return whether this store may take it over (`reuse.py`).

        A user can import a block that looks like a map, and names any pieces for a leaf. A store that believed it
        would not write that leaf.
        """
        topology = self._exchange.topology()
        locations = self._exchange.locate(topology, [stripe], "renew").of(stripe)
        is_readable = sum(map(bool, locations)) >= stripe.needed
        is_genuine = is_readable and stripe in self._stripes.reader.genuine([stripe])
        return is_genuine and self._is_durable(topology, stripe, locations)

    # --- leaves --------------------------------------------------------------------------------------

    def hash_and_store_leaves(self, leaves: Sequence[LeafData]) -> list[IngestedLeaf]:
        """See `Ingest.hash_and_store_leaves`. None is stored yet, because its member depends on its stripe."""
        return self.local.run(hash_leaves, leaves, self.profile.hash_code)

    def replicate_leaves(self, leaves: Sequence[LeafData], hashed: Sequence[IngestedLeaf]) -> None:
        """See `Ingest.replicate_leaves`."""
        self.blocks += len(leaves)
        self._store([(CID(RAW, it.block), leaf.data) for leaf, it in zip(leaves, hashed, strict=True)])

    def replicate(self, cid: CID, data: memoryview, hashed: IngestedLeaf | None = None) -> None:
        """See `Ingest.replicate`."""
        self._store([(cid, data)])

    def _store(self, blocks: Sequence[tuple[CID, memoryview]]) -> None:
        leaves: dict[Multihash, memoryview] = {}
        for cid, data in blocks:
            if self.is_striped(cid, len(data)) and not self._is_finished:
                leaves[cid.multihash] = data
            else:
                super().replicate(cid, data, self._put_on_disks(cid.multihash, data))
        if leaves:
            self._add_leaves([(leaf, leaves[leaf]) for leaf in self._uncovered(list(leaves))])

    def is_striped(self, cid: CID, size: int) -> bool:
        """See `Ingest.is_striped`."""
        if self._planner.may_cut and cid.is_leaf and pieces.MIN_LEAF_BYTES < size <= SMALL:
            self._small_leaf = self._small_leaf or cid
            return cid == self._small_leaf
        return cid.is_leaf and size > SMALL

    def add_stored_leaf(self, cid: CID) -> None:
        """See `Ingest.add_stored_leaf`."""
        self._in_background(lambda: self._read_back(cid.multihash) if self._uncovered([cid.multihash]) else None)

    def flush(self) -> None:
        """See `Ingest.flush`."""
        self.join()
        self._send_branch()
        self._held.unpark(self._open)
        self._write_held()

    def keep_unpinned(self) -> None:
        """See `Ingest.keep_unpinned`."""
        self.flush()
        for leaf in [stripe.cut for _, stripe, _ in self._renew_mapped() if stripe.cut]:
            self._replicate_leaf(leaf, self._read(leaf))

    def _in_background(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            finally:
                self._reads.release()

        while not self._reads.acquire(timeout=CHECK_S):
            self.check()
        self.spawn("stored-leaf", run)

    def _uncovered(self, leaves: list[Multihash]) -> list[Multihash]:
        """Return the leaves that need a new stripe, because neither this store nor an existing stripe has them."""
        leaves = [leaf for leaf in leaves if leaf not in self._seen]
        known = {
            leaf: [it for it in stripes if it.policy == self._policy]
            for leaf, stripes in zip(leaves, self._stripes.here.stripes_of(leaves), strict=True)
        }
        # The results are cached. One after another, each check could wait for the same member.
        green.run_all("reuse", [functools.partial(self._reuse.usable, *it) for it in known.items() if it[1]])
        return [leaf for leaf in leaves if not self._is_covered(leaf, known[leaf])]

    def _is_covered(self, leaf: Multihash, known: list[Stripe]) -> bool:
        stripes = self._reuse.usable(leaf, known)
        if leaf in self._seen:  # also if its stripe was taken over during the lookup
            return True
        self._remember([leaf])
        if stripes:
            adopted, given_up = self._reuse.add(leaf, stripes)
            if adopted is not None:
                self._remember(adopted.leaves)
                self._add_stripe(adopted)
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
        if self.is_striped(CID(RAW, leaf), len(data)):
            self._add_leaves([(leaf, data)])
        else:
            self._replicate_leaf(leaf, data)

    def _add_leaves(self, leaves: list[Leaf]) -> None:
        if not leaves:
            return
        self._held.unpark(self._open)
        self._last_leaf_at = time.monotonic()
        plan = self._planner.add(leaves)
        is_last = self.has_all_leaves and len(self._group) == 1  # then the pieces and the map share their syncs
        if (is_last or not self._stripes.may_hold) and self._can_cut_held:
            self._planner.cut_held(plan)
        self._carry_out(plan, is_last and not (self._open or self._held.leaves or self._reuse.candidates))

    @property
    def _can_cut_held(self) -> bool:
        return self._planner.may_cut and (not self._is_lone_leaf or sum(self._held.sizes) >= pieces.MIN_CONTENT_BYTES)

    @property
    def _is_lone_leaf(self) -> bool:
        return len(self._seen) == 1

    def _write_held(self) -> None:
        """Make the held leaves durable. A lone one that gets replicas stays held, in case more follow."""
        if not self._can_cut_held:
            for leaf in self._held.leaves:
                self._replicate_leaf(*leaf)
        elif self._held.leaves:
            self._carry_out(self._planner.cut_held(Plan(self._exchange.topology(), [], [], [])))

    def _carry_out(self, plan: Plan, ends_map: bool = False) -> None:
        """Write leaves and pieces together. If that `ends_map`, write the map too, as it will be if all goes well."""
        exchange, hash_code = self._exchange, self.profile.hash_code
        stripes = list(dict.fromkeys(it.stripe for it in plan.reserved))
        self._unjudged.update(stripes)
        blocks = with_parity(exchange, hash_code, plan.reserved) if plan.reserved else []
        cuts = [OpenStripe(exchange, plan.topology, self._policy, self._record_write, it) for it, _ in plan.cuts]
        if cuts:
            self._stripes.here.record_parity()
            blocks += pieces_with_parity(exchange, hash_code, cuts, [data for _, data in plan.cuts])
        calls = [functools.partial(write_all, exchange, blocks)]
        calls += [functools.partial(self._write_map_early, [*stripes, *cuts])] if ends_map and blocks else []
        green.run_all("leaves", [*calls, *(functools.partial(self._postpone, *it) for it in plan.postponed)])
        self._judge_written(stripes)
        self._judge_cuts(plan.topology, cuts, plan.cuts)

    def _judge_cuts(self, topology: Topology, stripes: list[OpenStripe], leaves: list[Leaf]) -> None:
        """Add the stripe of each cut leaf to the map. If it is not durable enough, the leaf gets replicas instead."""
        for sealed, (leaf, data) in zip(stripes, leaves, strict=True):
            sealed.parity.recycle()
            written = sealed.result()
            if written and self._is_kept(sealed, *written) and self._is_durable(topology, *written):
                if sealed.new_sizes:
                    self._count_new(len(data))
                self._stripes.note_cuts([written[0]])
                self._stripes.here.proven_cuts.add([written[0]])
                self._add_stripe(written[0])
            else:
                self._replicator.roll_back(sealed.derived)
                (self._postpone if written else self._replicate_leaf)(leaf, data)

    def _may_open(self, topology: Topology, size: int) -> bool:
        """Return whether to open a stripe for a leaf of this size."""
        return self._may_code and self._judge.may_open(topology)

    def _postpone(self, leaf: Multihash, data: memoryview | None = None) -> None:
        """Keep a leaf safe until a conversion puts it into a stripe."""
        self.is_pending = True
        self._replicate_leaf(leaf, self._read(leaf) if data is None else data)

    def _replicate_leaf(self, leaf: Multihash, data: memoryview) -> None:
        super().replicate(CID(RAW, leaf), data, self._put_on_disks(leaf, data))

    @property
    def disk_copies(self) -> int:
        """See `Ingest.disk_copies`."""
        return self._replicator.disk_copies(self._policy.replicas)

    def _put_on_disks(self, block: Multihash, data: memoryview) -> IngestedLeaf | None:
        return self._stripes.here.put_replicas(block, data, self.disk_copies) if self.disk_copies else None

    def _judge_written(self, stripes: Iterable[OpenStripe]) -> None:
        for stripe in stripes:
            if stripe.is_written and stripe in self._unjudged:
                self._unjudged.remove(stripe)
                self._complete(stripe)

    # --- pauses --------------------------------------------------------------------------------------

    def park(self, spool: Spool) -> float | None:
        """See `Ingest.park`."""
        if len(self._group) or time.monotonic() - self._last_leaf_at < PARK_AFTER_S:
            return PARK_AFTER_S
        self.check()  # after a failure, a stripe may lack its parity
        self._held.park(spool, self._open)
        return None

    # --- stripes and the map -------------------------------------------------------------------------

    def _complete(self, sealed: OpenStripe) -> None:
        """Add a written stripe to the map. If it is not durable enough, its leaves get replicas until its repair."""
        sealed.parity.recycle()
        for size in sealed.new_sizes:
            self._count_new(size)
        written, leaves = sealed.result(), list(sealed.members)[: len(sealed.sizes)]
        if written is not None and not self._is_kept(sealed, *written):
            self._replicator.roll_back(sealed.derived)
            for leaf in leaves:
                self._postpone(leaf)
            return
        if written is None or not self._is_durable(sealed.topology, *written):
            for leaf in leaves:
                self._replicate_leaf(leaf, self._read(leaf))
        if written is not None:
            self._add_stripe(written[0])

    def _is_kept(self, sealed: OpenStripe, stripe: Stripe, locations: Locations) -> bool:
        """Return whether a written stripe is worth keeping. Whether it is durable is another question."""
        has_own_disks = len(set[Location]().union(*locations)) == len(stripe.blocks)
        if has_own_disks or self._accepts_weak(not sealed.met_full_disk):
            return True
        self._judge.distrust(sealed.topology)
        return False

    def _accepts_weak(self, has_space: bool) -> bool:
        """Return whether to keep a stripe that has fewer disks than blocks. Without space, no repair would follow."""
        return has_space

    def _add_stripe(self, stripe: Stripe) -> None:
        self._store_map(self._map.add(stripe))

    def _store_map(self, blocks: list[Block]) -> None:
        if not blocks:
            return
        self._stripes.add_unpinned_maps(blocks)
        blocks = [it for it in blocks if it.cid not in self._early_maps]
        for cid, data in (it for it in blocks if len(it.data) > SMALL):
            hashed = self._put_on_disks(cid.multihash, view := memoryview(data))
            self._count_map_block(cid, self._replicator.put_everywhere(
                cid, view, self.quorum, self._record_write, self._predictor, hashed
            ))
        if small := [(it.cid, memoryview(it.data)) for it in blocks if len(it.data) <= SMALL]:
            self._put_small_map_blocks(small)

    def _write_map_early(self, last: Sequence[OpenStripe]) -> None:
        """Save every member a sync. If a stripe is given up after all, the real map is another, and this is garbage."""
        stripes = [written[0] for it in last if (written := it.result())]
        blocks = [it for it in self._forecast_map(stripes) if len(it.data) <= SMALL]
        self._put_small_map_blocks([(it.cid, memoryview(it.data)) for it in blocks])
        self._early_maps.update(it.cid for it in blocks)

    def _forecast_map(self, last: list[Stripe]) -> list[Block]:
        builder = stripe_map.MapBuilder(self._map.stripes, self._map.maps)
        return [block for it in last for block in builder.add(it)] + builder.finish()[1]

    def add_branches(self, blocks: list[Block]) -> None:
        """See `Ingest.add_branches`."""
        has_map = self._map.stripes or self.has_all_leaves or (self._held.leaves and self._can_cut_held)
        if has_map and not self._is_finished and not self._branch and blocks and len(blocks[-1].data) <= SMALL:
            blocks, self._branch = blocks[:-1], blocks[-1:]
        super().add_branches(blocks)

    def _send_branch(self) -> None:
        while self._branch:
            cid, data = self._branch.pop()
            self.add_block(cid, memoryview(data))

    def _put_small_map_blocks(self, blocks: list[tuple[CID, memoryview]]) -> None:
        """Send them with the branch that waits, and without asking first whether the members have them."""
        held, self._branch = [(it.cid, memoryview(it.data)) for it in self._branch], []
        outcomes = self._replicator.put_small(
            held + blocks, self._renewal.replicas, self.quorum, self._record_write, copies=self.disk_copies
        )
        self.blocks += len(held)
        self._record_outcomes(held, outcomes[: len(held)])
        for (cid, _), outcome in zip(blocks, outcomes[len(held) :], strict=True):
            self._count_map_block(cid, outcome)

    def _count_map_block(self, cid: CID, outcome: Replicas | errors.P2pfsError) -> None:
        if isinstance(outcome, errors.P2pfsError):
            raise outcome
        self._count_replicas(len(outcome.holders))
        self._renewal.add(cid)

    def renew(self, repair: Callable[[CID], None]) -> None:
        """Complete the stripes and the map, and then see `Ingest.renew`."""
        if not self._is_finished:
            self._finish()
        else:
            self._replicate_weak_stripes(self.coding.map if self.coding else None)
        super().renew(repair)

    def _finish(self) -> None:
        self.join()
        for adopted in self._reuse.take_partly_used():
            self._add_stripe(adopted)
        for leaf in self._reuse.take_waiting():
            self._in_background(functools.partial(self._read_back, leaf))
        self.join()
        self._held.unpark(self._open)
        self._is_finished = True
        self._write_held()
        if short := self._planner.seal_all():
            write_all(self._exchange, with_parity(self._exchange, self.profile.hash_code, [], short))
            self._judge_written(short)
        self._finish_map()

    def _write_map(self) -> CID | None:
        root, blocks = self._map.finish()
        self._store_map(blocks)
        return root

    def _finish_map(self) -> None:
        root = self._write_map()
        self._send_branch()
        has_changed = self._renewal.have_members_changed or self._exchange.topology() != self._first_topology
        if self._renewal.is_long or has_changed:
            self._replicate_weak_stripes(root)
        self.coding = Coding(self._policy, root, self.is_pending)

    # --- checks before the commit --------------------------------------------------------------------

    def adopt_map(self, coding: Coding) -> None:
        """Take the stripes of an earlier upload instead of adding leaves. `renew` checks them."""
        assert coding.map is not None
        self._map.link(coding.map)
        self.coding, self._is_finished = coding, True

    def _renew_stripes(self) -> None:
        """Also renew the open stripes, and the existing ones that may yet be taken over. Only log a failure."""
        self._exchange.ask([(id, it) for stripe in self._open for it, id in stripe.members.items() if id], "renew")
        try:
            self._exchange.locate(self._exchange.topology(), self._reuse.candidates, "renew")
            with contextlib.suppress(errors.NotFound, errors.Unavailable):  # a map block that is still being written
                collections.deque(self._renew_mapped(), maxlen=0)
        except errors.P2pfsError as error:  # the next round tries again, and the end of the store checks every stripe
            log.warning("cannot renew the leases of a store's stripes: %s", error)

    def _renew_mapped(self) -> Iterator[tuple[Topology, Stripe, Locations]]:
        """Renew the stripes so far, and yield where their blocks are. Raises NotFound for a block of the map."""
        unwritten, roots = list(self._map.stripes), list(self._map.maps)
        written = (content.stripes for _, content in stripe_map.walk(self._stripes.fetcher.branch, roots))
        for stripes in itertools.chain([unwritten], written):
            topology = self._exchange.topology()
            located = self._exchange.locate(topology, stripes, "renew")
            yield from ((topology, stripe, located.of(stripe)) for stripe in stripes)

    def _replicate_weak_stripes(self, root: CID | None) -> None:
        """Check all stripes again, because members may have failed since. Raises NotFound if one cannot be read."""
        for topology, stripe, locations in self._renew_mapped():
            if not self._is_durable(topology, stripe, locations):
                if root:  # a lost leaf is rebuilt by the index, from which a walk removes maps without a pin
                    self._stripes.preload(root)
                    root = None
                for block in stripe.data:
                    self._replicate_leaf(block, self._read(block))

    def require_readable(self) -> None:
        """See `Ingest.require_readable`."""
        super().require_readable()
        for topology, stripe, locations in self._renew_mapped():
            if survival_of(topology, stripe.policy, locations).disks < 0:
                raise errors.TooFewNodes("a stripe of this upload was lost with a disk; store it again")

    def close(self) -> None:
        """See `Ingest.close`."""
        super().close()
        self._held.close()
        self._planner.seal_all()


# --- durability ----------------------------------------------------------------------------------------

MAX_SURVIVALS = 256
STALE_S = 5.0
"""After a disk turned out to be full, no stripe is opened for this long, unless the view of the members changes."""


class StripeJudge:
    """Decides whether a store may write stripes, and whether a stripe is durable enough to be acknowledged.

    A stripe is *durable* if it survives the loss of `write_quorum` - 1 disks, but at most M, and of as many nodes if
    the cluster's layout can. That is judged by the disks that took its blocks, not by the plan, since members fail
    during a write. If a 4+2 stripe loses both parity blocks that way, it survives nothing, and its leaves get replicas.
    So do those of a stripe that cannot be read without the part-time members.

    The verdicts are kept while the topology stays the same.
    """

    def __init__(self, cluster: Cluster, policy: Redundancy, write_quorum: int) -> None:
        self._cluster = cluster
        self._policy = policy
        self._losses = min(policy.parity, write_quorum - 1)
        self._topology: Topology | None = None
        self._required = Survival(0, 0, 0)
        self._is_writable = False
        self._survivals: dict[tuple[frozenset[Location], ...], Survival] = {}
        """The failures that a stripe survives, by its locations. Small clusters have few of these."""
        self._stale: tuple[Topology | None, float] = None, 0.0
        """A view of the members that lacks a full disk, and until when it is distrusted."""

    def may_open(self, topology: Topology) -> bool:
        """Return whether a new stripe would be durable, and have a disk for each block."""
        stale_topology, stale_until = self._stale
        is_stale = time.monotonic() < stale_until and topology == stale_topology
        self._update(topology)
        return self._is_writable and not is_stale

    def distrust(self, topology: Topology) -> None:
        """Note that a stripe had no room, although this view of the members promised it.

        A full disk becomes known by gossip. Until then, each further stripe would be written and given up too.
        """
        self._stale = topology, time.monotonic() + STALE_S

    def survival_if_durable(self, topology: Topology, stripe: Stripe, locations: Locations) -> Survival | None:
        """Return what a stripe survives, or None if that is less than a write must."""
        self._update(topology)
        if _needs_part_time(topology, stripe.policy, ([it.member for it in copies] for copies in locations)):
            return None
        key = tuple(map(frozenset, locations))
        if (survival := self._survivals.get(key)) is None:
            survival = survival_of(topology, stripe.policy, locations)
            if len(self._survivals) < MAX_SURVIVALS:
                self._survivals[key] = survival
        return survival if survival.covers(self._required) else None

    def _update(self, topology: Topology) -> None:
        if topology == self._topology:
            return
        self._topology = topology
        self._survivals.clear()
        required = weakest([policy_survival(topology, self._policy), Survival(self._losses, self._losses, 0)])
        # A member that is down lowers no promise, although the placement may already exclude it. 4+2 survives a node
        # on three members. With one of them dead, a stripe on the other two is not durable, and replicas are written.
        nodes = self._losses if self._cluster.down_members() else required.nodes
        self._required = required._replace(disks=self._losses, nodes=nodes)
        possible = writable_survival(topology, self._policy)
        self._is_writable = possible.covers(self._required._replace(disks=self._policy.parity))
        policy = self._policy
        plan = place_shards(topology.for_new_blocks(), policy.parity, range(policy.width), lambda it: it.is_usable)
        self._is_writable &= not _needs_part_time(topology, policy, ([id] for id in plan))


def _needs_part_time(topology: Topology, policy: Redundancy, holders: Iterable[Sequence[str]]) -> bool:
    """Return whether the always-on members could not read a stripe alone, given the holders of each block."""
    always_on = {it.id for it in topology.hosts.values() if it.zone != PART_TIME_ZONE}
    if len(always_on) in (0, len(topology.hosts)):
        return False
    return sum(map(always_on.isdisjoint, holders)) > policy.parity
