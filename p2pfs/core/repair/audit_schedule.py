"""Schedules audit passes. It only makes decisions, using the caller's monotonic clock.

Changes come in bursts and passes are expensive. So changes are debounced, each pass is followed by a proportional
pause, and a change during a pass schedules another one.
"""

from __future__ import annotations

import enum
import math

SETTLE_S = 0.5
"""The debounce delay after a change."""
REMOVED_S = 10.0
"""Delay before the walk that follows a pin removal, so that its blocks stop being reported as missing."""
REMOVED_REST = 10
"""S3 clients overwrite constantly, so that walk also waits this multiple of the previous walk's duration."""
REST = 3
"""After any work, the same kind of work pauses for this multiple of its duration."""
REST_MAX_S = 600.0
UNSETTLED_S = 2.0
"""The minimum interval between checks while blocks are missing or waiting to be dropped."""
FAILED_S = 10.0
"""Delay before a failed pass is retried."""
HEARD_S = 5.0
"""Time for a membership change to reach all nodes, and for blocks placed before it to arrive."""


class AuditWork(enum.Enum):
    """The kinds of audit pass, most thorough first. Each includes the ones after it."""

    WALK = enum.auto()
    """Rebuild the live set from the pins and compare all of it with the disk."""
    COMPARE = enum.auto()
    """Compare the whole existing live set with the disk."""
    SETTLE = enum.auto()
    """Recheck the parts that had discrepancies."""
    RECENT = enum.auto()
    """Check the blocks of recently added pins."""


class AuditSchedule:
    """Tracks when each kind of pass is due, and which changes the completed passes cover."""

    def __init__(self, now: float) -> None:
        self._due = {
            AuditWork.WALK: now + SETTLE_S, AuditWork.COMPARE: math.inf, AuditWork.SETTLE: math.inf,
            AuditWork.RECENT: math.inf,
        }
        self._rested_at = now
        self._rests = dict.fromkeys(AuditWork, now)
        self._changes = 0
        self._seen = -1
        """The value of `_changes` at the start of the last pass that covered everything."""
        self._members_at = self._compared_at = self._looked_at = -math.inf
        self._begun_at = self._walked_at = now
        self._walk_s = 0.0
        """Duration of the last walk."""
        self._begun_with = 0
        self._was_compared = False
        self._takes_walk = False
        """Some new pins were not recorded individually, so only a walk covers them."""

    # --- triggers --------------------------------------------------------------------------------------

    def members_changed(self, now: float, is_held_up: bool) -> None:
        """Record a change of shard ownership or reachability. `is_held_up` means that garbage collection is blocked."""
        self._members_at = now
        self._changes += 1
        self.want(AuditWork.COMPARE, now + SETTLE_S)
        if is_held_up:  # The changed member may be what blocked it.
            self.want(AuditWork.WALK, now + SETTLE_S)

    def pins_came(self, now: float, are_noted: bool) -> None:
        """Record new pins. `are_noted` is False if there were too many to check individually."""
        self._changes += 1
        if are_noted:
            self.want(AuditWork.RECENT, now + SETTLE_S)
        else:
            self._takes_walk = True
            self.want(AuditWork.WALK, now)

    def pins_went(self, now: float) -> None:
        """Schedule a walk after pins were removed."""
        self.want(AuditWork.WALK, max(now + REMOVED_S, self._walked_at + REMOVED_REST * self._walk_s))

    def want(self, work: AuditWork, at: float) -> None:
        """Schedule `work` for `at`, unless it is due earlier."""
        self._due[work] = min(self._due[work], at)

    # --- running passes --------------------------------------------------------------------------------

    def next(self, now: float) -> AuditWork | None:
        """Return the pass to run now, or None if none is due."""
        return next((work for work in AuditWork if self._at(work) <= now), None)

    def wait_s(self, now: float) -> float:
        """Return the time until the next pass is due, barring further changes."""
        return max(0.0, min(map(self._at, AuditWork)) - now)

    def _at(self, work: AuditWork) -> float:
        """Return when `work` can start. Small checks do not wait for the pause after a full pass."""
        at = max(self._due[work], self._rests[work])
        return at if work in (AuditWork.SETTLE, AuditWork.RECENT) else max(at, self._rested_at)

    def begin(self, work: AuditWork, now: float) -> None:
        """Record the start of a pass, whether it was due or not. Later changes schedule another one."""
        self._begun_at, self._begun_with = now, self._changes
        self._was_compared = math.isinf(self._due[AuditWork.COMPARE])
        if work is AuditWork.WALK:
            self._due[AuditWork.WALK] = self._due[AuditWork.RECENT] = math.inf
            self._takes_walk = False
        if work in (AuditWork.WALK, AuditWork.COMPARE):
            self._due[AuditWork.COMPARE] = math.inf
        if work is not AuditWork.RECENT:
            self._due[AuditWork.SETTLE] = math.inf
        else:
            self._due[AuditWork.RECENT] = math.inf

    def fail(self, work: AuditWork) -> None:
        """Record a failed pass and schedule a full comparison, since its progress is unknown.

        Pins that it was checking are no longer recorded, so only a walk finds them.
        """
        is_walk = work in (AuditWork.WALK, AuditWork.RECENT)
        self._takes_walk |= is_walk
        self.want(AuditWork.WALK if is_walk else AuditWork.COMPARE, self._begun_at + FAILED_S)

    def end(self, work: AuditWork, now: float, is_unsettled: bool, interval_s: float) -> None:
        """Record a completed pass. `is_unsettled` means that discrepancies remain; `interval_s` is the longest time
        between walks.
        """
        took_s = now - self._begun_at
        self._rests[work] = now + min(REST * took_s, REST_MAX_S)
        if work is AuditWork.RECENT and not self._takes_walk:
            self._looked_at = self._begun_at
            self._seen = self._begun_with if self._was_compared else self._seen
        if work in (AuditWork.WALK, AuditWork.COMPARE):
            self._rested_at = now + took_s
            # A comparison does not cover earlier pins that still await their first check.
            is_all = work is AuditWork.WALK or (math.isinf(self._due[AuditWork.RECENT]) and not self._takes_walk)
            self._seen = self._begun_with if is_all else self._seen
            self._compared_at = self._begun_at
            self._looked_at = self._begun_at if is_all else self._looked_at
        if work is AuditWork.WALK:
            self._walked_at, self._walk_s = now, took_s
            self.want(AuditWork.WALK, now + interval_s)
        if is_unsettled:
            self.want(AuditWork.SETTLE, now + UNSETTLED_S)

    # --- progress --------------------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """Whether completed passes cover every change so far."""
        return self._seen == self._changes

    @property
    def has_seen_the_members(self) -> bool:
        """Whether the audit covers the last membership change, including blocks that other nodes placed before they
        knew.

        This becomes true even on a busy cluster, where `is_current` rarely does.
        """
        if self.is_current:
            return True
        return self._compared_at > self._members_at and self._looked_at > self._members_at + HEARD_S
