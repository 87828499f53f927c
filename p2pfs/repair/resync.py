"""Fetches the blocks that this node should hold but does not: for repair, rebalancing, and corrupt replicas."""

import contextlib
import itertools
import logging
import time
from collections.abc import Callable

from p2pfs import errors, green, metrics
from p2pfs.content.fetch_block import Fetcher
from p2pfs.content.replicate import Replicator
from p2pfs.disks.blocks.io_jobs import IngestedLeaf
from p2pfs.disks.buffers import SMALL, BufferPool
from p2pfs.disks.fill_level import Fill
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.local_store import SMALL_BATCH, LocalStore
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.repair.repair_pace import WORKERS, ExtraWorkers, RepairPace
from p2pfs.repair.resync_queue import MAX_TRACKED_BLOCKS, ResyncQueue
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

HEAL_BATCH_SIZE = 64
BATCH_BYTES = 256 * 1024
"""Small blocks are fetched together, up to this size."""
BATCH_TIMEOUT_S = 10.0
REFILL_BLOCKS = 1000
"""After this many fetches, an empty queue is worth a comparison without the usual pause."""
RETRY_S = 2.0
RETRY_MAX_S = 300.0
"""Limit of the exponential backoff, starting at RETRY_S, for a block that could not be fetched or stored."""


class Resync(Worker):
    """Drains the resync queue at the pace's rate, plus at most a burst, and a block or batch for each worker."""

    def __init__(
        self, local: LocalStore, fetcher: Fetcher, replicator: Replicator, buffers: BufferPool, pace: RepairPace,
        target_replicas: Callable[[LiveBlock], int], is_staying: Callable[[str], bool] = lambda id: True,
        on_healed: Callable[[Multihash, bool], None] = lambda block, is_replaced: None,
        on_run_dry: Callable[[], None] = lambda: None, on_reserve: Callable[[], set[str] | None] = lambda: None,
        arrange: Callable[[ResyncQueue], None] = lambda queue: None,
    ) -> None:
        """`target_replicas` returns a block's target replica count, given the current members.

        `is_staying` returns whether a member id is not draining. Replicas on draining members do not count.
        `on_healed` learns whether a corrupt replica could be replaced, and must not block.
        `on_run_dry` is called when `take_refill` would return True. `on_reserve` returns the members that keep their
        remaining space for clients, or None if repair may use all space. `arrange` may reorder the queue.
        """
        super().__init__("repair")
        self.queue = ResyncQueue()
        self.fetched_blocks = 0
        self.fetched_bytes = 0
        self._local = local
        self._fetcher = fetcher
        self._replicator = replicator
        self._buffers = buffers
        self._pace = pace
        self._target_replicas = target_replicas
        self._is_staying = is_staying
        self._on_healed, self._on_run_dry = on_healed, on_run_dry
        self._on_reserve, self._arrange = on_reserve, arrange
        self._fetched_at_refill = 0
        self._extra = ExtraWorkers(self._group, self._fetch_next, lambda: pace.workers)
        self._retries: dict[Multihash, tuple[float, float]] = {}
        """For each failed block, the earliest time to retry and the current backoff."""
        self._batches = green.Semaphore(WORKERS)
        """More batches at once would take all write jobs from the clients."""
        self._queued = green.Signal()
        self._healing: dict[Multihash, None] = {}
        for number in range(WORKERS):
            self._add_loop(f"worker-{number}", self._step, wakes_on=[self._queued])

    def wake(self) -> None:
        """Notify the workers that the queue has new blocks."""
        self._queued.notify()

    def reset_backoff(self) -> None:
        """Reset all backoffs, because members joined, space was freed, or an audit was requested."""
        self._retries.clear()

    def heal(self, block: Multihash) -> None:
        """Replace a corrupt replica that was quarantined, whether or not a pin references the block."""
        if len(self._healing) < HEAL_BATCH_SIZE:
            self._healing[block] = None
            self._queued.notify()
        else:
            self._on_healed(block, False)

    @property
    def is_idle(self) -> bool:
        """Whether nothing is left that can be fetched now."""
        return self.queue.is_idle and not self._healing

    def take_refill(self) -> bool:
        """Return whether the caller has to compare shards now, so that a large repair goes on."""
        if is_due := self._needs_refill():
            self._fetched_at_refill = self.fetched_blocks
        return is_due

    def _needs_refill(self) -> bool:
        return self.queue.has_run_dry and self.fetched_blocks >= self._fetched_at_refill + REFILL_BLOCKS

    def _step(self) -> green.Pause:
        if self._healing:
            block = next(iter(self._healing))
            del self._healing[block]
            self._heal(block)
            return 0.0
        return 0.0 if self._fetch_next() else green.Idle()

    def _fetch_next(self) -> bool:
        self._arrange(self.queue)
        if not (batch := self._take()):
            return False
        self._fetch_all(batch)
        if self._needs_refill():
            self._on_run_dry()
        return True

    def _fetch_all(self, pending: list[LiveBlock]) -> None:
        try:
            self._buffers.grow(self._pace.workers - WORKERS)
            self._extra.add()
            if len(pending) > 1:
                with self._batches:
                    stored = self._fetch_together([it for it in pending if it.block not in self._retries])
                for live in stored:
                    self.queue.done(live)
                pending = [it for it in pending if it not in stored]
            while pending:
                self._fetch(pending[0])
                del pending[0]
        finally:
            for live in pending:
                self.queue.set_aside(live, "failed")

    def _take(self) -> list[LiveBlock]:
        """Take some small blocks from the queue, or a large one."""
        batch, left = list[LiveBlock](), BATCH_BYTES
        while len(batch) < SMALL_BATCH and (live := self.queue.take(min(SMALL, left))):
            batch.append(live)
            left -= live.size
        return batch or ([live] if (live := self.queue.take()) else [])

    def _fetch_together(self, batch: list[LiveBlock]) -> set[LiveBlock]:
        """Return the blocks that are here after one request to each owner. `_fetch` deals with every difficulty."""
        local, stored = self._local, set[LiveBlock]()
        with contextlib.suppress(errors.P2pfsError):
            stored.update(itertools.compress(batch, local.have([it.block for it in batch], renew=True)))
            wanted = {CID(RAW, it.block): it for it in batch if it not in stored}
            if wanted and self._free_bytes() >= BATCH_BYTES:
                self._pace.throttle()
                # A single replica is on the member whose place this node has taken.
                found = self._fetcher.small_blocks({it: max(2, wanted[it].replicas) for it in wanted}, BATCH_TIMEOUT_S)
                self._pace.count(sum(map(len, found.values())))
                outcomes = local.put_many([(it.multihash, memoryview(found[it])) for it in found], is_verified=True)
                for (cid, data), outcome in zip(found.items(), outcomes, strict=True):
                    if not isinstance(outcome, errors.P2pfsError):
                        stored.add(wanted[cid])
                        self._record_fetch(len(data))
        return stored

    def _fetch(self, live: LiveBlock) -> None:
        cid = CID(DAG_PB if live.is_branch else RAW, live.block)
        if self._local.have([live.block], renew=True)[0]:
            self.queue.done(live)
            return
        if time.monotonic() < self._retries.get(live.block, (0.0, 0.0))[0]:
            self.queue.set_aside(live, "failed")
            return
        try:
            if self._is_displaced(live, cid):
                self.queue.set_aside(live, "displaced")
                return
            self._pace.throttle()
            with self._buffers.buffer() as view:
                length = self._fetcher.remote_block(cid, view)
                self._pace.count(length)
                with view[:length] as data:
                    self._store(live, cid, data)
        except errors.P2pfsError as error:
            log.info("not repaired yet: %s", error)
            if isinstance(error, errors.Corrupt):  # the bytes were transferred, so they count against the rate
                self._pace.count(live.size)
            self.queue.set_aside(live, "failed")
            self._back_off(live.block)
        else:
            self._retries.pop(live.block, None)

    def _back_off(self, block: Multihash) -> None:
        if len(self._retries) >= MAX_TRACKED_BLOCKS:
            self._retries.clear()
        backoff_s = min(RETRY_MAX_S, max(RETRY_S, 2 * self._retries.get(block, (0.0, 0.0))[1]))
        self._retries[block] = (time.monotonic() + backoff_s, backoff_s)

    def _free_bytes(self, may_use_reserve: bool = False) -> int:
        free = self._local.run(self._local.store.free_bytes)
        keeps_reserve = not may_use_reserve and self._on_reserve() is not None
        return 0 if keeps_reserve and Fill(self._local.usage().bytes, free).is_on_reserve else free

    def _is_displaced(self, live: LiveBlock, cid: CID) -> bool:
        """Return whether this disk is full and other nodes hold enough replicas, so that no fetch is needed."""
        if self._free_bytes(live.is_branch) >= live.size:
            return False
        (holders,), _ = self._fetcher.holders([cid])
        return sum(map(self._is_staying, holders)) >= self._target_replicas(live)

    def _store(self, live: LiveBlock, cid: CID, data: memoryview) -> None:
        """Store a fetched block. Raises NoSpace if it fits neither here nor on enough other nodes."""
        try:
            if not live.is_branch and self._on_reserve() is not None and not self._free_bytes():
                raise errors.NoSpace("this node keeps its last space for clients while a member is dead")
            self._local.put(cid.multihash, data, is_verified=True)
        except errors.NoSpace as error:
            if not self._displace(live, cid, data, error):
                raise
            self.queue.set_aside(live, "displaced")
            return
        self.queue.done(live)
        self._record_fetch(len(data))

    def _record_fetch(self, length: int) -> None:
        self.fetched_blocks += 1
        self.fetched_bytes += length
        metrics.BLOCKS_REPAIRED.inc()
        metrics.BYTES_REPAIRED.inc(length)

    def _displace(self, live: LiveBlock, cid: CID, data: memoryview, error: errors.NoSpace) -> bool:
        """Replicate a block that does not fit here to the next-ranked nodes. Returns whether it has enough replicas."""
        target_replicas = self._target_replicas(live)
        leaf = IngestedLeaf(cid.multihash, False, None, error)
        if spared := self._on_reserve():
            spared -= self._fetcher.holders([cid])[0][0]
        replicas = self._replicator.put(cid, data, target_replicas, 1, lambda *_: None, leaf, spared=spared or ())
        return len(replicas.holders) >= target_replicas

    def _heal(self, block: Multihash) -> None:
        cid = CID(RAW, block)
        try:
            with self._buffers.buffer() as view:
                length = self._fetcher.remote_block(cid, view)
                with view[:length] as data:
                    is_new = self._local.put(block, data, is_verified=True) is not None
                if not is_new:  # a reader was faster, or the corrupt file could not be moved: verify it
                    self._local.run(self._local.store.read, block, view)
            self._record_fetch(length)
            log.info("the local replica of %s is repaired", cid)
            self._on_healed(block, True)
        except errors.P2pfsError as error:
            log.warning("there is no good replica of %s here: %s", cid, error)
            self._on_healed(block, False)
