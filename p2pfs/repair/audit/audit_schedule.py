"""Schedules audit passes. It only makes decisions, using the caller's clocks.

Changes come in bursts and passes are expensive. So changes are debounced, each pass is followed by a proportional
pause, and a change during a pass schedules another one.
"""

import enum
import math
from collections.abc import Iterable, Set
from typing import NamedTuple

from p2pfs.base.rate_limit import MAX_PAUSE_S, pause_after
from p2pfs.formats.placement import SHARDS

DEBOUNCE_S = 0.5
"""The debounce delay after a change."""
UNPIN_DELAY_S = 10.0
"""Delay before the walk that follows a pin removal, so that its blocks stop being reported as missing."""
UNPIN_PAUSE_FACTOR = 10
"""S3 clients overwrite constantly, so that walk also waits this multiple of the previous walk's duration."""
MAX_WALK_PAUSE_S = 24 * 3600.0
SHORT_WALK_S = 5.0
"""After a longer walk, the next one for garbage waits UNPIN_PAUSE_FACTOR times its duration too."""
URGENT_S = 3.0
"""The longest pause before the comparison that follows the loss of a member or disk."""
PAUSE_FACTOR = 3
"""After any work, the same kind of work pauses for this multiple of its duration."""
MAX_RECENT_PAUSE_S = 3.0
"""New pins have to be checked in any case. With longer pauses, each pass would find more than the last."""
RECHECK_S = 2.0
"""The minimum interval between checks while blocks are missing or waiting to be dropped."""
RETRY_S = 10.0
"""Delay before a failed pass is retried."""
BASELINE_S = 30.0
"""How long after a change the results are saved. A start checks again what was added since."""
PROPAGATION_S = 5.0
"""Time for a membership change to reach all nodes, and for blocks placed before it to arrive."""

SAMPLE_S = 15.0
STUCK_SAMPLES = 2
BLOCKS_PER_SAMPLE = 25_000
"""For each this many live blocks, it takes one more sample: the counts lag by a pass over the store."""
MAX_LAG_SAMPLES = 40
"""A needless walk does less harm than a longer wait: peers look for a hidden loss only once this node is stuck."""
NOISE_PER_LAG = 25
"""For each of those samples, this many blocks may come and go with new writes, which is no progress."""
FIRST_TROUBLE_PAUSE_S, MAX_TROUBLE_PAUSE_S = 60.0, 3600.0


class AuditWork(enum.Enum):
    """The kinds of audit pass, most thorough first. Each includes the ones after it."""

    WALK = enum.auto()
    """Rebuild the live set from the pins and compare all of it with the disk."""
    COMPARE = enum.auto()
    """Compare the existing live set with the disk, in all shards where anything has changed."""
    RECHECK = enum.auto()
    """Recheck the shards that had discrepancies."""
    RECENT = enum.auto()
    """Check the blocks of recently added pins."""


class WalkHistory(NamedTuple):
    """The part of the schedule that survives a restart. Times are Unix times."""

    walk_s: float
    walked_at: float
    removed_at: float
    """The first removal that no walk has seen, or infinity."""
    has_replaced_replicas: bool


class AuditSchedule:
    """Tracks when each kind of pass is due, and which changes the completed passes cover."""

    def __init__(self, now: float) -> None:
        self._due = {
            AuditWork.WALK: now + DEBOUNCE_S, AuditWork.COMPARE: math.inf, AuditWork.RECHECK: math.inf,
            AuditWork.RECENT: math.inf,
        }
        self._full_pause_end = now
        self._pause_ends = dict.fromkeys(AuditWork, now)
        self._changes = 0
        self._covered = -1
        """The value of `_changes` at the start of the last pass that covered everything."""
        self._members_changed_at = self._compared_at = self._pins_checked_at = -math.inf
        self._started_at = self._walked_at = now
        self._walk_s = 0.0
        """Duration of the last walk."""
        self.verify_s = 0.0
        """How long removals wait for the verification after a walk. Without a longer pause, they would never come."""
        self._removed_at = math.inf
        """When the first pin was removed since the last walk began."""
        self._walked_removal_at = math.inf
        """What that was when the open walk began."""
        self.period_s = 0.0
        """How long the walk after a removal waits, and how far apart those for garbage are. 0 in a small store."""
        self._lost_since = math.inf
        self._lost: Set[bytes] = set()
        self._confirmed: Set[bytes] = set()
        """The lost blocks that no removal can explain."""
        self._has_replaced_replicas = False
        """Whether parity has replaced replicas since the last walk began."""
        self._is_walk_open = False
        """Whether a walk has begun and not completed."""
        self._changes_at_start = 0
        self._was_compared = self._is_hurried = False
        self._needs_walk = False
        """Some new pins were not recorded individually, so only a walk covers them."""
        self._has_missed_pins = False

    # --- triggers --------------------------------------------------------------------------------------

    def members_changed(self, now: float, is_gc_blocked: bool) -> None:
        """Record a change of shard ownership or reachability. `is_gc_blocked` means that garbage collection is blocked.
        """
        self._members_changed_at = now
        self._changes += 1
        self.schedule(AuditWork.COMPARE, now + DEBOUNCE_S)
        if is_gc_blocked:  # The changed member may be what blocked it.
            self.walk_when_affordable(now + DEBOUNCE_S)

    def replicas_lost(self, at: float) -> None:
        """Record that replicas may be gone. The counts are not current until the comparison that is due at `at`."""
        self._changes += 1
        self.schedule(AuditWork.COMPARE, at)

    def hurry(self, now: float) -> None:
        """Shorten the pause before the next comparison, because replicas may have been lost."""
        self._is_hurried = True
        self._full_pause_end = min(self._full_pause_end, now + URGENT_S)
        self._pause_ends[AuditWork.COMPARE] = min(self._pause_ends[AuditWork.COMPARE], now + URGENT_S)

    def walk_when_affordable(self, at: float) -> None:
        """Schedule a walk for `at`, or as much later as it takes to keep long walks to a small share of the time."""
        pause_s = self._walk_pause_s if self._is_walk_long else 0.0
        self.schedule(AuditWork.WALK, max(at, self._walked_at + pause_s))

    def walk_in_turn(self, now: float) -> None:
        """Schedule a walk that nothing but garbage waits for."""
        self.walk_when_affordable(max(now, self._walked_at + self.period_s))

    @property
    def _walk_pause_s(self) -> float:
        return pause_after(self._walk_s + self.verify_s, UNPIN_PAUSE_FACTOR, MAX_WALK_PAUSE_S)

    @property
    def _is_walk_long(self) -> bool:
        return self._walk_s + self.verify_s > SHORT_WALK_S

    def history(self, offset_s: float) -> WalkHistory:
        """Return what `resume` needs. Adding `offset_s` turns a time into a Unix time."""
        return WalkHistory(
            self._walk_s, self._walked_at + offset_s, self._unwalked_since + offset_s, self._has_replaced_replicas
        )

    def resume(self, now: float, history: WalkHistory, offset_s: float) -> None:
        """Replace the first walk with a comparison, because the live set was restored."""
        self._due[AuditWork.WALK], self._walk_s = math.inf, history.walk_s
        self._walked_at = min(now, history.walked_at - offset_s)
        self._has_replaced_replicas = history.has_replaced_replicas
        if history.removed_at < math.inf:
            self.pins_removed(min(now, history.removed_at - offset_s))
        self.schedule(AuditWork.COMPARE, now + DEBOUNCE_S)

    def pins_added(self, now: float, are_tracked: bool) -> None:
        """Record new pins. `are_tracked` is False if there were too many to check individually."""
        self._changes += 1
        if are_tracked:
            self.schedule(AuditWork.RECENT, now + DEBOUNCE_S)
        else:
            self._needs_walk = True
            self.schedule(AuditWork.WALK, now)

    def pins_removed(self, now: float) -> None:
        """Schedule a walk after pins were removed. In a large store, it waits until it can free their blocks."""
        self._removed_at = min(self._removed_at, now)
        self._walk_for_removals(0.0 if self._has_replaced_replicas else self.period_s)

    def removals_matter(self) -> None:
        """Do not wait for `period_s`, because removed content may be what holds something up."""
        self._walk_for_removals(0.0)

    def _walk_for_removals(self, wait_s: float) -> None:
        due = self._removed_at + wait_s + UNPIN_DELAY_S
        self.schedule(AuditWork.WALK, max(due, self._walked_at + self._walk_pause_s))

    def note_losses(self, now: float, lost: Set[bytes]) -> None:
        """Record the blocks that count as lost. If new ones may be removed content, walk; for the first, at once."""
        self._confirmed = lost & (self._confirmed if self.may_be_removed(()) else self._lost)
        if not lost or len(lost) > len(self._lost):
            self._lost_since = now if lost else math.inf
        self._lost = lost
        if lost and self.period_s and self._removed_at < self._lost_since:
            if self._confirmed:
                self.walk_when_affordable(now)
            else:
                self.schedule(AuditWork.WALK, now)

    def may_be_removed(self, blocks: Iterable[bytes]) -> bool:
        """Return whether all of these lost blocks may have been removed before they were missed."""
        return bool(self.period_s) and self._unwalked_since < self._lost_since and self._confirmed.isdisjoint(blocks)

    @property
    def _unwalked_since(self) -> float:
        return min(self._removed_at, self._walked_removal_at)

    def hurry_removals(self, now: float, within_s: float) -> bool:
        """Drop the delay of the walk after a removal, if it may end `within_s`. Returns whether it may."""
        is_quick = self._walk_s < within_s
        if is_quick and self._removed_at < math.inf:
            self.schedule(AuditWork.WALK, now)
        return is_quick

    def replicas_replaced(self) -> None:
        """Record that a conversion has made replicas unnecessary."""
        self._has_replaced_replicas = True
        self.removals_matter()

    def space_is_short(self, now: float) -> None:
        """Walk at once if that frees the space of replicas. Other removals free none before `gc_grace`."""
        if self._has_replaced_replicas:
            self.schedule(AuditWork.WALK, now)

    def replicas_are_short(self, now: float, grace_s: float) -> None:
        """Walk at once if other nodes may have collected the blocks, because a removal has not been walked yet."""
        if now >= self._removed_at + grace_s:
            self.schedule(AuditWork.WALK, now)
            self._pause_ends[AuditWork.WALK] = self._full_pause_end = now

    def schedule(self, work: AuditWork, at: float) -> None:
        """Schedule `work` for `at`, unless it is due earlier."""
        self._due[work] = min(self._due[work], at)

    # --- running passes --------------------------------------------------------------------------------

    def next(self, now: float) -> AuditWork | None:
        """Return the pass to run now, or None if none is due."""
        return next((work for work in AuditWork if self._ready_at(work) <= now), None)

    def wait_s(self, now: float) -> float:
        """Return the time until the next pass is due, barring further changes."""
        return max(0.0, min(map(self._ready_at, AuditWork)) - now)

    def _ready_at(self, work: AuditWork) -> float:
        """Return when `work` can start. Small checks do not wait for the pause after a full pass."""
        at = max(self._due[work], self._pause_ends[work])
        return at if work in (AuditWork.RECHECK, AuditWork.RECENT) else max(at, self._full_pause_end)

    def begin(self, work: AuditWork, now: float) -> None:
        """Record the start of a pass, whether it was due or not. Later changes schedule another one."""
        self._started_at, self._changes_at_start = now, self._changes
        self._was_compared = math.isinf(self._due[AuditWork.COMPARE])
        if work is AuditWork.WALK:
            self._due[AuditWork.WALK] = self._due[AuditWork.RECENT] = math.inf
            self._walked_removal_at = self._unwalked_since
            self._needs_walk, self._removed_at, self._is_walk_open = False, math.inf, True
            self._has_replaced_replicas = self._has_missed_pins = False
        if work in (AuditWork.WALK, AuditWork.COMPARE):
            self._due[AuditWork.COMPARE], self._is_hurried = math.inf, False
        if work is not AuditWork.RECENT:
            self._due[AuditWork.RECHECK] = math.inf
        else:
            self._due[AuditWork.RECENT] = math.inf

    def fail(self, work: AuditWork) -> None:
        """Record a failed pass and schedule a full comparison, since its progress is unknown.

        Pins that it was checking are no longer recorded, so only a walk finds them.
        """
        is_walk = work in (AuditWork.WALK, AuditWork.RECENT)
        self._needs_walk |= is_walk
        self.schedule(AuditWork.WALK if is_walk else AuditWork.COMPARE, self._started_at + RETRY_S)

    def pins_missed(self) -> None:
        """Record that the running walk may have missed some pins. Nothing is current until another has seen them."""
        self._has_missed_pins = True
        self._changes += 1
        self.fail(AuditWork.WALK)

    def end(self, work: AuditWork, now: float, has_discrepancies: bool, interval_s: float) -> None:
        """Record a completed pass. `interval_s` is the longest time between walks."""
        elapsed_s = now - self._started_at
        most_s = MAX_RECENT_PAUSE_S if work is AuditWork.RECENT else MAX_PAUSE_S
        self._pause_ends[work] = now + pause_after(elapsed_s, PAUSE_FACTOR, most_s)
        if work is AuditWork.RECENT and not self._needs_walk:
            self._pins_checked_at = self._started_at
            self._covered = self._changes_at_start if self._was_compared else self._covered
        if work in (AuditWork.WALK, AuditWork.COMPARE):
            self._full_pause_end = now + pause_after(elapsed_s, 1)
            if self._is_hurried:  # during this pass
                self.hurry(now)
            # A comparison does not cover earlier pins that still await their first check.
            is_whole_walk = work is AuditWork.WALK and not self._has_missed_pins
            covers_all = is_whole_walk or (math.isinf(self._due[AuditWork.RECENT]) and not self._needs_walk)
            self._covered = self._changes_at_start if covers_all else self._covered
            self._compared_at = self._started_at
            self._pins_checked_at = self._started_at if covers_all else self._pins_checked_at
        if work is AuditWork.WALK:
            self._walked_at, self._walk_s, self._is_walk_open = now, elapsed_s, False
            self._walked_removal_at = math.inf
            if self._is_walk_long and not self._needs_walk:  # pins were removed during it, say
                self._due[AuditWork.WALK] = max(self._due[AuditWork.WALK], now + self._walk_pause_s)
            self.schedule(AuditWork.WALK, now + interval_s)
        if has_discrepancies:
            self.schedule(AuditWork.RECHECK, now + RECHECK_S)

    # --- progress --------------------------------------------------------------------------------------

    def covers_pins_up_to(self, at: float) -> bool:
        """Return whether completed passes have seen the pins that had arrived by this time."""
        return self.is_current or self._pins_checked_at >= at

    @property
    def covers_removals(self) -> bool:
        """Whether a completed walk has seen every removal."""
        return math.isinf(self._removed_at) and not self._is_walk_open

    @property
    def may_free_replicas(self) -> bool:
        """Whether a walk will soon end that may find replicas to be surplus."""
        return not self.covers_removals and (not self.period_s or self._has_replaced_replicas or self._is_walk_open)

    @property
    def is_current(self) -> bool:
        """Whether completed passes cover every change so far."""
        return self._covered == self._changes

    @property
    def covers_membership(self) -> bool:
        """Whether the audit covers the last membership change, including blocks that other nodes placed before they
        knew.

        This becomes true even on a busy cluster, where `is_current` rarely does.
        """
        if self.is_current:
            return True
        return (
            self._compared_at > self._members_changed_at
            and self._pins_checked_at > self._members_changed_at + PROPAGATION_S
        )


class Trouble:
    """Decides from a node's counts, passed in every SAMPLE_S, when to walk a large store before its daily turn.

    Until then the live set has removed content, and members disagree about it. It may be what is missing, or what no
    owner takes. Only a walk can tell, and one that has not helped is repeated less and less often.
    """

    def __init__(self) -> None:
        self._unrepaired = self._samples = self._lag = 0
        self._floor = 0
        """What was unrepaired after the last progress."""
        self._pause_s, self._pause_end = FIRST_TROUBLE_PAUSE_S, -math.inf
        self._amount = 0

    @property
    def is_stuck(self) -> bool:
        """Whether repair makes no progress."""
        return self._samples >= STUCK_SAMPLES + self._lag

    def note_repair(self, unrepaired: int, live_blocks: int = 0) -> None:
        """Record how many blocks and stripes repair has left, or 0 while it cannot be expected to get on."""
        self._lag = min(MAX_LAG_SAMPLES, live_blocks // BLOCKS_PER_SAMPLE)
        has_fallen = unrepaired < self._floor or self._floor + NOISE_PER_LAG * self._lag < unrepaired < self._unrepaired
        self._samples, self._unrepaired = self._samples + 1, unrepaired
        if has_fallen or not self._floor:
            self._samples, self._floor = 0, unrepaired

    def needs_walk(self, now: float, others: int, has_removals: bool) -> bool:
        """Return whether to walk. `others` counts all trouble but stuck repair."""
        amount = others + self._floor * self.is_stuck
        if amount < self._amount:
            self._pause_s, self._pause_end = FIRST_TROUBLE_PAUSE_S, -math.inf
        self._amount = amount
        if not amount or not has_removals or now < self._pause_end:
            return False
        self._pause_s, self._pause_end = min(MAX_TROUBLE_PAUSE_S, 4 * self._pause_s), now + self._pause_s
        return True


class Verification(NamedTuple):
    """The progress of a round, which compares and counts all shards evenly over a period, and ends with a walk."""

    next_shard: int
    reached_at: float
    """The Unix time at which the shards before `next_shard` were due."""

    def advance(self, now: float, period_s: float) -> tuple[Verification, range]:
        """Return the progress at `now`, and the shards that have become due. A range up to SHARDS ends the round."""
        if now < self.reached_at:  # the clock was set back
            return self._replace(reached_at=now), range(0)
        step_s = period_s / SHARDS
        due = range(self.next_shard, min(SHARDS, self.next_shard + int((now - self.reached_at) / step_s)))
        if due.stop == SHARDS:
            return Verification(0, now), due
        return Verification(due.stop, self.reached_at + len(due) * step_s), due
