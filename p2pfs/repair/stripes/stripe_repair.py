"""Copies and rebuilds the blocks of stripes onto their members, the stripes with the fewest spare blocks first.

Repair only adds verified copies. So a wrong view, or two members that both take themselves for the coordinator, cost
space and traffic, but no data. The holder of an old copy removes it itself (docs/internals/REMOVAL.md).
"""

import functools
import logging
from collections.abc import Callable, Container, Set
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import members_on_reserve
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.content.stripes.rebuild import Blocks, gather, read_block, rebuild
from p2pfs.content.stripes.rules.decisions import Assessment, assess
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import Locations
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.disks.set.stripe_disks import StripeBlock
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.placement import Candidate, Placement
from p2pfs.formats.redundancy import MAX_PARITY
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.repair_pace import WORKERS, ExtraWorkers, RepairPace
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


class StripeRepair(Worker):
    """The repair queue of the stripes that this node coordinates, and its workers."""

    def __init__(self, exchange: StripeExchange, pace: RepairPace, on_repaired: Callable[[], None]) -> None:
        super().__init__("stripe-repair")
        self._exchange = exchange
        self._pace, self._width = pace, 1
        self._extra = ExtraWorkers(self._group, self._repair_next, lambda: min(pace.workers, MAX_BLOCKS // self._width))
        self._on_repaired = on_repaired
        self._queues: list[dict[Stripe, None]] = [{} for _ in range(MAX_PARITY + 1)]
        """By the number of further losses that the stripes survive."""
        self._running: set[Stripe] = set()
        self._queued = green.Signal()
        for number in range(WORKERS):
            self._add_loop(f"worker-{number}", self._step, wakes_on=[self._queued])

    def add(self, stripe: Stripe, losses_survived: int) -> None:
        """Queue a stripe, or change its urgency."""
        target = self._queues[max(0, losses_survived)]
        if stripe in target or stripe in self._running:
            return
        for queue in self._queues:
            queue.pop(stripe, None)
        target[stripe] = None
        if sum(map(len, self._queues)) > MAX_QUEUED:
            next(filter(None, reversed(self._queues))).popitem()
        self._queued.notify()

    def _step(self) -> green.Pause:
        return 0.0 if self._repair_next() else green.Idle()

    def _repair_next(self) -> bool:
        if (queue := next(filter(None, self._queues), None)) is None:
            return False
        del queue[stripe := next(iter(queue))]
        self._width = max(self._width, len(stripe.blocks))
        self._extra.add()
        self._running.add(stripe)
        try:
            if self._is_still_due(stripe):
                self.repair(stripe)
                self._on_repaired()
        except (errors.P2pfsError, StripeIndexLost) as error:
            log.info("the stripe of %s is not repaired yet: %s", CID(RAW, stripe.blocks[0]), error)
        finally:
            self._running.remove(stripe)
        return True

    def _is_still_due(self, stripe: Stripe) -> bool:
        """While a stripe was queued, its pins may have been removed, or its usual coordinator may have returned."""
        exchange, here = self._exchange, self._exchange.here
        if exchange.topology().coordinator(stripe.shard) != exchange.cluster.id:
            return False
        return (stripe, True) in here.local.run(here.index.containing, stripe.blocks[0])

    def repair(self, stripe: Stripe) -> None:
        """Put every block that can be had on its member. All lost blocks come from one read. Raises P2pfsError."""
        exchange, topology = self._exchange, self._exchange.topology()
        cluster, located = exchange.cluster, exchange.locate(topology, [stripe])
        assessment = plan_repair(
            topology, stripe, located.of(stripe), Absences.of(cluster), located.unresponsive, exchange.half_full()
        )
        holders = [
            sorted({copy.member for copy in copies}, key=lambda id: (cluster.is_avoided(id), id != cluster.id))
            for copies in located.of(stripe)
        ]
        blocks = self._read(stripe, holders, assessment.transfers)
        failure: errors.P2pfsError | None = None
        members = assessment.members
        placed = {
            stripe.blocks[position]: id for position, id in enumerate(members) if position not in assessment.absent
        }
        for position in assessment.transfers:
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

    def _read(self, stripe: Stripe, holders: list[list[str]], wanted: list[int]) -> Blocks:
        """Read the wanted blocks that exist, and if some do not, enough others to rebuild them."""
        blocks: Blocks = {}
        self._pace.throttle()
        for position in wanted:
            if (data := read_block(self._exchange, stripe, position, holders[position], is_patient=True)) is not None:
                blocks[position] = data
        if len(blocks) < len(wanted):
            gather(self._exchange, stripe, holders, blocks, is_patient=True)
        size = sum(map(len, blocks.values()))
        metrics.STRIPE_REPAIR_READ_BYTES.inc(size)
        self._pace.throttle(size)
        return blocks
