"""Copies and rebuilds the blocks of stripes onto their members, the stripes with the fewest spare blocks first.

Repair only adds verified copies. So a wrong view, or two members that both take themselves for the coordinator, cost
space and traffic, but no data. The holder of an old copy removes it itself (docs/internals/REMOVAL.md).
"""

import collections
import contextlib
import functools
import itertools
import logging
from collections.abc import Callable, Container, Sequence, Set
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import members_on_reserve
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.content.stripes.rebuild import Blocks, Source, derive, gather, read_block, read_unverified, rebuild
from p2pfs.content.stripes.rules.decisions import Assessment, assess
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import Locations
from p2pfs.disks.index.stripe_index import IndexedStripe, StripeIndexLost
from p2pfs.disks.set.stripe_disks import StripeBlock
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.placement import Candidate, Placement
from p2pfs.formats.redundancy import MAX_PARITY
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.repair_pace import WORKERS, ExtraWorkers, RepairPace
from p2pfs.repair.stripes.pack_follower import MANY_STRIPES, PackFollower
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

MAX_BLOCKS = 160
"""Wide stripes get fewer workers, so that at most this many blocks are in memory."""
MAX_QUEUED = 20_000
"""The least urgent stripes beyond this are left to the next check of their shard."""


class Absences(NamedTuple):
    """What the absence of members means for repair. Each field has ids."""

    dead: Set[str] = frozenset()
    away: Set[str] = frozenset()
    """Those of them that are expected back."""
    on_reserve: Set[str] = frozenset()
    """See `members_on_reserve`."""

    @classmethod
    def of(cls, cluster: Cluster) -> Absences:
        """Return the present ones."""
        return cls({it.id for it in cluster.dead_members()}, cluster.away, members_on_reserve(cluster) or set())


def plan_repair(
    topology: Topology, stripe: Stripe, locations: Locations, absences: Absences, unresponsive: Set[str],
    half_full: Container[str] = (),
) -> Assessment:
    """Return where the blocks are to go, and which of them now, so that one read serves several failed members.

    A dead member keeps its place until `out_after`, and causes no repair. But if the stripe has to be decoded for
    another block, that read also rebuilds the dead member's blocks, and all go where they belong once it is out. If
    nothing is decoded, only the blocks move that would not have to move again then.

    Nothing is read for a member that did not respond: it may have its block, and could not take it.
    """
    dead = absences.dead
    if unresponsive or absences.on_reserve:
        hosts = {id: it._replace(is_full=it.is_full or id in absences.on_reserve) for id, it in topology.hosts.items()}
        topology = topology._replace(hosts=hosts).without(unresponsive)
    now = assess(topology, stripe, locations, half_full)
    if not now.transfers or dead.isdisjoint(now.members):
        return now
    remaining = tuple(it for it in topology.placement.candidates if it.id not in dead)
    later = assess(topology._replace(placement=_placement(remaining)), stripe, locations, half_full)
    if not all(locations[position] for position in now.transfers):
        return later
    if dead <= absences.away:
        return now
    return now._replace(transfers=[it for it in now.transfers if now.members[it] == later.members[it]])


@functools.lru_cache(maxsize=1)
def _placement(candidates: tuple[Candidate, ...]) -> Placement:
    return Placement(candidates)


class _Job(NamedTuple):
    """The repair of one stripe."""

    stripe: Stripe
    plan: Assessment
    holders: list[list[str]]
    """The members to ask for each block, in order."""

    def sources(self) -> dict[int, Source]:
        """Return the blocks to read if all goes well, by position."""
        stripe, wanted = self.stripe, self.plan.transfers
        positions = [it for it in wanted if self.holders[it]]
        if len(positions) < len(wanted):
            others = [it for it, ids in enumerate(self.holders) if ids and it not in wanted]
            positions += others[: max(0, stripe.needed - len(positions))]
        return {it: Source(self.holders[it][0], stripe.blocks[it], stripe.sizes[it]) for it in positions}


class StripeRepair(Worker):
    """The repair queue of the stripes that this node coordinates, and its workers."""

    def __init__(self, exchange: StripeExchange, pace: RepairPace, on_repaired: Callable[[], None]) -> None:
        super().__init__("stripe-repair")
        self._exchange = exchange
        self._pace, self._width = pace, 1
        self._extra = ExtraWorkers(self._group, self._repair_next, lambda: self._workers)
        self._on_repaired = on_repaired
        self._queues: list[dict[Stripe, None]] = [{} for _ in range(MAX_PARITY + 1)]
        """By the number of further losses that the stripes survive."""
        self._running: set[Stripe] = set()
        self._queued = green.Signal()
        self._follower = PackFollower(exchange.here)
        self._following = green.Semaphore()
        """While one worker follows a pack, the others wait, since their seeks would slow it down."""
        self._failures = 0
        for number in range(WORKERS):
            self._add_loop(f"worker-{number}", self._step, wakes_on=[self._queued])

    @property
    def _workers(self) -> int:
        return min(self._pace.workers, MAX_BLOCKS // self._width)

    def add(self, stripe: Stripe, losses_survived: int) -> None:
        """Queue a stripe, or change its urgency."""
        target = self._queues[max(0, losses_survived)]
        if stripe in target or stripe in self._running:
            return
        self._unqueue(stripe)
        target[stripe] = None
        if sum(map(len, self._queues)) > MAX_QUEUED:
            next(filter(None, reversed(self._queues))).popitem()
        self._queued.notify()

    def _unqueue(self, stripe: Stripe) -> None:
        for queue in self._queues:
            queue.pop(stripe, None)

    def _step(self) -> green.Pause:
        return 0.0 if self._repair_next() else green.Idle()

    def _repair_next(self) -> bool:
        with self._following:
            if (queue := next(filter(None, self._queues), None)) is None:
                return False
            stripe = next(iter(queue))
            if len(queue) >= MANY_STRIPES:
                self._follow(stripe)
            if stripe not in queue:
                return True
        self._begin(stripe)
        self._extra.add()
        self._attempt(stripe, lambda: self.repair(stripe) if self._is_still_due(stripe) else None)
        return True

    def _begin(self, stripe: Stripe) -> None:
        self._unqueue(stripe)
        self._running.add(stripe)
        self._width = max(self._width, len(stripe.blocks))

    def _attempt(self, stripe: Stripe, work: Callable[[], None]) -> None:
        try:
            work()
        except (errors.P2pfsError, StripeIndexLost) as error:
            self._failures += 1
            log.info("the stripe of %s is not repaired yet: %s", CID(RAW, stripe.blocks[0]), error)
        finally:
            self._running.remove(stripe)

    def _is_still_due(self, stripe: Stripe) -> bool:
        """While a stripe was queued, its pins may have been removed, or its usual coordinator may have returned."""
        exchange, here = self._exchange, self._exchange.here
        if exchange.topology().coordinator(stripe.shard) != exchange.cluster.id:
            return False
        return (stripe, True) in here.local.run(here.index.containing, stripe.blocks[0])

    def repair(self, stripe: Stripe) -> None:
        """Put every block that can be had on its member. All lost blocks come from one read. Raises P2pfsError."""
        (job,) = self._plan([stripe], "check")
        self._carry_out(job, {})

    def _plan(self, stripes: Sequence[Stripe], mode: str) -> list[_Job]:
        def job(stripe: Stripe) -> _Job:
            locations = located.of(stripe)
            holders = [
                sorted({copy.member for copy in copies}, key=lambda id: (cluster.is_avoided(id), id != cluster.id))
                for copies in locations
            ]
            plan = plan_repair(topology, stripe, locations, absences, located.unresponsive, half_full)
            return _Job(stripe, plan, holders)

        exchange, topology = self._exchange, self._exchange.topology()
        cluster, located = exchange.cluster, exchange.locate(topology, stripes, mode)
        absences, half_full = Absences.of(cluster), exchange.half_full()
        return list(map(job, stripes))

    def _carry_out(self, job: _Job, blocks: Blocks) -> None:
        """`blocks` are verified ones that need not be read."""
        exchange, stripe, members = self._exchange, job.stripe, job.plan.members
        self._read(job, blocks)
        failure: errors.P2pfsError | None = None
        placed = {stripe.blocks[position]: id for position, id in enumerate(members) if position not in job.plan.absent}
        for position in job.plan.transfers:
            member, block = members[position], stripe.blocks[position]
            try:
                rebuild(exchange, stripe, blocks, [position])
                # The member knows only what it is told of the stripe here, and avoids the disks of these blocks.
                neighbours = [other for other, id in placed.items() if id == member]
                exchange.put(member, StripeBlock(block, blocks[position], neighbours), is_patient=True)
                placed[block] = member
            except errors.P2pfsError as error:  # the other blocks still add safety
                failure = error
            else:
                metrics.BLOCKS_REPAIRED.inc()
                metrics.BYTES_REPAIRED.inc(len(blocks[position]))
        if failure is not None:
            raise failure
        self._on_repaired()

    def _read(self, job: _Job, blocks: Blocks) -> None:
        """Add the wanted blocks that exist, and if some do not, enough others to rebuild them."""
        if not (wanted := [it for it in job.plan.transfers if it not in blocks]):
            return
        self._pace.throttle()
        known_bytes = sum(map(len, blocks.values()))
        for it in wanted:
            if (data := read_block(self._exchange, job.stripe, it, job.holders[it], is_patient=True)) is not None:
                blocks[it] = data
        if not blocks.keys() >= set(wanted):
            gather(self._exchange, job.stripe, job.holders, blocks, is_patient=True)
        self._count_read(sum(map(len, blocks.values())) - known_bytes)

    def _count_read(self, size: int) -> None:
        metrics.STRIPE_REPAIR_READ_BYTES.inc(size)
        self._pace.throttle(size)

    # --- in the order of the packs -------------------------------------------------------------------

    def _follow(self, stripe: Stripe) -> None:
        """Repair the stripes beside this one. Half of the workers' share is read while the other is written."""
        def repair_window(window: list[IndexedStripe]) -> int:
            topology, me = self._exchange.topology(), self._exchange.cluster.id
            own = [it.stripe for it in window if topology.coordinator(it.stripe.shard) == me]
            # A lookup on the disks would cost the seeks that this saves. Repair only adds, so the indexes will do.
            jobs = [it for it in self._plan(own, "index") if it.plan.transfers and it.stripe not in self._running]
            jobs = [it for it in jobs if it.plan.survival.disks <= urgency]  # the others would delay these
            self._width = max([self._width, *(len(it.stripe.blocks) for it in jobs)])
            for batch in itertools.batched(jobs, max(1, self._workers // 2)):
                if self._failures > failures or any(self._queues[:urgency]):
                    return 0
                green.wait(begun.popleft())
                begun.append(self._start(batch))
            return len(jobs)

        failures, urgency = self._failures, next(number for number, it in enumerate(self._queues) if it)
        begun = collections.deque[list[green.Greenlet]]([[], []])
        with contextlib.suppress(errors.P2pfsError, StripeIndexLost):
            self._follower.follow(stripe, repair_window)
        green.wait([it for batch in begun for it in batch])

    def _start(self, jobs: Sequence[_Job]) -> list[green.Greenlet]:
        """Read for these jobs together, and do the rest of each in the background."""
        def finish(job: _Job, unverified: Blocks) -> None:
            blocks = self._exchange.here.local.run(derive, job.stripe, unverified, job.plan.transfers)
            unverified.clear()
            self._carry_out(job, blocks)

        sources = [it.sources() for it in jobs]
        found = read_unverified(self._exchange, [source for it in sources for source in it.values()])
        greenlets = []
        for job, wanted in zip(jobs, sources, strict=True):
            self._begin(job.stripe)
            work = functools.partial(finish, job, {at: found[it] for at, it in wanted.items() if it in found})
            greenlets.append(self._group.spawn("follow", self._attempt, job.stripe, work))
        self._count_read(sum(it.size for it in found))
        return greenlets
