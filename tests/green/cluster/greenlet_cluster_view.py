"""Tests which members count for the write quorum, which of them block garbage collection, and asking them all."""

import random
import ssl
import time
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import Caller, PeerClient
from p2pfs.cluster.peer_registry import Peers
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.table import SwimTiming
from p2pfs.config.options import RepairSection
from p2pfs.ledger.raft_membership import RaftCluster
from p2pfs.repair.garbage_collection import GarbageCollector
from tests.green.world import ScriptedCluster


class EmptyCatalog:
    """An empty catalog."""

    def __init__(self) -> None:
        self.catalog = self

    def run(self, job: Any, *args: Any) -> Any:
        return job(*args)

    def lacks_records(self) -> bool:
        return False


def no_connection() -> ssl.SSLContext:
    raise AssertionError("no connection is made")


def cluster_of_one(has_seeds: bool) -> Cluster:
    membership = Membership(Member("me", "me", ("127.0.0.1:1",)), SwimTiming(), random.Random(1))
    return Cluster(membership, Peers(Caller("me", "me", "0"), no_connection), RepairSection, has_seeds)


def gc_blocker(cluster: Cluster) -> str:
    return GarbageCollector(
        cast(Any, None), cluster, cast(Any, SimpleNamespace(replicated_catalog=EmptyCatalog()))
    ).blocker()


def test_standalone_node_can_write_and_collect() -> None:
    cluster = cluster_of_one(has_seeds=False)
    assert cluster.quorum(2) == 1
    assert gc_blocker(cluster) == ""


def test_undiscovered_cluster_blocks_quorum_and_gc() -> None:
    cluster = cluster_of_one(has_seeds=True)
    assert cluster.quorum(2) == 2
    assert "seeds" in gc_blocker(cluster)


@pytest.mark.parametrize(("has_seeds", "expected", "reason"), [(True, 1, "seeds"), (False, 3, "1 of the 3 members")])
def test_no_ledger_is_created_before_the_others_are_met(has_seeds: bool, expected: int, reason: str) -> None:
    cluster = cluster_of_one(has_seeds)
    cluster.expected_size = expected
    raft_node = SimpleNamespace(cluster=cluster, raft=SimpleNamespace(voters=()))
    with pytest.raises(errors.Unready, match=reason):
        RaftCluster(cast(Any, raft_node), cast(Any, SimpleNamespace(find=set))).ensure_ledger()


def test_forgetting_last_peer_lowers_quorum() -> None:
    cluster = cluster_of_one(has_seeds=True)
    now = time.monotonic()
    cluster.membership.merge(now, [Member("other", "other", ("127.0.0.1:2",), state="dead")], "")
    assert cluster.quorum(2) == 2
    assert "dead" in gc_blocker(cluster)
    cluster.membership.forget(now, "other")
    assert cluster.quorum(2) == 1
    assert gc_blocker(cluster) == ""


def test_ranks_computed_during_change_are_not_cached(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise one shard would keep its stale placement until the next change, which may be days away."""
    cluster = cluster_of_one(has_seeds=False)
    other = Member("other", "other", ("127.0.0.1:2",), incarnation=1)
    cluster.membership.merge(time.monotonic(), [other], "other")
    cluster.changed()
    member = cluster.member

    def change_concurrently(id: str) -> Member:
        row = member(id)
        if not row.drains and id == "other":
            cluster.membership.merge(time.monotonic(), [other._replace(drains=True, incarnation=2)], "other")
            cluster.changed()
        return row

    monkeypatch.setattr(cluster, "member", change_concurrently)
    assert sorted(cluster.ranks(7)) == ["me", "other"], "as it was when it began"
    assert cluster.ranks(7) == ("me",)


def test_ask_peers_sorts_results_errors_and_late_members() -> None:
    world, ended = ScriptedCluster(5), []

    def ask(peer: PeerClient) -> str:
        try:
            match peer.member.id:
                case "n1":
                    raise errors.UnknownVerb("older")
                case "n2":
                    raise errors.Corrupt("damaged")
                case "n3":
                    green.sleep(60)
            return "answer"
        finally:
            ended.append(peer.member.id)

    responses = world.cluster.ask_peers(ask, 0.05)
    assert (responses.results, set(responses.failures)) == ({"n0": "answer"}, {"n1", "n2", "n3"})
    assert [str(responses.failures[id]) for id in ("n2", "n3")] == ["damaged", "no answer within 0.05 s"]
    assert sorted(ended) == ["n0", "n1", "n2", "n3"], "no call outlives the request"
    chosen = world.cluster.ask_peers(ask, 30, ["n0", "stranger"])
    assert (chosen.results, set(chosen.failures)) == ({"n0": "answer"}, {"stranger"})
    world.close()
