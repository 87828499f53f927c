"""Object Lock rules: default retention, deletion of locked versions, and changes of retention."""

import pytest

from p2pfs.buckets.object_lock import (
    COMPLIANCE,
    DAY_MS,
    GOVERNANCE,
    is_locked,
    may_change_lock,
    with_default_retention,
)


def test_default_retention_applies_without_own_mode() -> None:
    years, days = {"is_on": True, "mode": COMPLIANCE, "years": 2}, {"is_on": True, "mode": GOVERNANCE, "days": 1}
    assert with_default_retention(years, {}, 1000) == {"mode": COMPLIANCE, "until": 1000 + 730 * DAY_MS}
    assert with_default_retention(days, {"hold": True}, 1000) == {
        "hold": True, "mode": GOVERNANCE, "until": 1000 + DAY_MS}
    own = {"mode": GOVERNANCE, "until": 5}
    assert with_default_retention(years, own, 1000) == own
    assert with_default_retention({"is_on": True}, {}, 1000) == with_default_retention({}, {}, 1000) == {}


@pytest.mark.parametrize(("lock", "stays", "stays_for_administrators"), [
    ({}, False, False),
    ({"mode": GOVERNANCE, "until": 11}, True, False),
    ({"mode": COMPLIANCE, "until": 11}, True, True),
    ({"mode": COMPLIANCE, "until": 10}, False, False),
    ({"mode": GOVERNANCE, "until": 9, "hold": True}, True, True),
    ({"mode": GOVERNANCE, "until": 9, "hold_of_a_later_version": 1}, True, True),
])
def test_lock_forbids_deletion(lock: dict[str, object], stays: bool, stays_for_administrators: bool) -> None:
    assert (is_locked(lock, 10), is_locked(lock, 10, may_bypass=True)) == (stays, stays_for_administrators)


@pytest.mark.parametrize(("mode", "other", "until", "may", "may_administrator"), [
    (GOVERNANCE, GOVERNANCE, 30, True, True),
    (GOVERNANCE, GOVERNANCE, 15, False, True),
    (GOVERNANCE, COMPLIANCE, 30, False, True),
    (COMPLIANCE, COMPLIANCE, 30, True, True),
    (COMPLIANCE, COMPLIANCE, 15, False, False),
    (COMPLIANCE, GOVERNANCE, 30, False, False),
])
def test_a_retention_only_grows(mode: str, other: str, until: int, may: bool, may_administrator: bool) -> None:
    lock, new_lock = {"mode": mode, "until": 20, "hold": True}, {"mode": other, "until": until}
    assert [may_change_lock(lock, new_lock, 10, may_bypass) for may_bypass in (False, True)] == [may, may_administrator]
    assert may_change_lock(lock, new_lock, 20, False), "its time is over"
    assert may_change_lock({}, new_lock, 10, False)
