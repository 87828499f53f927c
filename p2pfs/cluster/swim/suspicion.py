"""Lifeguard's two defenses against false failure reports: dynamic suspicion timeouts and local health.

Source: Dadgar, Phillips and Currey, "Lifeguard: Local Health Awareness for More Accurate Failure Detection", 2018,
sections IV-A (local health multiplier) and IV-B (suspicion). Times are seconds on any monotonic clock, supplied by the
caller.
"""

import math

MAX_LOCAL_HEALTH = 8
"""Lifeguard's S. At the worst health score a node probes nine times more slowly."""
LAG_FACTOR = 10
"""Probe timeouts grow by this multiple of the node's own scheduling delay."""
RTT_FACTOR = 4
"""Probe timeouts also grow by this multiple of the average round-trip time, for busy or distant machines."""
MAX_LAG_S = 0.5
LAG_DECAY = 0.9
"""Decay of the scheduling delay per tick."""


def suspicion_timeout_s(confirmations: int, expected: int, min_s: float, max_s: float) -> float:
    """Return how long after its start a suspicion declares the member dead.

    `confirmations` counts the independent accusers after the first. `expected` is Lifeguard's K, the count at which the
    timeout reaches `min_s`. It falls logarithmically because the first confirmations carry the most information.
    """
    if confirmations >= expected:
        return min_s
    return max(min_s, max_s - (max_s - min_s) * math.log(confirmations + 1) / math.log(expected + 1))


class Suspicion:
    """The start time and the accusers of one suspected member."""

    def __init__(self, since: float, accuser: str, expected: int, min_s: float, max_s: float) -> None:
        self._since = since
        self._accusers = {accuser}
        self._expected = expected
        self._min_s = min_s
        self._max_s = max_s

    def confirm(self, accuser: str) -> bool:
        """Count an accuser. Return True if it is new and among the first K, and so should be broadcast."""
        if accuser in self._accusers or len(self._accusers) > self._expected:
            return False
        self._accusers.add(accuser)
        return True

    def delay(self, by_s: float) -> None:
        """Extend the deadline, because this node was stalled and could not receive a refutation."""
        self._since += by_s

    @property
    def deadline(self) -> float:
        """When the suspect is declared dead."""
        confirmations = len(self._accusers) - 1
        return self._since + suspicion_timeout_s(confirmations, self._expected, self._min_s, self._max_s)


class LocalHealth:
    """Lifeguard's local health multiplier, which estimates how much this node's own slowness makes others look dead."""

    def __init__(self) -> None:
        self._score = 0
        self._mean_rtt_s = 0.0
        """Moving average of the probe round-trip time over all members."""
        self.late_s = 0.0
        """This node's recent scheduling delay, a sign of CPU starvation."""

    @property
    def multiplier(self) -> int:
        """The factor for the probe interval and timeout: 1 to MAX_LOCAL_HEALTH + 1."""
        return self._score + 1

    def improve(self) -> None:
        """Improve the score after a probe was answered in time."""
        self._score = max(0, self._score - 1)

    def degrade(self) -> None:
        """Worsen the score, for example after a silent indirect prober, a refutation or a stall."""
        self._score = min(MAX_LOCAL_HEALTH, self._score + 1)

    def record_ack(self, rtt_s: float) -> None:
        """Record a probe that was answered after `rtt_s`."""
        self.improve()
        self._mean_rtt_s += (rtt_s - self._mean_rtt_s) / 8

    def record_tick(self, late_s: float) -> None:
        """Record that the periodic tick ran `late_s` late."""
        self.late_s = max(late_s, LAG_DECAY * self.late_s)

    def scale_timeout(self, timeout_s: float) -> float:
        """Return `timeout_s` extended for local health, scheduling delay and the usual round-trip time."""
        slowness_s = LAG_FACTOR * min(self.late_s, MAX_LAG_S) + RTT_FACTOR * self._mean_rtt_s
        return timeout_s * self.multiplier + slowness_s
