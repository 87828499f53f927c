"""Tests the health verdict, its reasons, the remaining work and the time estimate."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.formats.json_records import decode, encode
from p2pfs.formats.problems import DownMember
from p2pfs.health.health import Health, OneWayLink, check_stop, evaluate
from p2pfs.repair.audit.audit_counts import AuditCounts, total

MIB = 1 << 20
HEALTHY = {"node-a": AuditCounts(live_blocks=10, live_bytes=10 * MIB), "node-b": AuditCounts()}
COUNTS = st.builds(AuditCounts, *[st.integers(0, 2**40)] * len(AuditCounts._fields))


def health_of(
    counts: dict[str, AuditCounts] | None = None,
    away: tuple[DownMember, ...] = (),
    silent: tuple[str, ...] = (),
    wanted: int = 3,
    rate: int = MIB,
    is_current: bool = True,
) -> Health:
    return evaluate(HEALTHY if counts is None else counts, away, silent, wanted, 3, rate, is_current)


# --- audit counts ------------------------------------------------------------------------------------

@given(COUNTS)
def test_counts_round_trip(counts: AuditCounts) -> None:
    sent = json.loads(json.dumps(encode(counts) | {"is_current": True, "of a later version": [1]}))
    assert decode(AuditCounts, sent) == counts


@pytest.mark.parametrize("value", [None, [], "x", {}, {"live_blocks": 1}])
def test_invalid_counts_are_rejected(value: object) -> None:
    with pytest.raises(errors.ProtocolError):
        decode(AuditCounts, value)


@pytest.mark.parametrize("field", AuditCounts._fields)
@pytest.mark.parametrize("value", [-1, 1.0, True, "1", None, 2**63])
def test_invalid_field_is_rejected(field: str, value: object) -> None:
    with pytest.raises(errors.ProtocolError, match=field):
        decode(AuditCounts, encode(AuditCounts()) | {field: value})


@given(st.lists(COUNTS))
def test_total_adds_each_field(counts: list[AuditCounts]) -> None:
    for field in AuditCounts._fields:
        assert getattr(total(counts), field) == sum(getattr(one, field) for one in counts)


# --- verdict -----------------------------------------------------------------------------------------

def test_healthy() -> None:
    assert health_of() == Health("healthy", (), 0, 0.0)
    assert evaluate({}, [], [], 1, 1, MIB, True) == Health("healthy", (), 0, 0.0)


@pytest.mark.parametrize(("counts", "verdict", "reason"), [
    (AuditCounts(lost_blocks=1, lost_bytes=2 * MIB, below_blocks=1, below_bytes=2 * MIB), "lost",
     "1 block (2.00 MiB) is on no member; if you have the disks of a dead or forgotten member, read them with "
     "`p2pfs-cli disk recover PATH...`; failing that, store the affected files again"),
    (AuditCounts(silent_blocks=2, silent_bytes=5), "at-risk",
     "2 blocks (5 B) are on no member that answered"),
    (AuditCounts(single_blocks=1, single_bytes=5), "at-risk", "1 block (5 B) has only one replica left"),
    (AuditCounts(below_blocks=1203, below_bytes=1203 * MIB), "degraded",
     "1,203 blocks (1.17 GiB) are under-replicated"),
    (AuditCounts(missing_blocks=3, missing_bytes=3 * MIB), "healthy",
     "rebalancing: 3 blocks (3.00 MiB) to node-c, 3.0 s to go"),
    (AuditCounts(displaced_blocks=1, displaced_bytes=7), "healthy",
     "no free space for 1 block (7 B) on node-c, so other nodes hold them; add space, or add a node"),
])
def test_verdict_for_each_block_state(counts: AuditCounts, verdict: str, reason: str) -> None:
    health = health_of({**HEALTHY, "node-c": counts})
    assert (health.verdict, health.reasons[0]) == (verdict, reason)


def test_worst_verdict_comes_first() -> None:
    health = health_of({
        "node-a": AuditCounts(below_blocks=9, below_bytes=9, single_blocks=3, single_bytes=3, silent_blocks=2),
        "node-b": AuditCounts(below_blocks=1, below_bytes=1, lost_blocks=1, lost_bytes=1),
    })
    assert health.verdict == "lost"
    assert [reason.split()[0] for reason in health.reasons] == ["1", "2", "3", "10"]


def test_disk_fault_degrades() -> None:
    health = health_of(
        away=(DownMember("node-d", -3.0, "read-only file system"), DownMember("node-c", 480.0, "it does not answer"))
    )
    assert health.verdict == "degraded"
    assert health.reasons[:2] == (
        "the disk of node-d rejects writes, read-only file system; its shards have been reassigned; repair it",
        "the disk of node-c rejects writes, it does not answer; its shards are taken over in 8 m unless it comes back",
    )


def test_dead_member_degrades_and_shows_takeover() -> None:
    health = health_of(away=(DownMember("node-d", -3.0), DownMember("node-c", 480.0)))
    assert health.verdict == "degraded"
    assert health.reasons == (
        "dead: node-d; its shards have been reassigned; bring it back, or `forget` it",
        "dead: node-c; its shards are taken over in 8 m unless it comes back",
    )


def test_unavailable_blocks_name_missing_members() -> None:
    health = health_of(
        {"node-a": AuditCounts(silent_blocks=1, silent_bytes=1)}, (DownMember("node-d", 5),), ("node-c",)
    )
    assert health.reasons[0].endswith("bring back node-c, node-d")


def test_unresponsive_member_degrades() -> None:
    health = health_of(silent=("node-d", "node-c"))
    assert (health.verdict, health.time_to_go_s) == ("degraded", None)
    assert health.reasons == ("no answer from node-c, node-d: these counts omit their missing blocks",)


def test_hints_do_not_change_the_verdict() -> None:
    health = health_of(wanted=2, is_current=False)
    assert health == Health("healthy", (
        "3 replicas are configured, but the current members can hold only 2",
        "the audit has not caught up with the latest change yet",
    ), 0, 0.0)


# --- what is left, and how long it takes -------------------------------------------------------------

def test_eta_follows_slowest_node() -> None:
    health = health_of({
        "node-a": AuditCounts(missing_blocks=1, missing_bytes=10 * MIB, below_blocks=2, below_bytes=35 * MIB),
        "node-b": AuditCounts(missing_blocks=1, missing_bytes=20 * MIB),
    }, rate=2 * MIB)
    assert (health.left_bytes, health.time_to_go_s) == (35 * MIB, 10.0)
    assert "being restored: 2 blocks (30.0 MiB) to node-a, node-b, 10 s to go" in health.reasons


def test_eta_includes_wait_for_takeover() -> None:
    counts = {"node-a": AuditCounts(below_blocks=2, below_bytes=20 * MIB), "node-b": AuditCounts()}
    health = health_of(counts, away=(DownMember("node-d", 600.0), DownMember("node-c", 100.0)))
    assert (health.left_bytes, health.time_to_go_s) == (20 * MIB, 110.0), "two nodes share 20 MiB at 1 MiB/s each"


@pytest.mark.parametrize("counts", [
    AuditCounts(lost_blocks=1, lost_bytes=1, below_blocks=1, below_bytes=1, missing_blocks=1, missing_bytes=1),
    AuditCounts(silent_blocks=1, silent_bytes=1, below_blocks=1, below_bytes=1),
])
def test_no_eta_for_lost_or_unavailable_blocks(counts: AuditCounts) -> None:
    assert health_of({"node-a": counts}).time_to_go_s is None


DOWN = st.lists(st.builds(DownMember, st.sampled_from(["node-x", "node-y"]), st.floats(-1e6, 1e6)), max_size=3)


@pytest.mark.trouble
@given(st.dictionaries(st.sampled_from(["a", "b", "c"]), COUNTS), DOWN, st.lists(st.just("node-z"), max_size=1),
       st.integers(1, 5), st.integers(1, 2**30), st.booleans())
def test_verdict_invariants(
    counts: dict[str, AuditCounts], away: list[DownMember], silent: list[str], wanted: int, rate: int, is_current: bool
) -> None:
    health = evaluate(counts, away, silent, wanted, 3, rate, is_current)
    sums = total(counts.values())
    assert (health.verdict == "lost") == (sums.lost_blocks > 0)
    assert health.verdict == "healthy" or health.reasons
    assert health.left_bytes == max(sums.below_bytes, sums.missing_bytes)
    assert health.time_to_go_s is None or health.time_to_go_s >= 0
    if health.verdict == "healthy":
        assert not (away or silent or sums.below_blocks or sums.single_blocks or sums.silent_blocks)
    assert evaluate(counts, away, silent, 1, 3, rate, not is_current).verdict == health.verdict


def test_eta_before_repair_starts() -> None:
    health = health_of({"node-a": AuditCounts(below_blocks=1, below_bytes=2**20), "node-b": AuditCounts()})
    assert health.time_to_go_s == pytest.approx(0.5)


def test_unaudited_node_degrades() -> None:
    health = evaluate({"node-a": AuditCounts()}, [], [], 2, 2, MIB, True, unaudited=["node-a"])
    assert health.verdict == "degraded"
    assert "node-a" in health.reasons[0]


def test_only_temporary_problems_block_stopping() -> None:
    def check(others: int, quorum: int, *away: str, only_here: int = 0) -> tuple[list[str], list[str]]:
        return check_stop(only_here, only_here, 0, True, others, quorum, away)

    assert check(2, 2) == ([], [])
    reasons, remarks = check(1, 2, "c")
    assert ("bring back c first" in reasons[0], remarks) == (True, [])
    reasons, remarks = check(1, 2)
    assert (reasons, "until this one is back" in remarks[0]) == ([], True), "a cluster of two: no time is better"
    assert check(2, 2, only_here=3)[0] == ["3 blocks (3 B) are on no other member that answers"]


def test_one_way_link_degrades() -> None:
    health = evaluate({"a": AuditCounts()}, [], [], 2, 2, 1, True, one_way=[OneWayLink("c", "a, b", "10.0.0.3:4801")])
    assert health.verdict == "degraded"
    assert "c reaches a, b, and cannot be reached at 10.0.0.3:4801" in health.reasons[0]


def test_no_eta_for_full_disk() -> None:
    counts = {"a": AuditCounts(below_blocks=1, below_bytes=9), "c": AuditCounts(missing_blocks=1, missing_bytes=9)}
    health = evaluate(counts, [], [], 3, 3, 1000, True, full=["c"])
    assert health.time_to_go_s is None and "c has no free space" in str(health.reasons)
