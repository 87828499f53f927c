"""Chooses the Raft voters, with one change at a time and no unnecessary changes."""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

MOST_VOTERS = 5


class VoterCandidate(NamedTuple):
    """A member that is a voter or could become one."""

    raft_id: str
    """Its Raft id, which includes its current ledger id."""
    zone: str = ""
    """If empty, the member is a zone of its own."""
    dead_s: float = 0.0
    """How long it has been dead; 0 if it is alive."""
    out_after_s: float = 600.0
    """It is replaced after it has been dead for this long."""
    is_unfit: bool = False
    """It is draining or optional, and should not be a voter if another member can be."""


def target_voter_count(members: int) -> int:
    """Return the target number of voters, if this many members are fit to vote."""
    return MOST_VOTERS if members >= MOST_VOTERS else min(members, 3)


def next_voters(voters: tuple[str, ...], candidates: Iterable[VoterCandidate]) -> tuple[str, ...]:
    """Return the voters after the next addition or removal, or unchanged if none is needed.

    `candidates` are all members that have neither left nor been forgotten. A voter that is not among them is
    permanently lost, because either its member or its ledger is gone.
    """
    known = {it.raft_id: it._replace(zone=it.zone or it.raft_id) for it in candidates}
    timed_out = {id for id, member in known.items() if member.dead_s >= member.out_after_s}
    staying = {id for id, member in known.items() if id not in timed_out and not member.is_unfit}
    eligible = [member for id, member in sorted(known.items()) if id in staying - set(voters) and not member.dead_s]
    # Two voters are no better than three with one down, which may still return.
    size = max(target_voter_count(len(staying)), min(3, len(known)))
    kept = [known[id] for id in voters if id in staying]
    zones = Counter(it.zone for it in kept)
    crowd = max(zones.values(), default=0)

    # Remove dead voters first, since adding one before that would raise the quorum. An unfit voter stays until it has
    # a replacement.
    removable = [id for id in voters if id not in known]
    removable += (
        sorted(timed_out & set(voters), key=lambda id: -known[id].dead_s) if eligible or len(voters) > size else []
    )
    if not removable and eligible:
        best = min(eligible, key=lambda member: zones[member.zone])
        # A swap begins with the addition. Each one evens out the zones, so they come to an end.
        if len(kept) < size or (len(kept) == size == len(voters) and zones[best.zone] + 1 < crowd):
            return (*voters, best.raft_id)
    if not removable and kept:
        alive = {id for id in voters if not known[id].dead_s}
        removable = [id for id in voters if known[id].is_unfit and 2 * len(alive - {id}) >= len(voters)]
    if not removable and len(kept) > size and (len(kept) > MOST_VOTERS or 1 < crowd < len(kept)):
        # Of equals the newest goes, which is seldom the leader.
        removable = [max(reversed(kept), key=lambda it: (zones[it.zone], it.dead_s)).raft_id]
    return tuple(id for id in voters if id != removable[0]) if removable and len(voters) > 1 else voters
