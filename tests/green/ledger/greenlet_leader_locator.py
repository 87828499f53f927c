"""A node takes a detour only if the leader is alive and does not respond to it."""

from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs import green
from p2pfs.ledger.leader_locator import DETOUR_AFTER_S, LeaderLocator
from p2pfs.ledger.raft.log import AppliedState
from p2pfs.ledger.verbs import LedgerState

LEADER = LedgerState("a/1", "a/1", False, False, AppliedState(1))
RELAY = LedgerState("b/1", "a/1", False, True, None)
OLDER = LedgerState("c/1", "a/1", False, False, None)


@pytest.fixture
def group() -> Iterator[green.Group]:
    with closing(green.Group("test")) as group:
        yield group
    assert not group.error_count


def new_locator(group: green.Group, query_all, known: str, detours: list[str]) -> LeaderLocator:
    raft = SimpleNamespace(is_leader=False, leader=known, voters=("a/1", "b/1", "c/1"))
    return LeaderLocator(
        SimpleNamespace(raft=raft, detours=detours, group=group), SimpleNamespace(note_leader=lambda leader: None),
        SimpleNamespace(query_all=query_all), green.Event(),
    )


@pytest.mark.parametrize(("known", "detours", "waited_s", "quick", "slow", "expected"), [
    pytest.param("", [], 0, {"b": RELAY, "c": OLDER}, {}, ["b"], id="voter without a leader"),
    pytest.param("", [], 0, {"a": LEADER, "b": RELAY}, {}, ["a"], id="voter that only the leader cannot reach"),
    pytest.param("a/1", [], 0, {"b": RELAY}, {}, [], id="leader may have died just now"),
    pytest.param("a/1", [], DETOUR_AFTER_S, {"b": RELAY}, {"a": LEADER}, [], id="leader is slow"),
    pytest.param("a/1", [], DETOUR_AFTER_S, {"b": RELAY}, {}, ["b"], id="cut off"),
    pytest.param("a/1", ["b"], DETOUR_AFTER_S, {"a": LEADER, "b": RELAY}, {}, [], id="link is back"),
    pytest.param("a/1", ["b"], DETOUR_AFTER_S, {"b": RELAY._replace(can_relay=False)}, {}, [], id="relay is cut off"),
])
def test_detours(group, known: str, detours: list[str], waited_s: float, quick, slow, expected: list[str]) -> None:
    def query_all(members: list[str], request: object, timeout_s: float = 0) -> dict[str, Any]:
        responses = quick | slow if timeout_s > 1 else quick
        return {id: responses[id] for id in members if id in responses}

    locator = new_locator(group, query_all, known, detours)
    locator._locate(waited_s)
    assert locator._raft_node.detours == expected


@pytest.mark.parametrize(("known_later", "counts"), [("", True), ("b/1", False)])
def test_a_slow_voter_is_asked_once_and_counts_unless_the_leader_changed(group, known_later: str, counts: bool) -> None:
    asked, may_respond = [], green.Event()

    def query_all(members: list[str], request: object) -> dict[str, Any]:
        asked.extend(members)
        return {"a": LEADER} if "a" in members and may_respond.wait() else {}

    locator = new_locator(group, query_all, "", [])
    assert not locator._locate(0) and not locator._locate(0)
    locator._raft_node.raft.leader = known_later
    may_respond.set()
    assert locator._locate(0) == counts
    assert (asked.count("a"), asked.count("b")) == (1, 3)


def test_a_response_to_an_earlier_search_does_not_count(group) -> None:
    may_respond = green.Event()

    def query_all(members: list[str], request: object) -> dict[str, Any]:
        return {"a": LEADER} if "a" in members and not may_respond.is_set() and may_respond.wait() else {}

    locator = new_locator(group, query_all, "", [])
    assert not locator._locate(0)
    may_respond.set()
    group.join()
    assert not locator._locate(0)
