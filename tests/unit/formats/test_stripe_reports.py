"""What is reported about stripes: the time to repair them, and the words."""

from p2pfs.formats.problems import DownMember
from p2pfs.formats.stripes.status_records import StripeCounts
from p2pfs.health.stripe_health import repair_time_s, stripe_problems, stripe_shard_state
from p2pfs.repair.audit.audit_counts import HEALTHY, LOST, SINGLE


def test_repair_takes_as_long_as_the_busiest_node_reads() -> None:
    nodes = [StripeCounts(left_bytes=100, read_bytes=400), StripeCounts(left_bytes=50, read_bytes=200)]
    assert repair_time_s(nodes, [], 10) == 40
    assert repair_time_s(nodes, [DownMember("a", 60), DownMember("b", -5)], 10) == 100
    assert repair_time_s([*nodes, StripeCounts(unreachable=1)], [], 10) is None


def test_a_shard_has_the_state_of_its_worst_stripe() -> None:
    assert stripe_shard_state(StripeCounts(2)) == HEALTHY
    assert stripe_shard_state(StripeCounts(2, degraded=1, at_risk=1)) == SINGLE
    assert stripe_shard_state(StripeCounts(2, degraded=1, lost=1)) == LOST


def test_more_disks_are_advised_only_when_repair_has_nothing_left_to_do() -> None:
    (stuck,), (busy,) = (stripe_problems(StripeCounts(1, degraded=1, left_bytes=it), [], []) for it in (0, 1))
    assert "add a disk" in stuck.text and "add a disk" not in busy.text
