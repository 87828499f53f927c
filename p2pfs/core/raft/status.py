"""One node's view of the Raft group that replicates the ledger."""

from __future__ import annotations

from typing import NamedTuple


class RaftStatus(NamedTuple):
    """Raft state, with member ids. Without voters there is no ledger: no bucket or access key was ever created."""

    leader: str = ""
    """Empty if this node knows of no leader."""
    voters: tuple[str, ...] = ()
    term: int = 0
    applied: int = 0
    """Index of the last entry in this node's table; 0 while the table is being rebuilt."""
    can_vote: bool = False
    """This node is a voter with an intact copy. A restored node is listed in `voters` until the leader replaces it."""
