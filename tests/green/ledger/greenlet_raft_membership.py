"""Voter selection and lost voters. A new leader relies on existing voters even if they never sent it CATCHUP."""

import random
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.cluster.swim.member import Member
from p2pfs.ledger.raft.leader import RaftTiming
from p2pfs.ledger.raft.log import AppliedState, PersistentState, Position
from p2pfs.ledger.raft.messages import AppendEntries
from p2pfs.ledger.raft.state_machine import Raft
from p2pfs.ledger.raft.voter_selection import next_voters
from p2pfs.ledger.raft_membership import RaftCluster
from p2pfs.ledger.verbs import LedgerUpdate

VOTERS = ("a/1", "b/1", "c/1")


def make_raft_cluster(*members: str, voters: tuple[str, ...] = VOTERS, struck: str = "", away: str = "") -> RaftCluster:
    """Return node a's `RaftCluster`. `struck` names the forgotten members, and `away` the dead ones."""
    rows = [Member(id, f"node-{id}", ("127.0.0.1:9",), "dead" if id in away else "alive", 1) for id in members]
    known = [SimpleNamespace(member=row, state_since=time.monotonic()) for row in rows]
    table = {row.id: row for row in rows} | {id: SimpleNamespace(state="left", is_reachable=False) for id in struck}
    membership = SimpleNamespace(known=lambda: known, get=table.get, revoked=set())
    cluster = SimpleNamespace(
        id="a", members=lambda: rows, membership=membership, name_of=lambda id: f"node-{id}",
        out_after=lambda member: 600.0, is_optional=lambda member: False,
    )
    raft = Raft("a/1", PersistentState(applied=AppliedState(voters=voters)), RaftTiming(), random.Random(1), 0.0)
    raft_node = SimpleNamespace(cluster=cluster, id="a/1", raft=raft, routes=[], group=green.Group("test"))
    return RaftCluster(cast(Any, raft_node), cast(Any, SimpleNamespace(find=set)))


def test_voter_stays_without_sending_learn() -> None:
    assert next_voters(VOTERS, make_raft_cluster("a", "b", "c")._candidates()) == VOTERS


def test_bootstrap_error_names_unreachable_members() -> None:
    raft_cluster = make_raft_cluster("a", "b", "c", voters=())
    cast(Any, raft_cluster._raft_node.cluster).live_peers = list
    with pytest.raises(errors.Unready, match=r"bucket.* node-b, node-c .*p2pfs-cli forget"):
        raft_cluster.ensure_ledger()


def test_recreated_ledger_is_a_new_voter() -> None:
    raft_cluster = make_raft_cluster("a", "b", "c")
    raft_cluster._raft_ids["b"] = "b/2"
    assert "b/1" not in next_voters(VOTERS, raft_cluster._candidates())


def test_forgotten_or_wiped_voter_is_lost() -> None:
    raft_cluster = make_raft_cluster("a", "b", "d", struck="c")
    raft_cluster._raft_ids["b"] = "b/2"
    raft_cluster._note_losses()
    raft = raft_cluster._raft_node.raft
    assert raft.lost == {"b/1", "c/1"} and raft.others == {"b/2", "d/"} and raft.all_reachable


def test_unknown_voter_blocks_recovery() -> None:
    raft_cluster = make_raft_cluster("a", struck="c")
    raft_cluster._note_losses()
    assert not raft_cluster._raft_node.raft.all_reachable, "this node's list of members may be lost"


def test_revoked_voter_without_a_row_is_lost() -> None:
    raft_cluster = make_raft_cluster("a", struck="c")
    cast(Any, raft_cluster._raft_node.cluster).membership.revoked.add("b")
    raft_cluster._note_losses()
    raft = raft_cluster._raft_node.raft
    assert raft.lost == {"b/1", "c/1"} and raft.all_reachable


def test_outage_reason_names_missing_nodes() -> None:
    def outage(*members: str, **states: str) -> str:
        raft_cluster = make_raft_cluster(*members, **states)  # type: ignore[arg-type]
        raft_cluster._note_losses()
        return raft_cluster.outage_reason

    assert not outage("a", "b", "c")
    assert not outage("a", "b", "c", away="c"), "two of three elect one"
    assert "1 of 3 voters is reachable; start 1 of node-b, node-c" in outage("a", "b", "c", away="bc")
    assert "1 of 3 voters is reachable; start node-b," in outage("a", "b", struck="c", away="b")
    assert "wait for node-d" in outage("a", "d", struck="bc", away="d")
    assert not outage("a", "d", struck="bc"), "they go on just now"


def test_learner_adopts_reported_leader() -> None:
    raft_cluster = make_raft_cluster("a", "b", "c", voters=("b/1", "c/1", "d/1"))
    raft_node = cast(Any, raft_cluster._raft_node)
    raft_node.raft.leader, raft_node.learn = "d/1", lambda *updates: None
    response = LedgerUpdate(AppendEntries(0, Position(0, 0), (), 0, 0.0), leader="b/1")
    raft_cluster.learn_from(
        cast(Any, SimpleNamespace(member=SimpleNamespace(id="c"), call=lambda pool, request: response))
    )
    assert raft_node.raft.leader == "b/1", "d may be gone"


def test_new_voter_id_replaces_reported_id() -> None:
    raft_cluster = make_raft_cluster("a", "b", "c")
    raft_cluster._raft_ids["b"], raft_cluster._voters = "b/0", ("a/1", "c/1")
    raft_cluster._note_voters()
    assert next_voters(VOTERS, raft_cluster._candidates()) == VOTERS
