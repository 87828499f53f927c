"""Converts lifecycle rules between the API's JSON and their stored form, which S3's parser validates."""

from __future__ import annotations

import os
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.gateway.s3.handlers import lifecycle
from p2pfs.gateway.s3.handlers.objects import iso_time
from p2pfs.gateway.s3.xml_documents import document

_NUMBERS = {
    "expire_days": "expire_days", "noncurrent_days": "old_days", "noncurrent_kept": "old_kept",
    "abort_days": "abort_days",
}
"""The stored name of each integer field."""
_STORED_FIELDS = {"id", "prefix", "is_enabled", "is_older", "expire_at", "expire_marks", *_NUMBERS.values()}


class LifecycleRule(NamedTuple):
    """A lifecycle rule."""

    id: str = ""
    """Random if a new rule has none."""
    prefix: str = ""
    is_enabled: bool = True
    expire_days: int | None = None
    """Delete objects of this age."""
    expire_date: str | None = None
    """Delete all objects from this day on, such as `2030-01-31`."""
    expire_markers: bool = False
    """Remove delete markers that hide no version."""
    noncurrent_days: int | None = None
    """Remove versions that have been noncurrent for this long."""
    noncurrent_kept: int | None = None
    """Keep this many of the newest noncurrent versions."""
    abort_days: int | None = None
    """Abort unfinished uploads of this age."""


def from_stored(stored: dict[str, Any]) -> LifecycleRule:
    """Convert a stored rule."""
    numbers: dict[str, Any] = {name: stored.get(field) for name, field in _NUMBERS.items()}
    return LifecycleRule(
        stored["id"], stored["prefix"], stored["is_enabled"], expire_markers=bool(stored.get("expire_marks")),
        expire_date=iso_time(stored["expire_at"])[:10] if "expire_at" in stored else None, **numbers,
    )


def with_rule(rules: list[dict[str, Any]], rule: LifecycleRule) -> list[dict[str, Any]]:
    """Add a rule to the stored ones, or replace the one with its ID. Raises UsageError, Refused, S3Error."""
    new = _to_stored(rule._replace(id=rule.id or os.urandom(16).hex()))
    old = next((it for it in rules if it["id"] == new["id"]), None)
    if old is not None and old.keys() - _STORED_FIELDS:
        raise errors.Refused("this rule has parts that this version does not know; change it with an S3 client")
    if old is None and len(rules) >= lifecycle.MAX_RULES:
        raise errors.Refused(f"a bucket can have up to {lifecycle.MAX_RULES} rules")
    return [*rules, new] if old is None else [new if it is old else it for it in rules]


def _to_stored(rule: LifecycleRule) -> dict[str, Any]:
    fields = {field: getattr(rule, name) for name, field in _NUMBERS.items()} | {
        "expire_at": None if rule.expire_date is None else lifecycle.parse_midnight(rule.expire_date),
        "expire_marks": rule.expire_markers or None,
    }
    actions = {name: value for name, value in fields.items() if value is not None}
    if not actions:
        raise errors.UsageError("the rule does nothing: give it a number of days, a date or expire_markers")
    if rule.noncurrent_kept is not None and rule.noncurrent_days is None:
        raise errors.UsageError("noncurrent_kept has no effect without noncurrent_days")
    wanted = {"id": rule.id, "prefix": rule.prefix, "is_enabled": rule.is_enabled, **actions}
    (stored,) = lifecycle.read_rules(document("LifecycleConfiguration", [("Rule", lifecycle.rule_elements(wanted))]))
    if stored != wanted:
        raise errors.UsageError("the id or the prefix has characters that XML lacks, or the id has outer spaces")
    return stored


def losses(rule: LifecycleRule, is_versioned: bool) -> list[str]:
    """Say what a rule will delete."""
    scope = f" under {rule.prefix}" if rule.prefix else ""
    fate = "deleted, and kept as older versions" if is_versioned else "deleted permanently"
    kept = f", except the {rule.noncurrent_kept} newest of each object" if rule.noncurrent_kept else ""
    age = f"{rule.noncurrent_days} days after they were replaced"
    sentences = (
        (rule.expire_days, f"Objects{scope} older than {rule.expire_days} days will be {fate}, existing ones too."),
        (rule.expire_date, f"From {rule.expire_date} on, all objects{scope} will be {fate}."),
        (rule.noncurrent_days, f"Older versions{scope} will be deleted permanently {age}{kept}."),
        (rule.abort_days, f"Unfinished uploads{scope} will be aborted after {rule.abort_days} days."),
    )
    return [text.replace(" 1 days", " 1 day") for applies, text in sentences if applies and rule.is_enabled]
