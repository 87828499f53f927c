"""What a node reports of its place in the Raft group. Clients read it too, so it imports nothing of the ledger."""

from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import PRINTABLE, REQUIRED, Count, at_most

MAX_VOTERS = 64
_Id = Annotated[str, at_most(128), PRINTABLE, REQUIRED]


class RaftStatus(NamedTuple):
    """Raft state, with member ids. Without voters there is no ledger: no bucket or access key was ever created."""

    leader: _Id = ""
    """Empty if this node knows of no leader."""
    voters: Annotated[tuple[_Id, ...], at_most(MAX_VOTERS), REQUIRED] = ()
    term: Count = 0
    applied: Count = 0
    """Index of the last entry in this node's table; 0 while the table is being rebuilt."""
    can_vote: Annotated[bool, REQUIRED] = False
    """This node is a voter with an intact copy. A restored node is listed in `voters` until the leader replaces it."""
