"""Opens and checks the disks of a node, and after any change moves its replicas to the disks on which they belong."""

import functools
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator

from p2pfs import errors, green
from p2pfs.base.rate_limit import pause_after
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import copies_by_rank
from p2pfs.config import Config
from p2pfs.content.blocks_in_flight import extra_threads
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.blocks.disk_store import DiskStore
from p2pfs.disks.datadir import WITH_DISKS
from p2pfs.disks.index.dirty_blocks import DirtyBlocks, Scope
from p2pfs.disks.index.live_block import CodedBlocks
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.disks.index.stripe_index import StripeIndexLost
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import Copies, DiskSet
from p2pfs.disks.set.multi_store import MultiDiskStore
from p2pfs.disks.set.pack_walk import PackWalk, Step, is_worth_walking
from p2pfs.disks.set.rebalance import Among, Move, Rebalancer, ShardPlan, repairs
from p2pfs.disks.set.registry import DRAINING
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.formats.redundancy import MAX_PARITY, parity_replicas
from p2pfs.ledger.storage.ledger_recovery import keeping_vote
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.disks.block_mover import CONCURRENT_MOVES, MOVES_PER_ROUND, BlockMover
from p2pfs.repair.mark.live_set import LiveSet, RebalancerWork
from p2pfs.repair.repair_pace import Countdown
from p2pfs.repair.stripes.stripe_mover import disk_copies
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 1.0
RETRY_S = 10.0
"""The least delay before shards that wait for space or for a disk are planned again."""
MAX_RETRY_S = 3600.0
RETRY_PAUSE_FACTOR = 20
"""After a retry that moved nothing, the pause is this many times as long as the retry took."""
SHARDS_PER_JOB = 16
BLOCKS_PER_JOB = 256
COUNT_JOBS_PER_STEP = 8
"""Between two steps of a walk, so that the count ends early in it."""
WALK_LANES, WALK_ROUND_S = 4, 2.0
"""How many disks a walk copies from at once, and for how long before other work has its turn."""
WALK_SHARDS = 4 * SHARDS
"""What a walk through the packs counts for in the estimate of the time left."""

_ExtraCopies = Counter[tuple[int, tuple[str, ...]]]
"""How many copies of a block this node keeps beyond the first, by its parity's M+1, or 0 without parity, and by rank.
"""


def open_disks(
    config: Config, node_id: str, copies: Callable[[int], Copies], on_corrupt: Callable[[Multihash], None]
) -> tuple[LocalStore, DiskSet]:
    """Open `data_dir`, which the caller has locked, and the listed disks. This calls neither of the callbacks."""
    data_dir, storage = config.node.data_dir, config.storage
    is_direct = storage.page_cache == "reread"
    store = DiskStore(data_dir, storage.max_size or None, storage.reserve_free, is_direct=is_direct)
    disks = DiskSet(str(data_dir), store, node_id, is_direct, copies)
    local = LocalStore(MultiDiskStore(disks), config.node.disk_threads, on_corrupt)
    with keeping_vote(data_dir / "ledger.sqlite", node_id, WITH_DISKS if storage.disks else 0):
        use_disks(local, disks, config)
    return local, disks


class DiskNeeds:
    """On how many of this node's disks each replica belongs. Native threads may call all methods but `refresh`."""

    def __init__(self, cluster: Cluster, config: Callable[[], Config], live_set: LiveSet, stripes: StripeStore) -> None:
        self._cluster = cluster
        self._config = config
        self._live_set = live_set
        self._stripes = stripes
        self.members = 1
        """Among how many members the replicas are shared."""

    def refresh(self) -> None:
        """Count the members. Dead ones count until they are forgotten, so that a failure does not fill the others."""
        self.members = self._cluster.cap_by_members(self._config().cluster.replicas)

    def copies(self, shard: int) -> Copies:
        """See `DiskSet.copies`."""
        settings, members = self._config().cluster, self.members
        if members >= settings.replicas:
            return Copies()
        order = self._cluster.order(shard)
        order += tuple(id for id in self._cluster.disk_counts if id not in order)
        quorum = settings.write_quorum if members == 1 else 1
        return Copies(self._cluster.own_copies(order, settings.replicas), quorum)

    def exceptions(self, among: Among) -> dict[Multihash, int]:
        """See `Needs.exceptions`. Raises StripeIndexLost, rather than treat blocks of stripes as replicas."""
        if not self._stripes.loader.has_seen_parity:
            return {}
        live = self._live_set.shard(among) if isinstance(among, int) else self._live_set.look_up(among)
        replicas, copies_for = CodedBlocks.among(live.values()).replicas, functools.cache(self._copies_for)
        copies = {block: copies_for(shard_of(block), count) for block, count in replicas.items()}
        copies |= dict.fromkeys(self._stripes.here.index.striped_blocks(among), 0)
        if not self._stripes.loader.is_loaded:
            raise StripeIndexLost("the stripes are being indexed")
        return copies

    def _copies_for(self, shard: int, replicas: int) -> int:
        usual = self.copies(shard)
        least = min(usual) if self.members == 1 else usual.target  # a running store may rely on that many
        return max(least, disk_copies(self._cluster, shard, replicas))

    def replicated(self, blocks: Collection[Multihash], exceptions: Container[Multihash]) -> list[Multihash]:
        """See `Needs.replicated`. With parity, a block waits until `exceptions` says how many copies it needs."""
        live = self._live_set.look_up(blocks)
        return [block for block, it in live.items() if it.replicas and (not it.fallback or block in exceptions)]


def use_disks(local: LocalStore, disks: DiskSet, config: Config) -> None:
    """Apply `[storage] disks`, and allow the threads that they need."""
    storage = config.storage
    disks.set_limits(storage.max_size or None, storage.reserve_free)
    disks.sleep.configure(storage.wake_at)
    local.run(disks.configure, [str(it) for it in storage.disks], storage.disk_timeout)
    if disks.is_used:
        local.grow(config.node.disk_threads + CONCURRENT_MOVES + extra_threads(len(disks.disks) - 1))


class DiskManager(Worker):
    """Keeps every block on the right disks of this node. It is idle while the node has only `data_dir`."""

    def __init__(
        self, local: LocalStore, disks: DiskSet, cluster: Cluster, config: Callable[[], Config], audit: Audit,
        stripes: StripeStore, on_check: Callable[[], None],
    ) -> None:
        """`on_check` is called whenever the state of a disk may have changed. It must not block."""
        super().__init__("disks")
        self.disks = disks
        self.mover = BlockMover(local, disks, audit, stripes, self._group)
        self._local = local
        self._stripes = stripes
        self._cluster = cluster
        self._config = config
        self._audit = audit
        self._on_check = on_check
        self._countdown = Countdown()
        self.needs = DiskNeeds(cluster, config, audit.live_set, stripes)
        self._contents = disks.contents()
        self._topology: object = None
        self._pressures: object = None
        self._pending: set[int] = set()
        """Shards to plan, including those being moved."""
        self._moved_before_bytes = 0
        """`mover.moved_bytes` when no shard was last pending."""
        self._unfinished: dict[int, ShardPlan] = {}
        """The last plans of the shards that still have something to do."""
        self._with_unpinned: set[int] = set()
        self._waiting: dict[int, float] = {}
        """The shards whose moves wait until the horizon has passed this time."""
        self._retry_at = 0.0
        self._checked: tuple[set[tuple[str, int]], _ExtraCopies] = (set(), Counter())
        """`_redundancy` when all shards were last checked, and the disks that have come since."""
        self._counted_write_at = -math.inf
        """The time of the last write with too few copies that `short_blocks` is known to include."""
        self._stores_ended_at = -math.inf
        """When the stores that may have made the last such write were seen to have ended."""
        self._are_empty_shards_pending = False
        self._resumed = DirtyBlocks()
        """The single blocks that may have changed since the checkpoint."""
        self._running: Scope = {}
        self._walk: PackWalk | None = None
        """The last walk of this pass over the shards, which needs up to two. The shards wait for it."""
        self._counted: set[int] = set()
        """The pending shards whose copies were counted during the walk that removes the old ones."""
        self._deferred: set[int] = set()
        """The changed shards that a walk has left to the pass, until they are planned."""
        self._losses: list[int] = []
        """The shards with a vanished copy that are being planned."""
        self._is_idle = False
        """Whether nothing has changed since the disks were last watched."""
        self._pass_due = green.Signal()

    def start(self) -> None:
        """Start the workers."""
        self.needs.refresh()
        changes = self._local.changes, self._cluster.changes
        self._group.loop("watch", self._watch, wakes_on=changes)
        self._group.loop("check", self._check, wakes_on=changes)
        self._group.loop("rebalance", self._rebalance, wakes_on=[*changes, self._pass_due])

    def progress(self) -> str:
        """Return how much is left to rebalance."""
        return f"{self.pending_shards} of {SHARDS} shards to go" if self.pending_shards else ""

    @property
    def pending_shards(self) -> int:
        """The number of shards that are still to be checked or moved after the last change of the disks."""
        return len(self._pending.union(self._waiting))

    @property
    def moved_bytes(self) -> int:
        """What has been copied for those shards. It grows also during a walk or a large job, unlike their number."""
        return self.mover.moved_bytes - self._moved_before_bytes

    @property
    def time_left_s(self) -> float | None:
        """How long those shards will take at the recent speed."""
        return self._countdown.left_s(self._work_left())

    def _work_left(self) -> int:
        return len(self._pending) + (round(WALK_SHARDS * self._walk.share_left) if self._walk else 0)

    @property
    def short_blocks(self) -> int:
        """The number of blocks on fewer of this node's disks than they should be, in the shards checked so far."""
        return sum(plan.short_blocks for plan in self._unfinished.values())

    @property
    def single_blocks(self) -> int:
        """The number of those that are on only one disk."""
        return sum(plan.single_blocks for plan in self._unfinished.values())

    @property
    def has_unchecked_copies(self) -> bool:
        """Whether `short_blocks` may be too low: a disk or copy was lost, more are due, or a write got too few."""
        (disks, copies), (checked_disks, checked_copies) = self._redundancy(), self._checked
        store = self._local.store
        if store.short_write_at > self._counted_write_at:
            return True
        has_losses = bool(self._losses) or store.has_losses
        in_use = {0, parity_replicas(self._config().cluster.parity), *self._stripes.loader.seen_replicas}
        copies = Counter({key: count for key, count in copies.items() if key[0] in in_use})
        return bool(copies) and (has_losses or not (checked_disks <= disks and copies <= checked_copies))

    def _redundancy(self) -> tuple[set[tuple[str, int]], _ExtraCopies]:
        closed_gaps = self._audit.passes.closed_gaps  # like a rebuilt index, each may reveal lost copies
        return {(it.id, it.rebuilds + closed_gaps) for it in self.disks.readable()}, self._extra_copies()

    def _extra_copies(self) -> _ExtraCopies:
        disks, replicas = self.disks.active_count(), self._config().cluster.replicas
        return +Counter({
            (coded, rank): min(copies, disks) - 1
            for coded in (0, *range(2, MAX_PARITY + 2))
            for rank, copies in copies_by_rank(self._cluster, coded or replicas).items()
        })

    # --- checks --------------------------------------------------------------------------------------

    def _watch(self) -> green.Pause:
        """A disk announces neither its failure nor another program's files, so this is the one loop that polls."""
        if not self.disks.is_used:
            return green.Idle(CHECK_INTERVAL_S)
        is_idle, self._is_idle = self._is_idle, True
        if self.disks.watch(is_idle):
            self._local.changes.notify()
        return CHECK_INTERVAL_S

    def _check(self) -> green.Pause:
        self._is_idle = False
        self.needs.refresh()
        self._on_check()
        if self.disks.is_used:
            self._countdown.note(time.monotonic(), self._work_left())
            self.notice_changes()
        return CHECK_INTERVAL_S if self._pending or self._resumed else green.Idle(CHECK_INTERVAL_S)

    def notice_changes(self) -> None:
        """See `Rebalancing.notice_changes`."""
        if not self.disks.is_used:
            return
        self.needs.refresh()
        self.disks.refresh()
        if (contents := self.disks.contents()) != self._contents:
            self._contents = contents
            self._audit.disks_changed()
        redundancy = self._redundancy()  # read first: a later change of the disks then shows in the topology
        topology = self.disks.topology(), self._sampled_copies(), self._audit.passes.closed_gaps
        is_changed, pressures = topology != self._topology, self.disks.pressures()
        if not is_changed and self._pending <= self._counted and not self._resumed:
            self._checked = redundancy
        self._checked[0].update(redundancy[0])  # a new disk takes copies, so its loss counts before the pass ends
        if not self.pending_shards:
            self._moved_before_bytes = self.mover.moved_bytes
        if is_changed or (not self._pending and pressures != self._pressures):  # fuller disks restart no pass
            self._topology, self._pressures = topology, pressures
            self._pending, self._are_empty_shards_pending = set(range(SHARDS)), True
            self._walk, self._counted = None, set()
            self._pass_due.notify()

    def _sampled_copies(self) -> object:
        return [self.needs.copies(shard) for shard in range(0, SHARDS, SHARDS // 16)], self._extra_copies()

    # --- checkpoints ---------------------------------------------------------------------------------

    def _layout(self) -> str:
        return f"{self.disks.layout()} {self._sampled_copies()} {self.needs.members}"

    def remaining_work(self) -> RebalancerWork:
        """See `Rebalancing.remaining_work`."""
        self.notice_changes()
        if self._pressures != self.disks.pressures():  # no pass has been planned for these disks
            return RebalancerWork()
        work, store = DirtyBlocks(), self._local.store
        work.shards.update(self._pending, self._losses, store.lost_shards)
        for scope in (self._open(self._unfinished), self._running):
            work.include(scope)
        for it in (store.misplaced, self._stripes.loader.changed_replicas, self._audit.backlog.repinned, self._resumed):
            work.shards |= it.shards
            work.update(it.blocks.copy())
        blocks = sorted(it.hex() for it in work.blocks)
        return RebalancerWork(self._layout(), tuple(sorted(work.shards)), tuple(blocks))

    def resume(self, work: RebalancerWork, changed: DirtyBlocks) -> None:
        """See `Rebalancing.resume`."""
        if work.layout == self._layout():
            self._pending, self._with_unpinned = changed.shards.union(work.shards), set(range(SHARDS))
            self._resumed.update(changed.blocks.union(map(bytes.fromhex, work.blocks)))

    # --- rebalancing ---------------------------------------------------------------------------------

    def _rebalance(self) -> green.Pause:
        audit = self._audit
        if not self._stripes.loader.is_loaded or audit.live_set.blocks is None or audit.checkpoint.is_resuming:
            return CHECK_INTERVAL_S
        try:
            return self._rebalance_some()
        except (StripeIndexLost, LiveIndexLost):
            self._topology = None  # all shards are planned again
            self._local.changes.notify()
            return CHECK_INTERVAL_S

    def _rebalance_some(self) -> green.Pause:
        store = self._local.store
        if self.disks.sole:
            return green.Idle(CHECK_INTERVAL_S)
        if any(disk.is_starting for disk in self.disks.disks):
            return CHECK_INTERVAL_S
        rebalancer, pending = Rebalancer(self.disks, self.needs), self._pending
        if self._are_empty_shards_pending and pending:
            self._are_empty_shards_pending = False
            pending &= self._local.run(rebalancer.occupied_shards) | self._unfinished.keys()
        written_at = store.short_write_at
        knows_pin = self._knows_pin(written_at)
        if store.duplicated:
            self._audit.backlog.stripe_blocks.include(store.duplicated.take())
            self._audit.backlog.changes.notify()
        self._add_changes(store.misplaced)
        misplaced = self._running = (self._resumed or store.misplaced).take(SHARDS_PER_JOB, BLOCKS_PER_JOB)
        if is_walking := self._walk_on():
            left_to_pass = {shard for shard, it in misplaced.items() if not it and shard in pending}
            misplaced = {shard: it for shard, it in misplaced.items() if shard not in left_to_pass}
            self._counted -= left_to_pass
            self._deferred |= left_to_pass
        shards = [] if is_walking else _take(pending, self._shards_per_job())
        is_last = knows_pin and not store.misplaced
        pending.update(shards)
        self._losses += _take(store.lost_shards, self._shards_per_job())
        if misplaced or shards or self._losses:
            if self._balance(rebalancer, misplaced | dict.fromkeys(shards + self._losses), set(shards)):
                pending.difference_update(shards)  # a change of the disks meanwhile has replaced the set
            else:
                pending.update(misplaced, self._losses)
        self._running, self._losses = {}, []
        if is_last and self._deferred.isdisjoint(self._pending):
            self._counted_write_at = written_at
        has_more = store.lost_shards or (store.misplaced and time.monotonic() < self._retry_at)
        return 0.0 if shards or is_walking or self._resumed or has_more else self._when_idle(rebalancer)

    def _begin_walk(self, rebalancer: Rebalancer, sample: list[Move], shards: int) -> bool:
        if not sample or (self._walk and (not self._walk.only_copies or repairs(sample))):
            return False
        if not self._local.run(is_worth_walking, self.disks, sample, shards / max(1, len(self._pending))):
            return False
        self._walk = PackWalk(self.disks, rebalancer, sample, only_copies=self._walk is None)
        return True

    def _walk_on(self) -> bool:
        """Move the next blocks in the order of the packs. What it leaves undone, the pass over the shards finds."""
        if not (walk := self._walk) or not walk.share_left:
            return False
        if not walk.only_copies:
            self._count_some(walk.rebalancer)
        if walk.only_copies and not self.disks.is_short:  # some disks are read while another is written
            green.run_all("walk", [functools.partial(self._copy_along, walk, it) for it in walk.lanes[:WALK_LANES]])
        elif step := self._next_step(walk, walk.lanes[0]):
            self.mover.move(walk.rebalancer, step.moves, set())
        if walk.only_copies and not walk.share_left:
            self._await_horizon()
        return True

    def _copy_along(self, walk: PackWalk, lane: Iterator[Step]) -> None:
        """Write each step while the next one is read."""
        def read() -> None:
            if step := self._next_step(walk, lane):
                walk.read_ahead[lane] = step

        def write(step: Step) -> None:
            written_bytes = self._local.run(walk.rebalancer.copy, *step)
            self.mover.moved_bytes += written_bytes

        until = time.monotonic() + WALK_ROUND_S
        while lane in walk.lanes and not self.disks.is_short and time.monotonic() < until:
            step = walk.read_ahead.pop(lane, None)
            green.run_all("walk", [read, functools.partial(write, step)] if step else [read])

    def _next_step(self, walk: PackWalk, lane: Iterator[Step]) -> Step | None:
        ready = self.mover.ready_to_drain()
        if (step := self._local.run(next, lane, None)) is None:
            walk.lanes.remove(lane)
            return None
        self._audit.pace.throttle(sum(map(len, step.contents.values())))
        return step._replace(moves=self.mover.allowed(step.moves, ready, set()))

    def _count_some(self, rebalancer: Rebalancer) -> None:
        """Repair and count the next pending shards, so that health need not wait for the removal of old copies."""
        counted = self._counted  # a change of the disks meanwhile replaces the set
        for _ in range(COUNT_JOBS_PER_STEP):
            if shards := _take(self._pending - counted, self._shards_per_job()):
                ready, scope = self.mover.ready_to_drain(), dict.fromkeys(shards)
                if moves := self.mover.allowed(repairs(self._plan(rebalancer, scope, set())), ready, set()):
                    self.mover.move(rebalancer, moves, set())
                    self._plan(rebalancer, scope, set())
                counted.update(shards)

    def _await_horizon(self) -> None:
        """If it is behind, a drain makes one more copy of each block that it cannot remove yet."""
        horizon, begin = self._audit.horizon, time.monotonic()
        while horizon.cutoff_at < begin and time.monotonic() < begin + RETRY_S:
            horizon.request()
            green.sleep(CHECK_INTERVAL_S / 2)

    def _shards_per_job(self) -> int:
        """A small store needs many shards for a round of moves to share its syncs."""
        return max(SHARDS_PER_JOB, SHARDS * 4 * MOVES_PER_ROUND // max(1, self._local.store.usage().blocks))

    def _add_changes(self, dirty: DirtyBlocks) -> None:
        """Add the blocks that need other copies than before, or no longer wait for the horizon."""
        horizon, repinned = self._audit.horizon, self._audit.backlog.repinned.take()
        dirty.include({shard: blocks for shard, blocks in repinned.items() if shard in self._with_unpinned})
        dirty.include(self._stripes.loader.changed_replicas.take())
        dirty.include(self._open(shard for shard, at in self._waiting.items() if at <= horizon.cutoff_at))
        if self._waiting:
            horizon.request()

    def _open(self, shards: Iterable[int]) -> Scope:
        """Return the blocks that the last plans of these shards have left to do."""
        return {shard: self._unfinished[shard].open_blocks for shard in shards if shard in self._unfinished}

    def _knows_pin(self, written_at: float) -> bool:
        """Return whether the audit has seen the pin of a block from this time. Until then it is not counted."""
        horizon = self._audit.horizon
        if horizon.runs_store_begun_by(written_at):
            return False
        if self._stores_ended_at < written_at:
            self._stores_ended_at = time.monotonic()
        if horizon.cutoff_at < self._stores_ended_at:
            horizon.request()
        return horizon.cutoff_at >= self._stores_ended_at

    def _when_idle(self, rebalancer: Rebalancer) -> green.Pause:
        if (begin := time.monotonic()) >= self._retry_at:
            moved_bytes = self.mover.moved_bytes
            due = (shard for shard, it in self._unfinished.items() if it.needs_retry or it.open_blocks)
            self._balance_until_change(rebalancer, sorted(due))
            wasted_s = time.monotonic() - begin if self.mover.moved_bytes == moved_bytes else 0.0
            self._retry_at = time.monotonic() + max(RETRY_S, pause_after(wasted_s, RETRY_PAUSE_FACTOR, MAX_RETRY_S))
        try:
            self._local.run_check(rebalancer.mark_drained)
        except errors.P2pfsError as error:
            log.warning("cannot check whether a disk is drained: %s", error)
        store, is_draining = self._local.store, any(disk.mode == DRAINING for disk in self.disks.disks[1:])
        has_uncounted_write = store.short_write_at > self._counted_write_at
        if self.pending_shards or self._unfinished or store.misplaced or has_uncounted_write or is_draining:
            return CHECK_INTERVAL_S  # these wait for the horizon or for a retry
        return green.Idle(CHECK_INTERVAL_S)

    def _balance_until_change(self, rebalancer: Rebalancer, shards: list[int]) -> None:
        for first in range(0, len(shards), SHARDS_PER_JOB):
            if self._pending:  # the disks have changed, and all shards are planned again
                return
            self._balance(rebalancer, self._open(shards[first : first + SHARDS_PER_JOB]))

    def _balance(self, rebalancer: Rebalancer, scope: Scope, sampled: Collection[int] = ()) -> bool:
        """Plan and move. If the `sampled` shards of a pass call for a walk, begin that instead, and return False."""
        left = self._open(scope)  # with these, a plan for some blocks gives the counts of their whole shard
        scope = {shard: blocks and blocks.union(left.get(shard) or ()) for shard, blocks in sorted(scope.items())}
        partial = {shard for shard, blocks in left.items() if blocks is None and scope[shard]}
        waiting: set[int] = set()
        ready = self.mover.ready_to_drain()
        if moves := self.mover.allowed(self._plan(rebalancer, scope, partial), ready, waiting):
            if self._begin_walk(rebalancer, [it for it in moves if shard_of(it.block) in sampled], len(sampled)):
                return False
            self.mover.move(rebalancer, moves, waiting)
            self._plan(rebalancer, scope, partial)
        for shard in scope.keys() - partial:
            self._waiting.pop(shard, None)
        self._waiting = dict.fromkeys(waiting & self._unfinished.keys(), time.monotonic()) | self._waiting
        return True

    def _plan(self, rebalancer: Rebalancer, scope: Scope, partial: set[int]) -> list[Move]:
        """The `partial` shards have more to do than `scope` covers, so their counts do not fall."""
        # A plan for fewer copies erases what was known about the others, as between `disk forget` and a new disk.
        disks, copies = self._redundancy()
        self._checked = self._checked[0] | disks, self._checked[1] & copies
        moves: list[Move] = []
        for shard, plan in self._local.run(rebalancer.plans, scope).items():
            if scope[shard] is None:
                self._deferred.discard(shard)
            moves += plan.moves
            if (last := self._unfinished.pop(shard, None)) and shard in partial:
                self._unfinished[shard] = last._replace(
                    short_blocks=max(last.short_blocks, plan.short_blocks),
                    single_blocks=max(last.single_blocks, plan.single_blocks),
                    needs_retry=last.needs_retry or plan.needs_retry or plan.short_blocks > 0,  # to count them all
                )
                if (last.short_blocks or plan.short_blocks) and self._walk and self._walk.share_left:
                    self._pending.add(shard)  # no retry runs before the walk ends, so its count must do this
                    self._counted.discard(shard)
            elif plan.moves or not plan.is_in_place:
                self._unfinished[shard] = plan._replace(moves=[])
            if plan.has_unpinned:
                self._with_unpinned.add(shard)
            elif scope[shard] is None:
                self._with_unpinned.discard(shard)
        return moves


def _take(shards: set[int], count: int) -> list[int]:
    return [shards.pop() for _ in range(min(count, len(shards)))]
