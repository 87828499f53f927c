"""Tests what `status` and `df` report when too few nodes are left for the replication factor."""

from p2pfs.cluster.swim.member import Member
from p2pfs.formats.problems import DownMember
from p2pfs.health.capacity import write_replicas
from p2pfs.health.health import evaluate
from p2pfs.health.node_shortage import Shortage, find_shortage
from p2pfs.repair.audit.audit_counts import AuditCounts

A, B, C, D = (Member(id=name, name=name, addresses=(), incarnation=1) for name in "abcd")


def test_shortage_needs_unavailable_member() -> None:
    for third, silent in (C._replace(state="dead"), ""), (C._replace(fault="I/O error"), ""), (C, "c"):
        assert find_shortage([A, B, third], silent, 3) == Shortage(2, 3, ("c",))
        assert find_shortage([A, B, third, D._replace(drains=True)], silent, 3) == Shortage(2, 3, ("c",))
        assert find_shortage([A, B, third, D], silent, 3) is None
    assert find_shortage([A, B], "", 3) is None


def test_no_eta_during_shortage() -> None:
    counts = {"a": AuditCounts(live_blocks=1, live_bytes=9, below_blocks=1, below_bytes=9)}
    health = evaluate(counts, [DownMember("c", 500)], [], 3, 3, 1, True, shortage=Shortage(2, 3, ("c",)))
    assert (health.verdict, health.left_bytes, health.time_to_go_s) == ("degraded", 0, None)
    assert health.reasons[0] == "2 of 3 replicas, and no node for a third: bring back c, or add a node"
    assert health.reasons[-1] == "dead: c"
    # With four members, the two survivors do take over shards.
    health = evaluate(
        counts, [DownMember("c", 500), DownMember("d", 500)], [], 3, 3, 1, True, shortage=Shortage(2, 3, ("c", "d"))
    )
    assert "taken over in" in health.reasons[-1]


def test_writes_degrade_down_to_quorum() -> None:
    much = 1 << 30
    assert [write_replicas(free, 3, 2) for free in ([much] * 4, [much] * 2, [much, much, 9], [much])] == [3, 2, 2, 2]
