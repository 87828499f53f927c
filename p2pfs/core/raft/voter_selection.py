"""Who should be a keeper: one change at a time, and none without need."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

OUT_AFTER_S = 600.0
"""After so long without it a keeper is replaced."""


class VoterCandidate(NamedTuple):
    """A member as one that could be, or is, a keeper."""

    keeper: str
    """Its id, with that of the ledger it has now."""
    zone: str = ""
    away_s: float = 0.0
    """For how long it has been dead; 0: it lives."""
    leaves: bool = False
    """It drains: it is no keeper if another one can be."""


def wanted_keepers(members: int) -> int:
    """How many there should be, of so many members."""
    return 5 if members >= 7 else min(members, 3)


def next_voters(
    voters: tuple[str, ...], candidates: Iterable[VoterCandidate], out_after_s: float = OUT_AFTER_S
) -> tuple[str, ...]:
    """The voters after the next change, one more or one less than today; the same when all is well.

    `candidates`: all members that did not leave and were not forgotten. A voter that is none of them is gone for good,
    be it that its member left or that its ledger did.
    """
    known = {one.keeper: one for one in candidates}
    is_out = {id for id, one in known.items() if one.away_s >= out_after_s}
    staying = {id for id, one in known.items() if id not in is_out and not one.leaves}
    fresh = [one for id, one in sorted(known.items()) if id in staying - set(voters) and not one.away_s]
    # Two of three are no better than three of which one is away: that one may come back.
    size = max(wanted_keepers(len(staying)), min(3, len(known)))
    kept = [id for id in voters if id in staying]

    # The dead go first, for the new one could not replace their votes before. Who leaves stays until there is another.
    gone = [id for id in voters if id not in known]
    gone += sorted(is_out & set(voters), key=lambda id: -known[id].away_s) if fresh or len(voters) > size else []
    if not gone and len(kept) < size and fresh:
        zones = Counter(known[id].zone for id in kept)
        return (*voters, min(fresh, key=lambda one: zones[one.zone]).keeper)
    if not gone and kept:
        gone = [id for id in voters if known[id].leaves]
    return tuple(id for id in voters if id != gone[0]) if gone and len(voters) > 1 else voters
