"""Tests the pure parts of the incremental audit: shard sets, verification rounds, and the share of time for walks."""

import math

import pytest

from p2pfs import errors
from p2pfs.repair.audit.affected_shards import format_shards, parse_shards
from p2pfs.repair.audit.audit_schedule import URGENT_S, AuditSchedule, AuditWork, Verification


@pytest.mark.parametrize("shards", [set(), {0}, {5, 4095}, set(range(4096))])
def test_shards_round_trip(shards: set[int]) -> None:
    assert parse_shards(format_shards(shards)) == shards


@pytest.mark.parametrize("value", [None, 1, "", "-1", "0x1", "1\n", "1" * 1025])
def test_invalid_shards_are_refused(value: object) -> None:
    with pytest.raises(errors.ProtocolError):
        parse_shards(value)


def test_verification_covers_each_shard_once_per_period() -> None:
    verification, seen = Verification(0, 0.0), list[int]()
    for now in range(1, 10_001):
        verification, due = verification.advance(now, 9999.5)
        assert len(due) <= 1
        seen += due
    assert seen == list(range(4096))
    assert verification.advance(5.0, 9999.5) == (Verification(0, 5.0), range(0))


@pytest.mark.parametrize(("walk_s", "wait_s"), [(1.0, 3.0), (1000.0, 10_000.0)])
def test_long_walks_take_a_bounded_share_and_do_not_delay_repair(walk_s: float, wait_s: float) -> None:
    schedule = AuditSchedule(0.0)
    schedule.begin(AuditWork.WALK, 0.0)
    schedule.end(AuditWork.WALK, walk_s, False, math.inf)
    schedule.walk_when_affordable(walk_s)
    assert schedule.wait_s(walk_s) == wait_s
    schedule.members_changed(walk_s, is_gc_blocked=True)
    schedule.hurry(walk_s)
    assert schedule.wait_s(walk_s) <= URGENT_S
