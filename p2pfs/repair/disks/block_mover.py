"""Carries out the moves between a node's disks that `DiskManager` has planned."""

import time

from p2pfs import green
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.index.live_block import Proposal
from p2pfs.disks.local_store import LocalStore
from p2pfs.disks.set.disk_set import DiskSet
from p2pfs.disks.set.mounted_disk import Disk
from p2pfs.disks.set.rebalance import Move, Rebalancer
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.protocol.wire import MAX_BLOCK, MAX_SMALL
from p2pfs.repair.audit.audit import Audit
from p2pfs.repair.removal_rule import Hold

CONCURRENT_MOVES = 16
"""Concurrent moves share syncs."""
MOVING_BLOCKS = 256
"""For all their batches together. With more, a hard disk would finish none within `disk_timeout`."""
MOVES_PER_ROUND = 1024
"""The old copies are removed after this many moves, or fewer if space is short."""


class BlockMover:
    """It makes the new copies, and proposes the old ones to the remover."""

    def __init__(
        self, local: LocalStore, disks: DiskSet, audit: Audit, stripes: StripeStore, group: green.Group
    ) -> None:
        self._disks, self._audit, self._stripes, self._group = disks, audit, stripes, group
        self._local = local
        self._draining_since: dict[Disk, float] = {}
        self.moved_bytes = 0

    def allowed(self, moves: list[Move], ready: set[Disk], waiting: set[int]) -> list[Move]:
        """Leave out the moves from draining disks that are not `ready`, and add their shards to `waiting`."""
        early = self._draining() - ready if self._stripes.loader.has_seen_parity else set()
        waiting.update(shard_of(it.block) for it in moves if not early.isdisjoint(it.holders))
        return [it for it in moves if early.isdisjoint(it.holders)]

    def move(self, rebalancer: Rebalancer, moves: list[Move], waiting: set[int]) -> None:
        """Make the moves. Add the shards whose old copies wait for the horizon to `waiting`."""
        while moves:
            # Each move sees the free space without the others, and together they would overfill a small disk.
            fills = [it.fill for it in self._disks.disks if it.is_writable and not it.fill.is_full]
            count = min(MOVES_PER_ROUND, 1 + min((it.free for it in fills), default=0) // (8 * MAX_BLOCK))
            moves[-count:] = self._run_moves(rebalancer, moves[-count:], waiting)

    def _draining(self) -> set[Disk]:
        return {it for it in self._disks.readable() if not it.is_writable and not it.fault}

    def ready_to_drain(self) -> set[Disk]:
        """Return the disks whose earlier pins the audit has seen. A block of an unknown stripe may join another."""
        self._draining_since = {it: self._draining_since.get(it, time.monotonic()) for it in self._draining()}
        return {it for it, at in self._draining_since.items() if self._audit.backlog.schedule.covers_pins_up_to(at)}

    def _workers(self) -> int:
        """Half of them wait for a sync. For small blocks, more would only take the CPU from the other repairs."""
        usage = self._local.store.usage()
        return max(CONCURRENT_MOVES, 2 * self._audit.pace.workers * (usage.bytes > usage.blocks * MAX_SMALL))

    def _run_moves(self, rebalancer: Rebalancer, moves: list[Move], waiting: set[int]) -> list[Move]:
        """Copy the blocks, and have their surplus copies removed. Returns the moves to try instead of some of them."""
        def copy() -> None:
            while pending:
                moved = self._local.run(rebalancer.move, pending, MOVING_BLOCKS // workers, horizon.cutoff_ns)
                surplus.extend(moved.surplus)
                waiting.update(moved.waiting)
                self.moved_bytes += moved.written_bytes
                self._audit.pace.throttle(moved.written_bytes)

        pending, surplus = list(moves), list[Proposal]()
        workers, horizon = min(self._workers(), len(moves)), self._audit.horizon
        green.wait([self._group.spawn("move", copy) for _ in range(workers)])
        version = self._audit.live_set.version
        holds = self._audit.remover.remove(surplus).holds
        has_walked = version != self._audit.live_set.version  # then try again before the next walk, not after a pause
        waiting.update(shard_of(it.block) for it, hold in holds.items() if hold is Hold.WRITES or has_walked)
        # When a member joins, fewer copies belong here at once, but it may never get all of its own. So keep one more.
        lacking = {it.block for it, hold in holds.items() if hold is Hold.UNCONFIRMED}
        draining = {it.id for it in self._disks.readable() if not it.is_writable}  # nor does a drain wait for writes
        lacking.update(it.block for it, hold in holds.items() if hold is Hold.WRITES and it.disk in draining)
        return [
            it._replace(copies=it.copies + 1) for it in moves
            if it.block in lacking and it.copies + all(disk.is_writable for disk in it.holders) < len(it.holders)
        ]
