"""Chooses the Raft voters, with one change at a time and no unnecessary changes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

OUT_AFTER_S = 600.0
"""A voter is replaced after it has been dead for this long."""


class VoterCandidate(NamedTuple):
    """A member that is a voter or could become one."""

    raft_id: str
    """Its Raft id, which includes its current ledger id."""
    zone: str = ""
    dead_s: float = 0.0
    """How long it has been dead; 0 if it is alive."""
    is_draining: bool = False
    """It is draining, and should not be a voter if another member can be."""


def target_voter_count(members: int) -> int:
    """Return the target number of voters for a cluster of this size."""
    return 5 if members >= 7 else min(members, 3)


def next_voters(
    voters: tuple[str, ...], candidates: Iterable[VoterCandidate], out_after_s: float = OUT_AFTER_S
) -> tuple[str, ...]:
    """Return the voters after the next addition or removal, or unchanged if none is needed.

    `candidates` are all members that have neither left nor been forgotten. A voter that is not among them is
    permanently lost, because either its member or its ledger is gone.
    """
    known = {member.raft_id: member for member in candidates}
    timed_out = {id for id, member in known.items() if member.dead_s >= out_after_s}
    staying = {id for id, member in known.items() if id not in timed_out and not member.is_draining}
    eligible = [member for id, member in sorted(known.items()) if id in staying - set(voters) and not member.dead_s]
    # Two voters are no better than three with one down, which may still return.
    size = max(target_voter_count(len(staying)), min(3, len(known)))
    kept = [id for id in voters if id in staying]

    # Remove dead voters first, since adding one before that would raise the quorum. A draining voter stays until it has
    # a replacement.
    removable = [id for id in voters if id not in known]
    removable += (
        sorted(timed_out & set(voters), key=lambda id: -known[id].dead_s) if eligible or len(voters) > size else []
    )
    if not removable and len(kept) < size and eligible:
        zones = Counter(known[id].zone for id in kept)
        return (*voters, min(eligible, key=lambda member: zones[member.zone]).raft_id)
    if not removable and kept:
        removable = [id for id in voters if known[id].is_draining]
    return tuple(id for id in voters if id != removable[0]) if removable and len(voters) > 1 else voters
