"""A hybrid logical clock, whose timestamps follow the wall clock but never go backward.

Source: Kulkarni, Demirbas, Madappa, Avva and Leone, "Logical Physical Clocks", 2014, figure 5. A stamp is one integer:
48 bits of Unix milliseconds above a 16-bit counter. Stamps therefore compare as integers, and a counter overflow
carries into the milliseconds.
"""

from p2pfs import errors

COUNTER_BITS = 16
MAX_STAMP = 2**63 - 1
"""The largest SQLite integer, which is reached in the year 6429."""
MAX_AHEAD_MS = 24 * 3600 * 1000
"""How far a stamp may be ahead of the local wall clock. A later one comes from a broken clock and would win every
conflict until its time arrives.
"""
MAX_FOLLOW_MS = 23 * 3600 * 1000
"""How far ahead of the wall clock a received stamp can advance this clock. It is less than MAX_AHEAD_MS so that a node
up to an hour behind still accepts the stamps issued afterward.
"""


def stamp_of(ms: int) -> int:
    """Return the lowest stamp of a millisecond."""
    return ms << COUNTER_BITS


def ms_of(stamp: int) -> int:
    """Return the Unix milliseconds of a stamp."""
    return stamp >> COUNTER_BITS


class HybridClock:
    """One node's clock. `now_ms` is always the wall clock in Unix milliseconds.

    `last` is the newest previously known stamp, for example from the catalog. It is not validated.
    """

    def __init__(self, now_ms: int, last: int = 0) -> None:
        self._last = max(stamp_of(now_ms), last)

    @property
    def last(self) -> int:
        """The newest stamp issued or observed."""
        return self._last

    def tick(self, now_ms: int, step: int = 1) -> int:
        """Return a stamp that is at least `step` larger than any issued or observed before."""
        self._last = max(self._last + step, stamp_of(now_ms))
        return self._last

    def observe(self, stamp: int, now_ms: int) -> None:
        """Follow another node's stamp up to MAX_FOLLOW_MS past `now_ms`. Raises Refused if it is over a day ahead."""
        ahead_ms = ms_of(stamp) - now_ms
        if ahead_ms > MAX_AHEAD_MS:
            raise errors.Refused(
                f"a stamp {ahead_ms / 3_600_000:.0f} hours in the future; check the clocks of both nodes"
            )
        self._last = max(self._last, min(stamp, stamp_of(now_ms + MAX_FOLLOW_MS)))
