"""Voter selection and lost voters. A new leader relies on existing voters even if they never sent it LEARN."""

from __future__ import annotations

import random
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.core.raft.log import Position
from p2pfs.core.raft.messages import AppendEntries
from p2pfs.core.raft.state_machine import AppliedState, Raft, RaftTiming, Saved
from p2pfs.core.raft.voter_selection import next_voters
from p2pfs.core.swim.member import Member
from p2pfs.node.meta.raft_cluster import RaftCluster, format_news
from p2pfs.node.meta.raft_node import RaftEvent

VOTERS = ("a/1", "b/1", "c/1")


def raft_cluster_of(*members: str, voters: tuple[str, ...] = VOTERS, struck: str = "", away: str = "") -> RaftCluster:
    """Return node a's `RaftCluster`. `struck` names the forgotten members, and `away` the dead ones."""
    rows = [Member(id, f"node-{id}", ("127.0.0.1:9",), "dead" if id in away else "alive", 1) for id in members]
    known = [SimpleNamespace(member=row, state_since=time.monotonic()) for row in rows]
    table = {row.id: row for row in rows} | {id: SimpleNamespace(state="left", is_reachable=False) for id in struck}
    membership = SimpleNamespace(known=lambda: known, get=table.get)
    cluster = SimpleNamespace(id="a", members=lambda: rows, membership=membership, name_of=lambda id: f"node-{id}")
    keeper = Raft("a/1", Saved(level=AppliedState(voters=voters)), RaftTiming(), random.Random(1), 0.0)
    raft_node = SimpleNamespace(cluster=cluster, id="a/1", keeper=keeper, group=green.Group("test"))
    return RaftCluster(cast(Any, raft_node), 600.0)


def test_who_votes_stays_though_it_never_asked() -> None:
    assert next_voters(VOTERS, raft_cluster_of("a", "b", "c")._candidates()) == VOTERS


def test_the_first_bucket_says_whom_it_waits_for() -> None:
    raft_cluster = raft_cluster_of("a", "b", "c", voters=())
    cast(Any, raft_cluster._raft_node.cluster).live_peers = list
    with pytest.raises(errors.Unready, match=r"bucket.* node-b, node-c .*p2pfs-cli forget"):
        raft_cluster.need()


def test_a_ledger_that_was_begun_anew_is_another_keeper() -> None:
    raft_cluster = raft_cluster_of("a", "b", "c")
    raft_cluster._copies["b"] = "b/2"
    assert "b/1" not in next_voters(VOTERS, raft_cluster._candidates())


def test_who_is_struck_or_lost_its_ledger_is_lost_as_a_keeper() -> None:
    raft_cluster = raft_cluster_of("a", "b", "d", struck="c")
    raft_cluster._copies["b"] = "b/2"
    raft_cluster._note_losses()
    keeper = raft_cluster._raft_node.keeper
    assert keeper.lost == {"b/1", "c/1"} and keeper.others == {"b/2", "d/"} and keeper.is_complete


def test_who_is_not_known_may_live() -> None:
    raft_cluster = raft_cluster_of("a", struck="c")
    raft_cluster._note_losses()
    assert not raft_cluster._raft_node.keeper.is_complete, "this node's list of members may be lost"


def test_status_says_whom_buckets_wait_for() -> None:
    def trouble(*members: str, **states: str) -> str:
        raft_cluster = raft_cluster_of(*members, **states)  # type: ignore[arg-type]
        raft_cluster._note_losses()
        return raft_cluster.trouble

    assert not trouble("a", "b", "c")
    assert not trouble("a", "b", "c", away="c"), "two of three elect one"
    assert "1 of 3 voters is reachable; start 1 of node-b, node-c" in trouble("a", "b", "c", away="bc")
    assert "1 of 3 voters is reachable; start node-b," in trouble("a", "b", struck="c", away="b")
    assert "wait for node-d" in trouble("a", "d", struck="bc", away="d")
    assert not trouble("a", "d", struck="bc"), "they go on just now"


def test_who_only_learns_finds_the_next_leader() -> None:
    raft_cluster = raft_cluster_of("a", "b", "c", voters=("b/1", "c/1", "d/1"))
    raft_node = cast(Any, raft_cluster._raft_node)
    raft_node.keeper.leader, raft_node.learn = "d/1", lambda *news: None
    answer = format_news(RaftEvent(AppendEntries(0, Position(0, 0), (), 0, 0.0), leader="b/1"))
    raft_cluster.learn_from(cast(Any, SimpleNamespace(member=SimpleNamespace(id="c"), call=lambda lane, ask: answer)))
    assert raft_node.keeper.leader == "b/1", "d may be gone"


def test_what_a_member_said_before_it_was_seated_counts_no_more() -> None:
    raft_cluster = raft_cluster_of("a", "b", "c")
    raft_cluster._copies["b"], raft_cluster._voters = "b/0", ("a/1", "c/1")
    raft_cluster._note_voters()
    assert next_voters(VOTERS, raft_cluster._candidates()) == VOTERS
