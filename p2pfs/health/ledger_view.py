"""The Raft group as operators see it, put together from what each node reports: leader, voters, lag, and quorum."""

from collections.abc import Container, Mapping, Sequence
from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import (
    Key,
)
from p2pfs.ledger.raft.status import RaftStatus


class LedgerReport(NamedTuple):
    """The ledger state reported by a node that responded."""

    raft: RaftStatus | None = None
    """None if the node's version does not report it."""
    is_failing: Annotated[bool, Key("is_ledger_failing")] = False
    """One of the ledger's workers keeps failing."""


class LedgerNode(NamedTuple):
    """One member's role and state in the Raft group."""

    name: str
    id: str
    role: str
    """`leader`, `voter` or `learner`."""
    state: str
    """`ok`; `away` if it did not respond; `unusable` if its replica is damaged, being rebuilt or not being updated; or
    `unknown` if its version does not report it.
    """
    applied: int | None
    """Index of the last entry in its table."""
    lag: int | None
    """Entries by which it trails the leader, or the most advanced node if there is no leader."""

    @property
    def is_working(self) -> bool:
        """Whether it could vote, as far as is known."""
        return self.state in ("ok", "unknown")


class LedgerView(NamedTuple):
    """The Raft group that replicates the ledger."""

    leader: str | None
    """The leader's name; None if no leader responds."""
    voters: list[str]
    """The voters' names."""
    term: int
    nodes: list[LedgerNode]

    @property
    def majority(self) -> int:
        """The number of voters that buckets need."""
        return len(self.voters) // 2 + 1


def ledger_view(names: Mapping[str, str], reports: Mapping[str, LedgerReport]) -> LedgerView | None:
    """Combine all members' `names` and the responders' `reports`, both by id. Return None if no node knows a ledger."""
    statuses = {id: it.raft for id, it in reports.items() if it.raft is not None}
    with_voters = [it for it in statuses.values() if it.voters]
    if not with_voters:
        return None
    newest = max(with_voters, key=lambda it: (it.term, bool(it.leader), it.applied))
    leader = newest.leader if newest.leader in reports else None
    head = statuses[leader].applied if leader in statuses else max(it.applied for it in statuses.values())
    nodes = []
    for id in {*names, *newest.voters}:
        role = "leader" if id == leader else "voter" if id in newest.voters else "learner"
        applied = statuses[id].applied if id in statuses else None
        lag = None if applied is None else max(0, head - applied)
        nodes.append(LedgerNode(names.get(id, id), id, role, _state(reports.get(id), role), applied, lag))
    nodes.sort()
    voters = [it.name for it in nodes if it.role != "learner"]
    return LedgerView(None if leader is None else names.get(leader, leader), voters, newest.term, nodes)


def _state(report: LedgerReport | None, role: str) -> str:
    if report is None:
        return "away"
    if report.raft is None:
        return "unknown"
    is_intact = report.raft.applied > 0 and (role == "learner" or report.raft.can_vote)
    return "ok" if is_intact and not report.is_failing else "unusable"


def check_voter_stop(
    view: LedgerView | None, own_id: str, optional: Container[str] = ()
) -> tuple[list[str], list[str]]:
    """Return the reasons why buckets forbid stopping this node now, and remarks on the effects of stopping it.

    `optional` has the ids of the members that cannot replace a voter.
    """
    if view is None:
        return [], []
    others = [it for it in view.nodes if it.id != own_id and not (it.role == "learner" and it.id in optional)]
    reasons, remarks = [], []
    if unusable := [it for it in others if it.state == "unusable"]:
        reasons.append(f"the ledger of {_names(unusable)} is not usable now; `p2pfs-cli status` says why")
    voters = [it for it in others if it.role != "learner"]
    remaining, majority = sum(it.is_working for it in voters), view.majority
    is_in_quorum = not any(it.id == own_id and it.state == "unusable" for it in view.nodes)
    if is_in_quorum and len(voters) < len(view.voters) and remaining < majority:
        text = f"buckets would be unavailable: they need {majority} of {len(view.voters)} voters"
        text += f", and {remaining} would be left"
        if missing := [it for it in others if it.state == "away" or (it in voters and it in unusable)]:
            reasons.append(f"{text}; bring back {_names(missing)} first")
        else:  # With one or two voters waiting would not help, and such clusters need restarts too.
            remarks.append(f"{text} until this one is back")
    return reasons, remarks


def _names(nodes: Sequence[LedgerNode]) -> str:
    return ", ".join(it.name for it in nodes)
