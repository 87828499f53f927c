"""Cluster time: the time that a majority of the members' wall clocks agree on, which governs all deletion by age.

A single node is its own majority, so it checks its wall clock against its uptime instead.

All values are milliseconds. `wall_ms` is this node's wall clock. `uptime_ms` is how long its process has run, which
cannot be adjusted. An *offset* is a wall clock minus `uptime_ms`; it stays constant until that clock jumps.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from p2pfs.formats.problems import Advice, Problem
from p2pfs.units import format_duration, format_time

PRECISION_MS = 2000
"""Reading another clock over the network may be off by this much."""
MAX_SKEW_MS = 60_000
"""Clocks that are further apart disagree."""
MAX_JUMP_MS = 3_600_000
"""A single node immediately accepts a clock jump of up to this size."""
JUMP_PER_WAIT = 24
"""After a larger jump it waits an hour for each day, so that an operator has time to see it."""
MAX_WAIT_MS = 24 * 3_600_000
USUAL_DOWNTIME_MS = 7 * 24 * 3_600_000
"""A single node also waits after a night or a weekend without power, but does not report that as a problem."""
MAX_LEAD_MS = 366 * 24 * 3_600_000
"""An unconfirmed peer clock that is further ahead is ignored for timestamps, or a retention might never end."""
_PAUSED = "new objects get the later timestamp, nothing expires and no garbage is collected"


class Checkpoint(NamedTuple):
    """What a node remembers across a restart."""

    trusted_ms: int
    """The last confirmed time, plus the uptime since then."""
    waited_ms: int = 0
    """How long the node has run with a clock jump that it has not accepted yet."""


def majority_time(clocks: Iterable[int], members: int) -> int | None:
    """Return the latest time that a majority of `members` agree on and have all reached, or None."""
    latest_first = sorted(clocks, reverse=True)
    for high, low in zip(latest_first, latest_first[members // 2 :], strict=False):
        if high - low <= MAX_SKEW_MS:
            return low
    return None


def prefer_own(wall_ms: int, measured_ms: int) -> int:
    """Return the local clock if the measured time is within measurement error of it, which avoids jitter."""
    return wall_ms if abs(wall_ms - measured_ms) <= PRECISION_MS else measured_ms


class ClusterTime:
    """One node's view of the cluster time. Uptime is 0 when it is created."""

    def __init__(self, own_name: str, saved: Checkpoint) -> None:
        self._own_name = own_name
        self._offset = saved.trusted_ms
        self._waited_ms = saved.waited_ms
        self._observed_at = 0
        self._clocks: list[tuple[int, str]] = []
        """Offset and member name, from the last observation."""
        self._jump_ms = 0
        """This node's clock minus the last trusted time, while that difference is unconfirmed and over MAX_JUMP_MS."""
        self._is_alone = False
        self._was_confirmed = False
        self.is_confirmed = False

    def observe(self, uptime_ms: int, wall_ms: int, peers: Mapping[str, int], members: int) -> None:
        """Record one round of readings. `peers` has the responders' offsets by name; `members` counts all members.

        Earlier rounds do not count: two clocks that were wrong at different times are not a majority.
        """
        own, elapsed_ms = wall_ms - uptime_ms, uptime_ms - self._observed_at
        self._observed_at = uptime_ms
        self._clocks = sorted([(own, self._own_name), *((offset, name) for name, offset in peers.items())])
        offsets = [offset for offset, _ in self._clocks]
        self._waited_ms += elapsed_ms if self._jump_ms and self._is_alone else 0
        self._jump_ms = own - self._offset if abs(own - self._offset) > MAX_JUMP_MS else 0
        self._is_alone = members == 1
        is_waiting = self._is_alone and self._wait_left_ms() > 0
        agreed = None if is_waiting else majority_time(offsets, members)
        if agreed is not None:
            self._offset, self._jump_ms, self._waited_ms = agreed, 0, 0
            self.is_confirmed = self._was_confirmed = True
        elif any(abs(offset - self._offset) > MAX_SKEW_MS for offset in offsets):
            self.is_confirmed = False  # Unless contradicted, the time stays confirmed while members are down.

    def _wait_left_ms(self) -> int:
        return min(MAX_WAIT_MS, abs(self._jump_ms) // JUMP_PER_WAIT) - self._waited_ms

    def jump_consequence(self, wall_ms: int) -> str:
        """Return what `accept_jump` would mean, or "" if this is no single node that waits after a jump."""
        if not self._is_alone or not self._jump_ms:
            return ""
        return (
            f"The clock says {format_time(wall_ms // 1000)}, which is {_format_skew(self._jump_ms)} the last time "
            "that the node trusted. Whatever has expired by that date is deleted, and the locks that end before it "
            "no longer protect anything."
        )

    def accept_jump(self) -> None:
        """End a single node's wait at the next observation, because its operator has confirmed the date."""
        if self._is_alone and self._jump_ms:
            self._offset += self._jump_ms  # only this jump: if the clock has been set again, a new wait begins
            self._jump_ms = self._waited_ms = 0

    def confirmed_ms(self, uptime_ms: int, wall_ms: int) -> int | None:
        """Return the confirmed time, by which data may be deleted, or None if there is none."""
        return prefer_own(wall_ms, self._offset + uptime_ms) if self.is_confirmed else None

    def stamp_ms(self, uptime_ms: int, wall_ms: int) -> int:
        """Return the start time for an age or a retention. In doubt it is the later one, which keeps data longer."""
        confirmed_ms = self.confirmed_ms(uptime_ms, wall_ms)
        if confirmed_ms is not None:
            return confirmed_ms
        # A node that has had a confirmed time does not follow a single peer into the future.
        others = [] if self._was_confirmed else [offset + uptime_ms for offset, _ in self._clocks]
        own_ms = max(wall_ms, self._offset + uptime_ms)
        return max([own_ms, *(ms for ms in others if ms <= own_ms + MAX_LEAD_MS)])

    @property
    def is_far_off(self) -> bool:
        """Whether `stamp_ms` may be over a year late. A COMPLIANCE lock that starts then could never be shortened."""
        return abs(self._jump_ms) > MAX_LEAD_MS

    def checkpoint(self, uptime_ms: int) -> Checkpoint:
        """Return the state to save for the next start."""
        return Checkpoint(self._offset + uptime_ms, self._waited_ms)

    def problems(self) -> list[Problem]:
        """Report wrong clocks, except those of unreachable members. All nodes describe a fault with the same text."""
        return [] if self._is_alone and 0 < self._jump_ms <= USUAL_DOWNTIME_MS else self._clock_problems()

    def _clock_problems(self) -> list[Problem]:
        if self.is_confirmed:
            return [
                Problem(
                    "degraded",
                    f"the clock of {name} is {_format_skew(offset - self._offset)} the majority; set up NTP",
                    (Advice("inspect", name),),
                )
                for offset, name in self._clocks if abs(offset - self._offset) > MAX_SKEW_MS
            ]
        if self._clocks and (spread_ms := self._clocks[-1][0] - self._clocks[0][0]) > MAX_SKEW_MS:
            return [Problem("degraded", (
                f"the clock of {self._clocks[-1][1]} is {_format_skew(spread_ms)} that of {self._clocks[0][1]}, and no "
                f"majority agrees on the time: {_PAUSED}; set up NTP"
            ), (Advice("inspect"),))]
        if not self._jump_ms:
            return []
        until = (
            f"for another {_duration(self._wait_left_ms())}; correct the date if it is wrong, else wait, or end the "
            "wait with `p2pfs-node accept --clock`"
            if self._is_alone else "there until a majority confirms the time; correct the date if it is wrong"
        )
        return [
            Problem(
                "degraded",
                (
                    f"the clock of {self._own_name} is {_format_skew(self._jump_ms)} the last time it trusted (it was "
                    "set, or the "
                    f"node was off): {_PAUSED} {until}"
                ),
                (Advice("wait"), Advice("inspect", self._own_name)),
            )
        ]

    def unconfirmed_reason(self) -> str:
        """Explain, for an error message, why there is no confirmed time."""
        return next(
            (it.text for it in self._clock_problems()), "too few members answer to confirm the time; start the others"
        )


def _format_skew(ms: int) -> str:
    return f"{_duration(abs(ms))} {'ahead of' if ms > 0 else 'behind'}"


def _duration(ms: int) -> str:
    """Format in whole minutes, so that the text does not change with each reading."""
    return format_duration(60 * max(1, round(ms / 60_000)))
