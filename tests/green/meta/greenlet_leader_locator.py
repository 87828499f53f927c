"""A node takes a detour only if the leader is alive and does not respond to it."""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import green
from p2pfs.node.meta.leader_locator import DETOUR_AFTER_S, LeaderLocator

LEADER = {"voter": "a/1", "leader": "a/1", "level": [1]}
RELAY = {"voter": "b/1", "leader": "a/1", "level": None, "can_relay": True}
OLDER = {"voter": "c/1", "leader": "a/1", "level": None}


@pytest.mark.parametrize(("known", "detours", "waited_s", "quick", "slow", "expected"), [
    pytest.param("", [], 0, {"b": RELAY, "c": OLDER}, {}, ["b"], id="voter without a leader"),
    pytest.param("", [], 0, {"a": LEADER, "b": RELAY}, {}, ["a"], id="voter that only the leader cannot reach"),
    pytest.param("a/1", [], 0, {"b": RELAY}, {}, [], id="leader may have died just now"),
    pytest.param("a/1", [], DETOUR_AFTER_S, {"b": RELAY}, {"a": LEADER}, [], id="leader is slow"),
    pytest.param("a/1", [], DETOUR_AFTER_S, {"b": RELAY}, {}, ["b"], id="cut off"),
    pytest.param("a/1", ["b"], DETOUR_AFTER_S, {"a": LEADER, "b": RELAY}, {}, [], id="link is back"),
    pytest.param("a/1", ["b"], DETOUR_AFTER_S, {"b": RELAY | {"can_relay": False}}, {}, [], id="relay is cut off too"),
])
def test_detours(
    known: str, detours: list[str], waited_s: float, quick: dict[str, Any], slow: dict[str, Any], expected: list[str]
) -> None:
    def query_all(members: Iterable[str], request: object, timeout_s: float) -> dict[str, Any]:
        responses = quick | slow if timeout_s > 1 else quick
        return {id: responses[id] for id in members if id in responses}

    raft = SimpleNamespace(is_leader=False, leader=known, voters=("a/1", "b/1", "c/1"))
    raft_node = SimpleNamespace(raft=raft, detours=detours)
    parts = raft_node, SimpleNamespace(note_leader=lambda leader: None), SimpleNamespace(query_all=query_all)
    LeaderLocator(*cast(Any, parts), green.Event())._locate(waited_s)
    assert raft_node.detours == expected
