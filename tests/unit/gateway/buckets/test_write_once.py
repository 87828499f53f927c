"""A `backup` key's repeat of an object renews its age and its lock, and never weakens the lock."""

import contextlib
from pathlib import Path
from typing import Any

import pytest

from p2pfs.buckets.object_lock import COMPLIANCE, DAY_MS, GOVERNANCE
from p2pfs.s3_formats.error_codes import S3Error
from tests.unit.gateway.buckets.local_node import LocalNode


def lock(mode: str, day: int, **more: Any) -> dict[str, Any]:
    return {"mode": mode, "until": 1000 + day * DAY_MS, **more}


def test_a_late_repeat_renews_the_default_retention_and_the_age(tmp_path: Path) -> None:
    settings = {"is_on": True, "mode": COMPLIANCE, "days": 30}
    with contextlib.closing(LocalNode(tmp_path, versioning="Enabled", lock=settings)) as node:
        node.backend = node.backend.without_overwrites()
        node.put()
        [first] = node.history()
        node.now_ms += 5000
        node.put()
        assert node.history() == [first], "a retry"
        node.now_ms = 1000 + 40 * DAY_MS
        node.put()
        [renewed] = node.history()
        assert (renewed.version_id, renewed.at, renewed.lock) == (first.version_id, node.now_ms, lock(COMPLIANCE, 70))


@pytest.mark.parametrize(("old", "asked", "kept"), [
    ({}, {}, {}),
    ({}, lock(GOVERNANCE, 30), lock(GOVERNANCE, 30)),
    (lock(COMPLIANCE, 30, hold=True), lock(COMPLIANCE, 40), lock(COMPLIANCE, 40, hold=True)),
    (lock(COMPLIANCE, 30), {"hold": True}, lock(COMPLIANCE, 30, hold=True)),
    (lock(GOVERNANCE, 30), lock(GOVERNANCE, 20), lock(GOVERNANCE, 30)),
    (lock(COMPLIANCE, 30), lock(GOVERNANCE, 20), lock(COMPLIANCE, 30)),
    (lock(COMPLIANCE, 5), lock(GOVERNANCE, 20), lock(GOVERNANCE, 20)),
    (lock(COMPLIANCE, 30), lock(GOVERNANCE, 40), None),
    (lock(GOVERNANCE, 30), lock(COMPLIANCE, 20), None),
])
def test_the_lock_after_a_repeat_on_day_ten(
    tmp_path: Path, old: dict[str, Any], asked: dict[str, Any], kept: dict[str, Any] | None
) -> None:
    with contextlib.closing(LocalNode(tmp_path, versioning="Enabled", lock={"is_on": True})) as node:
        node.backend = node.backend.without_overwrites()
        node.put(lock=old)
        node.now_ms += 10 * DAY_MS
        with pytest.raises(S3Error, match="AccessDenied") if kept is None else contextlib.nullcontext():
            node.put(lock=asked)
        assert [(it.at, it.lock) for it in node.history()] == [(1000, old) if kept is None else (node.now_ms, kept)]
