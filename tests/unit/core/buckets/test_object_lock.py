"""Object Lock rules: default retention, deletion of locked versions, and changes of retention."""

from __future__ import annotations

import pytest

from p2pfs.core.buckets.object_lock import COMPLIANCE, DAY_MS, GOVERNANCE, is_locked, may_change_lock, with_default_lock


def test_default_retention_applies_without_own_mode() -> None:
    new = {"at": 1000, "size": 1}
    bucket = {"lock": {"is_on": True, "mode": COMPLIANCE, "years": 2}}
    assert with_default_lock(bucket, new) == {**new, "lock": {"mode": COMPLIANCE, "until": 1000 + 730 * DAY_MS}}
    held = {**new, "lock": {"hold": True}}
    assert with_default_lock({"lock": {"is_on": True, "mode": GOVERNANCE, "days": 1}}, held)["lock"] == {
        "hold": True, "mode": GOVERNANCE, "until": 1000 + DAY_MS}
    own = {**new, "lock": {"mode": GOVERNANCE, "until": 5}}
    assert with_default_lock(bucket, own) is own
    assert with_default_lock({"lock": {"is_on": True}}, new) is with_default_lock({}, new) is new


@pytest.mark.parametrize(("lock", "stays", "stays_for_administrators"), [
    ({}, False, False),
    ({"mode": GOVERNANCE, "until": 11}, True, False),
    ({"mode": COMPLIANCE, "until": 11}, True, True),
    ({"mode": COMPLIANCE, "until": 10}, False, False),
    ({"mode": GOVERNANCE, "until": 9, "hold": True}, True, True),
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
