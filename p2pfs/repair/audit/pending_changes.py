"""What has changed since the audits and the rebalancer last looked. Any part of the node adds to it, and none waits."""

import math
import time
from collections.abc import Collection

from p2pfs import green
from p2pfs.disks.index.dirty_blocks import DirtyBlocks
from p2pfs.repair.audit.audit_schedule import DEBOUNCE_S, URGENT_S, AuditSchedule, AuditWork

URGENT_SHARDS = 16
"""A loss in at least this many shards is compared without the usual pause."""


class Backlog:
    """The schedule of the audit's passes, and sets of shards and blocks. Each is emptied by its worker."""

    def __init__(self) -> None:
        self.schedule = AuditSchedule(time.monotonic())
        self.changes = green.Signal()
        """Notify this after a change of the schedule."""
        self.urgent_at = math.inf
        """When a long pass must pause for a comparison, because replicas may have been lost."""
        self.stale: set[int] = set()
        """For the next comparison."""
        self.suspect: set[int] = set()
        """For the next comparison, if their local blocks are not the expected ones."""
        self.unexpected: set[int] = set()
        """Shards from which the audit of stripes has removed blocks, so that `suspect` cannot trust their checksums."""
        self.stripes: set[int] = set()
        """For the audit of stripes, which then believes no baseline."""
        self.open_replicas: set[int] = set()
        self.open_stripes: set[int] = set()
        """Shards of which the two audits are to check what the baseline does not cover."""
        self.stripe_blocks = DirtyBlocks()
        """For the audit of stripes, which checks the stripes that have one of these blocks."""
        self.is_listing = False
        """Whether the running pass lists the disks, as `audit` by hand does."""
        self.checks_files = False
        """For the audit of stripes: `audit` by hand has caused its work, so it believes no index either."""
        self.repinned = DirtyBlocks()
        """For the rebalancer: the live set has changed, so blocks that had no pin may need copies now."""

    def add(self, work: AuditWork, delay_s: float = 0.0) -> None:
        """Schedule a pass."""
        self.schedule.schedule(work, time.monotonic() + delay_s)
        self.changes.notify()

    def walk_again(self) -> None:
        """Walk as soon as possible, because the live set may lack pins. Until then, the counts are not current."""
        self.schedule.pins_added(time.monotonic(), are_tracked=False)
        self.changes.notify()

    def removals_matter(self) -> None:
        """See `AuditSchedule.removals_matter`."""
        self.schedule.removals_matter()
        self.changes.notify()

    def hurry(self) -> None:
        """Compare soon, even during a long pass."""
        self.schedule.hurry(time.monotonic())
        self.urgent_at = min(self.urgent_at, time.monotonic() + URGENT_S)
        self.changes.notify()

    def compare_again(self, shards: Collection[int], open: Collection[int] = ()) -> None:
        """Count these shards again, and the open blocks of others. Until then, the counts are not current."""
        self.stale.update(shards)
        self.open_replicas.update(open)
        self._lost(len(shards) + len(open), DEBOUNCE_S)

    def blocks_lost(self, shards: Collection[int], delay_s: float = DEBOUNCE_S) -> None:
        """Note that local blocks of these shards have vanished, or are corrupt."""
        self.suspect.update(shards)
        self.stripe_blocks.shards.update(shards)
        self._lost(len(shards), delay_s)

    def _lost(self, shards: int, delay_s: float) -> None:
        self.schedule.replicas_lost(time.monotonic() + delay_s)
        if shards >= URGENT_SHARDS:
            self.hurry()
        self.changes.notify()
