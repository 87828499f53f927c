"""Object Lock rules: default retention, deletion of locked versions, and changes of retention."""

from __future__ import annotations

import pytest

from p2pfs.core.meta.object_lock import COMPLIANCE, DAY_MS, GOVERNANCE, by_default, holds, may_become


def test_a_buckets_default_is_for_versions_that_say_nothing() -> None:
    new = {"at": 1000, "size": 1}
    bucket = {"lock": {"is_on": True, "mode": COMPLIANCE, "years": 2}}
    assert by_default(bucket, new) == {**new, "lock": {"mode": COMPLIANCE, "until": 1000 + 730 * DAY_MS}}
    held = {**new, "lock": {"hold": True}}
    assert by_default({"lock": {"is_on": True, "mode": GOVERNANCE, "days": 1}}, held)["lock"] == {
        "hold": True, "mode": GOVERNANCE, "until": 1000 + DAY_MS}
    own = {**new, "lock": {"mode": GOVERNANCE, "until": 5}}
    assert by_default(bucket, own) is own
    assert by_default({"lock": {"is_on": True}}, new) is by_default({}, new) is new


@pytest.mark.parametrize(("lock", "stays", "stays_for_administrators"), [
    ({}, False, False),
    ({"mode": GOVERNANCE, "until": 11}, True, False),
    ({"mode": COMPLIANCE, "until": 11}, True, True),
    ({"mode": COMPLIANCE, "until": 10}, False, False),
    ({"mode": GOVERNANCE, "until": 9, "hold": True}, True, True),
])
def test_who_may_remove(lock: dict[str, object], stays: bool, stays_for_administrators: bool) -> None:
    assert (holds(lock, 10), holds(lock, 10, may_bypass=True)) == (stays, stays_for_administrators)


@pytest.mark.parametrize(("mode", "other", "until", "may", "may_administrator"), [
    (GOVERNANCE, GOVERNANCE, 30, True, True),
    (GOVERNANCE, GOVERNANCE, 15, False, True),
    (GOVERNANCE, COMPLIANCE, 30, False, True),
    (COMPLIANCE, COMPLIANCE, 30, True, True),
    (COMPLIANCE, COMPLIANCE, 15, False, False),
    (COMPLIANCE, GOVERNANCE, 30, False, False),
])
def test_a_retention_only_grows(mode: str, other: str, until: int, may: bool, may_administrator: bool) -> None:
    lock, wanted = {"mode": mode, "until": 20, "hold": True}, {"mode": other, "until": until}
    assert [may_become(lock, wanted, 10, may_bypass) for may_bypass in (False, True)] == [may, may_administrator]
    assert may_become(lock, wanted, 20, False), "its time is over"
    assert may_become({}, wanted, 10, False)
