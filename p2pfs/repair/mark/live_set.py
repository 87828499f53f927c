"""Maintains the live set, the blocks that pins reference: built by a full walk, and updated as pins arrive.

A walk fills a `LiveTable`, which lasts as long as the process. Only that table decides what is garbage. A large set is
also kept in a `LiveIndex`, which serves comparisons and survives a restart.
"""

import contextlib
import itertools
import math
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.catalog.pins import Key, Pin
from p2pfs.content.fetch_block import Fetcher
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.index.audit_baseline import Stamp
from p2pfs.disks.index.live_block import CodedBlocks, LiveBlock
from p2pfs.disks.index.live_index import LiveIndex, LiveIndexLost
from p2pfs.disks.index.live_table import LiveTable, by_block
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.repair.audit.audit_report import AuditReport
from p2pfs.repair.audit.compare_shard import LiveBlocks
from p2pfs.repair.gc_roots import GcRoots, Position, RootSources
from p2pfs.repair.mark.mark import PAGE, Marker
from p2pfs.repair.mark.pin_queue import PinQueue
from p2pfs.repair.mark.walk import WalkChecks, Walks

MAX_MEMORY_BYTES = 8 * 1024 * 1024
"""Memory limit of the live set, about 200,000 blocks. The rest spills to files in `temp`."""
SAVE_S = 2.0
"""A position is saved once the audit has the pins that arrived this much later, so that none is still on its way."""
MIN_INDEXED_BLOCKS = 5_000
"""A smaller live set is not saved, and is rebuilt soon after each removal: that takes about a second."""
JOB_BLOCKS = 20_000
"""Blocks to copy to the index in one native job."""
MAX_NEW_PINS = 10_000
"""If more new pins are queued than this, and than were marked so far, another walk is cheaper than adding them."""
BATCH_BLOCKS = 1024
"""Blocks of new pins to add in one batch. Each takes a few KiB while it is processed."""

MAX_TRACKED_PINS = 10_000
"""The most pins to track by key, so that raising their replicas lowers the count. Further pins are only counted."""


class LowReplicaPins:
    """Counts pins with fewer replicas than the cluster's setting: stored before it was raised, or with `--replicas`."""

    def __init__(self, replicas: int) -> None:
        self._replicas = replicas
        self._keys: set[Key] = set()
        self._untracked = 0

    def update(self, pins: Iterable[Pin]) -> None:
        """Update the count for records that were added to the catalog or replaced others."""
        for pin in pins:
            if pin.removed or pin.replicas >= self._replicas or (pin.coding and pin.coding.policy.is_coded):
                self._keys.discard(pin.key)
            elif pin.key not in self._keys and len(self._keys) >= MAX_TRACKED_PINS:
                self._untracked += 1
            else:
                self._keys.add(pin.key)

    @property
    def count(self) -> int:
        """The number of live pins below the cluster's setting."""
        return len(self._keys) + self._untracked


class LiveSetUpdate(NamedTuple):
    """A batch of additions to the live set, from pins that arrived after the last walk.

    Blocks that were live before are omitted, because they are already counted.
    """

    new: dict[Multihash, LiveBlock]
    """Blocks that no pin referenced before."""
    raised_shards: set[int]
    """The shards in which existing blocks now need more replicas, so that they must be compared again."""
    replaced_bytes: int = 0
    """The size of the blocks with replicas that are now in stripes. Only a walk finds that they need fewer."""


class SavedAudit(NamedTuple):
    """The audit's schedule, which is saved with the live set."""

    verification: tuple[int, float]
    """A `Verification`."""
    history: tuple[float, float, float, bool]
    """A `WalkHistory`."""
    at: float
    """A Unix time."""


class RebalancerWork(NamedTuple):
    """What is left to move between the disks. Without a layout, all shards are planned again."""

    layout: str = ""
    shards: tuple[int, ...] = ()
    blocks: tuple[str, ...] = ()
    """Multihashes, in hex."""


class SavedCheckpoint(NamedTuple):
    """The states of the other indexes and of the rebalancer, which are saved with the baseline."""

    disks: dict[str, Stamp | None]
    stripes: Stamp | None
    rebalancer: RebalancerWork


class _SavedState(NamedTuple):
    position: tuple[str, int, int, list[int]]
    since_ms: int
    oldest_removal_ms: float
    has_low_replica_pins: bool
    pins: int
    files: str
    audit: SavedAudit


class LiveSet:
    """The live set (`table`) of the last walk, and the pins that have arrived since."""

    def __init__(
        self, local: LocalStore, fetcher: Fetcher, gc_roots: GcRoots, buffers: BufferPool, folder: Path,
        replicas: Callable[[], int] = lambda: 1, index_path: Path | None = None,
        verify_stripes: Callable[[], None] = lambda: None,
    ) -> None:
        """`folder` holds the live set's temporary files. `replicas` returns the cluster's replica setting."""
        self._local = local
        self._fetcher = fetcher
        self._gc_roots = gc_roots
        self._buffers = buffers
        self._folder = folder
        self._revision = 0
        """Counts the walks that may have lost a record. While the index is in use, it counts its own changes."""
        self._has_skipped_pins = False
        """Whether queued pins were left to a walk that has not ended yet."""
        self.walks = Walks(local, gc_roots, folder)
        self.checks = WalkChecks(self.walks, gc_roots, self._verify_restored)
        self._sources: RootSources | None = None
        """Those of `blocks`. They follow once the last walk's result has replaced all blocks."""
        self._since_ms = 0
        """Content removed before this time is no longer retained."""
        self._group = green.Group("live-set")
        self._new_pins = PinQueue(local, self._group, folder)
        self._marked_pins = 0
        self.table: LiveTable | None = None
        self.has_gaps = False
        """Whether it may lack blocks of a live pin, because a branch was unreadable."""
        self.gaps: list[CID] = []
        """The first of those branches in the last walk, unless they are malformed."""
        self._missing_branches: list[CID] = []
        self._index = LiveIndex(index_path or folder / "live.sqlite")
        self.baseline = self._index.baseline
        self._verify_stripes = verify_stripes
        self._is_indexed = False
        """Whether the index, if it is still open, has the whole live set."""
        self._changed: set[int] | None = None
        """The shards of the table that may differ from what was last reported. None if any may."""
        self.oldest_removal_ms = math.inf
        """When the first of the removed pins whose blocks are retained was removed."""
        self._has_uncounted_pins = False
        self._replicas = replicas
        self.low_replica_pins = self._next_low_replica_pins = LowReplicaPins(1)  # empty until the first walk
        self._saved: object = None
        self._candidate: tuple[Position, float] | None = None
        """The position to save next, and when it was read."""
        self._missed: tuple[Position, Position] | None = None
        """The restored position, and the one at the start."""
        self._walked_blocks = 0

    @property
    def is_indexed(self) -> bool:
        """Whether the live set is in the index."""
        return self._is_indexed and self._index.is_open

    @property
    def has_outgrown_table(self) -> bool:
        """Whether new pins have made a small set large, so that a walk should index it."""
        return self.table is not None and self._walked_blocks < MIN_INDEXED_BLOCKS <= self.table.size

    @property
    def has_missed_rows(self) -> bool:
        """Whether the restored set lacks the latest roots, which `add_new_pins` adds."""
        return self._missed is not None

    @property
    def blocks(self) -> LiveBlocks | None:
        """The live set for comparisons, or None if a walk must build it."""
        return self._index if self.is_indexed else self.table

    @property
    def is_outdated(self) -> bool:
        """Whether the catalog or the ledger was replaced since the walk, so that pins may have arrived unnoticed."""
        return self._sources != self._gc_roots.sources

    @property
    def version(self) -> object:
        """A value that changes when a walk changes the set, or it becomes outdated. Else records are only added."""
        return self._revision, self._index.revision, self._gc_roots.sources

    @property
    def retains_since_ms(self) -> int:
        """Content that was removed before this time is not in the set."""
        return int(min(self._since_ms, self.oldest_removal_ms))

    def look_up(self, blocks: Iterable[Multihash]) -> dict[Multihash, LiveBlock]:
        """Return the records of those blocks that have one. Any native thread may call this. Raises OSError."""
        wanted = set(blocks)
        return self._read(lambda live: live.look_up(wanted))

    def shards(self) -> set[int]:
        """Return the shards that may have records."""
        return self._read(lambda live: live.shards())

    def shard(self, shard: int) -> dict[Multihash, LiveBlock]:
        """Like `look_up`, for all blocks of a shard."""
        return self._read(lambda live: live.shard(shard))

    def _read[T](self, read: Callable[[LiveBlocks], T]) -> T:
        while (live_blocks := self.blocks) is not None:
            found = read(live_blocks)
            if live_blocks is self.blocks:  # a table that a walk has replaced is empty
                return found
        raise LiveIndexLost("the live set is being built")

    def coded_replicas(self, blocks: Iterable[Multihash]) -> dict[Multihash, int]:
        """Like `look_up`, for `CodedBlocks.replicas`."""
        return CodedBlocks.among(self.look_up(blocks).values()).replicas

    def restore(self) -> tuple[SavedAudit, SavedCheckpoint | None] | None:
        """Open the saved live set if it lacks at most the latest rows, and return what was saved with it.

        This does not yield, so that no pin arrives between the check and the first call of `queue_pins`.
        """
        self.walks.restore()
        saved, position = self._index.load(_SavedState), self._gc_roots.position
        if saved and saved.files != self._gc_roots.files():  # damage to the earlier ones may have hidden a root
            saved = None
        if saved is None or position is None or not (earlier := Position(*saved.position)).leads_to(position):
            self._index.remove()  # another history may reach its position later
            return None
        try:
            checkpoint = self._index.load_baseline(SavedCheckpoint)
        except LiveIndexLost:
            return None
        if (earlier.digest, earlier.partitions) != (position.digest, position.partitions):
            self._missed = earlier, position
        self._marked_pins = saved.pins
        self._is_indexed, self._since_ms, self.oldest_removal_ms = True, saved.since_ms, saved.oldest_removal_ms
        self._sources = self._gc_roots.sources
        self.low_replica_pins = self._next_low_replica_pins = LowReplicaPins(self._replicas())
        self._has_uncounted_pins = saved.has_low_replica_pins
        return saved.audit, checkpoint

    def count_low_replica_pins(self) -> None:
        """After `restore` or a resumed walk, read the catalog's pins if some have too few replicas."""
        if self._has_uncounted_pins:
            for page in self._gc_roots.pinned(PAGE):
                self.low_replica_pins.update(page)
            self._has_uncounted_pins = False

    def save_if_due(self, now: float, covers: Callable[[float], bool], state: SavedAudit, is_new: bool) -> bool:
        """Record up to which position the index has all roots. Returns False if this must be repeated after SAVE_S.

        `covers` says whether the pins that had arrived by a time were added, and `is_new` whether `state` has changed.
        """
        if is_new:
            self._saved = None
        if not self.is_indexed or self.is_outdated or self.has_gaps or (current := self._gc_roots.position) is None:
            self._candidate = None
            return True
        if self._saved == current:
            return True
        position, read_at = self._candidate = self._candidate or (current, now)
        if now < read_at + SAVE_S or not covers(read_at + SAVE_S):
            return False
        if not (files := self._local.run(self._gc_roots.files)) or self.is_outdated:
            return True
        with contextlib.suppress(LiveIndexLost):  # the next pass uses the table, or walks
            self._local.run(self._index.save, _SavedState(
                position[:], self._since_ms, self.oldest_removal_ms,
                self._has_uncounted_pins or self.low_replica_pins.count > 0, self._marked_pins, files, state,
            ))
        self._saved, self._candidate = position, None if position == current else (current, now)
        return position == current

    def queue_pins(self, pins: list[Pin]) -> bool:
        """Queue new records for `add_new_pins`. Returns False if a full walk should run instead.

        The blocks of removed pins are added too, as retained, because this node may never have seen those pins live.
        """
        for counter in {self.low_replica_pins, self._next_low_replica_pins}:
            counter.update(pins)
        self._new_pins.add(self._retained(pins))
        return not self._new_pins.has_lost_pins and self._new_pins.count <= max(MAX_NEW_PINS, self._marked_pins)

    def retain(self, removed: list[Pin]) -> None:
        """Queue tombstones for `add_new_pins`, however old they are. Their blocks then stay until the next walk."""
        self._note_removals(removed)
        self._new_pins.add(removed)

    def _take_new_pins(self) -> PinQueue:
        queue, self._new_pins = self._new_pins, PinQueue(self._local, self._group, self._folder)
        return queue

    def _retained(self, pins: list[Pin]) -> list[Pin]:
        self._note_removals(pins := [pin for pin in pins if not pin.removed or pin.removed_ms >= self._since_ms])
        return pins

    def _note_removals(self, pins: list[Pin]) -> None:
        self.oldest_removal_ms = min([self.oldest_removal_ms, *(pin.removed_ms for pin in pins if pin.removed)])

    def walk(
        self, since_ms: int, report: AuditReport, progress: Callable[[int], None], is_awaited: bool = False
    ) -> None:
        """Build a new live set from all pins, including those removed at or after `since_ms`.

        `progress` is called with the number of pins walked. A walk that `is_awaited` by a user neither rests nor
        resumes another. Call `update_index` next.
        """
        def count(pins: int) -> None:
            report.pins = self._marked_pins = pins
            progress(pins)

        self._saved = self._candidate = None
        self._since_ms, obsolete = since_ms, self._take_new_pins()
        self._next_low_replica_pins, self.oldest_removal_ms = LowReplicaPins(self._replicas()), math.inf
        self._has_skipped_pins |= obsolete.count > 0 or obsolete.has_lost_pins or self.has_missed_rows
        obsolete.close()
        table = self.walks.begin(since_ms, MAX_MEMORY_BYTES, may_resume=not is_awaited)
        self._since_ms = since_ms = self.walks.progress.since_ms
        with self._buffers.buffer() as view:
            is_paced = not is_awaited and self.blocks is not None  # repair waits for the first
            marker = Marker(self._local, self._fetcher, view, table.add, is_paced)
            self.walks.mark_live(table, marker, self._next_low_replica_pins.update, count)
            has_gaps, gaps = bool(marker.unreadable), marker.missing_branches.copy()
            for page in self._gc_roots.removed(since_ms, PAGE):
                self._note_removals(page)
                marker.mark(page)
        report.unreadable, self._missing_branches = marker.unreadable, marker.missing_branches
        changed, self._changed = self._changed, None
        if changed is not None and self.table is not None and table.size < MIN_INDEXED_BLOCKS:
            with contextlib.suppress(OSError):
                self._changed = changed | self._local.run(table.differing_shards, self.table)
        # A walk that changes nothing must not void removals: a script that repeats `gc` would prevent them all.
        stays_indexed = self.is_indexed and table.size >= MIN_INDEXED_BLOCKS
        self._revision += self._has_skipped_pins or not (stays_indexed or self._changed == set())
        self._has_skipped_pins = False
        replaced, self._has_uncounted_pins = self.table, self.walks.is_resumed
        self.table, self.low_replica_pins = table, self._next_low_replica_pins
        self.walks.complete()
        self.has_gaps, self.gaps, self._walked_blocks, self._missed = has_gaps, gaps, table.size, None
        if replaced is not None:
            self._local.run(replaced.close)

    def finds_missing_branch(self) -> bool:
        """Return whether another walk would get further than the last one."""
        return self._reads_any(self._missing_branches)

    def can_close_gap(self) -> bool:
        """Like `finds_missing_branch`, for live pins, and without waiting for other members."""
        with contextlib.suppress(errors.P2pfsError):
            return self._reads_any(it for it in self.gaps if self._local.run(self._local.store.has, it.multihash))
        return False

    def _reads_any(self, branches: Iterable[CID]) -> bool:
        for cid in branches:
            with contextlib.suppress(errors.P2pfsError):
                self._fetcher.branch(cid)
                return True
        return False

    def update_index(self, on_changed: Callable[[Iterable[int]], None], between_jobs: Callable[[], None]) -> None:
        """Copy the result of the walk to the index. `on_changed` gets the shards that may differ from before."""
        table = self.table
        assert table is not None
        try:
            if table.size >= MIN_INDEXED_BLOCKS:
                if not self.is_indexed:
                    self._is_indexed = False
                    on_changed(range(SHARDS))
                    self._local.run(self._index.create)
                if self.has_gaps or self.is_outdated or not self.walks.is_steady:  # it may lack what a start expects
                    self._local.run(self._index.save, None)
                step = max(1, SHARDS * JOB_BLOCKS // max(1, table.size))
                for first in range(0, SHARDS, step):
                    on_changed(self._local.run(_copy, table, self._index, range(SHARDS)[first : first + step]))
                    between_jobs()
                self._is_indexed, self._sources = True, self.walks.sources
                return
        except LiveIndexLost:
            pass  # it is logged, and the table serves instead
        self._is_indexed, self._sources = False, self.walks.sources
        on_changed(range(SHARDS) if self._changed is None else self._changed)
        self._changed = set()
        self._local.run(self._index.remove)

    def _verify_restored(self) -> None:
        self._local.run(self._index.verify)
        self._local.run(self._verify_stripes)

    def add_new_pins(self, on_update: Callable[[LiveSetUpdate], None]) -> bool:
        """Add the queued pins, and pass their new blocks to `on_update` in batches, since one pin may have millions.

        Returns False if a full walk is needed, because a pin is unreadable or the queue has lost some. Pins that arrive
        meanwhile are left for the next call, so it ends at any rate of arrival.
        """
        if self._new_pins.has_lost_pins:
            return False
        with contextlib.closing(self._take_new_pins()) as queue:
            try:
                is_empty = not queue.count and not self.has_missed_rows
                is_readable = is_empty or self.blocks is None or self._add(queue, on_update)
            except BaseException:
                self._new_pins.has_lost_pins = True
                raise
        self._new_pins.has_lost_pins |= queue.has_lost_pins
        return is_readable and not self._new_pins.has_lost_pins

    def _add(self, queue: PinQueue, on_update: Callable[[LiveSetUpdate], None]) -> bool:
        additions = self._local.run(LiveTable, self._folder / "inventory-recent", MAX_MEMORY_BYTES)
        try:
            with self._buffers.buffer() as view:
                marker = Marker(self._local, self._fetcher, view, additions.add)
                missed = self._gc_roots.between(*self._missed, PAGE) if self._missed else ()
                for page in itertools.chain(map(self._note_missed, missed), queue.pages()):
                    marker.mark(page)
                    self._marked_pins += sum(not it.removed for it in page)
            changed, self._changed = self._changed, None  # a failure may leave additions unreported
            for partitions in additions.batches(BATCH_BLOCKS):
                index = self._index if self.is_indexed else None
                on_update(self._local.run(_merge, self.table, index, additions, partitions))
            self._changed, self._missed = changed, None
        finally:
            self._local.run(additions.close)
        self.has_gaps |= bool(marker.unreadable)
        return not marker.unreadable

    def _note_missed(self, pins: list[Pin]) -> list[Pin]:
        self.low_replica_pins.update(pins)
        return self._retained(pins)

    def close(self) -> None:
        """Release the live set's memory and temporary files."""
        self._group.close()
        self._new_pins.close()
        table, self.table = self.table, None
        if table is not None and not self.walks.is_saved:
            self._local.run(table.close)
        self._local.run(self._index.close)


def _copy(table: LiveTable, index: LiveIndex, shards: range) -> list[int]:
    """Copy shards to the index, and return those that changed it. Runs in a native thread."""
    return [shard for shard in shards if index.replace(shard, table.records(shard))]


def _merge(
    table: LiveTable | None, index: LiveIndex | None, additions: LiveTable, partitions: Iterable[int]
) -> LiveSetUpdate:
    """Merge these partitions of `additions` into the table and the index, of which one exists. Runs in a thread."""
    target = index or table
    assert target is not None
    new: dict[Multihash, LiveBlock] = {}
    raised: set[int] = set()
    replaced_bytes = 0
    added = [live for partition in partitions for live in additions.demands(partition)]
    known = target.look_up(live_blocks := by_block(added))
    for live in live_blocks.values():
        before = known.get(live.block)
        if before is None or not before.is_live:
            new[live.block] = live if before is None else live.merged(before)
        elif before.merged(live._replace(size=0)) != before:
            raised.add(shard_of(live.block))
        replaced_bytes += live.size * bool(live.parity and before and before.with_fallback().replicas)
    # Even records that raise nothing now: the known replicas may be a fallback, which ends when a stripe arrives.
    if table is not None:
        table.add(added)
    if index is not None:
        index.add(added, new, raised)
    return LiveSetUpdate(new, raised, replaced_bytes)
