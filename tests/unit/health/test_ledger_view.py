"""Deriving leader, voters and lag from the nodes' reports, and deciding whether a voter may be stopped."""

import pytest

from p2pfs import errors
from p2pfs.formats.json_records import decode
from p2pfs.health.ledger_view import LedgerReport, LedgerView, check_voter_stop, ledger_view
from p2pfs.ledger.raft.status import RaftStatus


def view(members: str, voters: str, **differing: LedgerReport | None) -> LedgerView | None:
    """Return a view in which a leads and all nodes are at index 10, except `differing`, where None means no response.
    """
    reports = {id: LedgerReport(RaftStatus("a", tuple(voters), 2, 10, id in voters)) for id in members} | differing
    return ledger_view({id: id.upper() for id in members}, {id: it for id, it in reports.items() if it is not None})


def test_leader_comes_from_newest_term_and_sets_lag() -> None:
    group = view("abcde", "abc", d=LedgerReport(RaftStatus("b", ("b", "d"), 1, 4)), c=None, e=LedgerReport())
    assert group is not None and (group.leader, group.voters, group.term) == ("A", ["A", "B", "C"], 2)
    assert [(it.role, it.state, it.lag) for it in group.nodes] == [
        ("leader", "ok", 0), ("voter", "ok", 0), ("voter", "away", None), ("learner", "ok", 6),
        ("learner", "unknown", None),
    ]


def test_a_leader_that_does_not_answer_is_none() -> None:
    group = view("abc", "abc", a=None)
    assert group is not None and group.leader is None


def test_no_view_without_a_ledger() -> None:
    assert view("ab", "") is None
    assert check_voter_stop(None, "a") == ([], [])


RESTORED = LedgerReport(RaftStatus("a", tuple("abc"), 2, 10, can_vote=False))
FAILING = LedgerReport(RaftStatus("a", tuple("abc"), 2, 10, can_vote=True), is_failing=True)


@pytest.mark.parametrize(("found", "me", "reason", "is_remark"), [
    (view("abc", "abc"), "a", "", False),
    (view("abcd", "abc", c=None), "a", "2 of 3 voters, and 1 would be left; bring back C first", False),
    (view("abcd", "abc", c=None), "d", "", False),
    (view("abcd", "abc", d=None), "a", "", False),
    (view("abcde", "abcde", e=None), "a", "", False),
    (view("abcde", "abcde", d=None, e=None), "a", "bring back D, E first", False),
    (view("abc", "abc", c=RESTORED), "a", "1 would be left", False),
    (view("abc", "abc", c=RESTORED), "c", "", False),
    (view("abc", "abc", c=FAILING), "a", "the ledger of C is not usable", False),
    (view("abcd", "abc", d=LedgerReport(RaftStatus())), "a", "the ledger of D is not usable", False),
    (view("abc", "abc", c=LedgerReport()), "a", "", False),
    (view("a", "a"), "a", "", True),
    (view("ab", "ab"), "a", "", True),
    (view("ab", "ab", b=None), "a", "bring back B first", False),
])
def test_check_voter_stop(found: LedgerView, me: str, reason: str, is_remark: bool) -> None:
    reasons, remarks = check_voter_stop(found, me)
    assert (bool(reasons), bool(remarks)) == (bool(reason), is_remark)
    assert reason in "\n".join(reasons)


def test_an_optional_learner_forbids_no_stop() -> None:
    found = view("abcd", "ab", c=None, d=LedgerReport(RaftStatus()))
    assert check_voter_stop(found, "a")[0] and not check_voter_stop(found, "a", {"c", "d"})[0]
    assert check_voter_stop(view("abc", "abc", c=None), "a", {"c"})[0], "it still votes"


@pytest.mark.parametrize("wrong", [
    {"leader": None}, {"voters": "ab"}, {"voters": [1]}, {"voters": ["a"] * 65}, {"voters": ["\ud800"]}, {"term": -1},
    {"applied": True}, {"applied": 2**63}, {"can_vote": 1},
])
def test_a_malformed_report_is_refused(wrong: dict[str, object]) -> None:
    right = {"leader": "a", "voters": ["a"], "term": 1, "applied": 2, "can_vote": True}
    assert decode(RaftStatus, right) == RaftStatus("a", ("a",), 1, 2, True)
    with pytest.raises(errors.ProtocolError):
        decode(RaftStatus, right | wrong)
