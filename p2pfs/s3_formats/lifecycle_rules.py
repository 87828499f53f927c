"""Converts lifecycle rules between the API's JSON and their stored form, which S3's parser validates."""

import os
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.lifecycle import FIELDS, Rule, pack, removes_surplus, unpack
from p2pfs.s3_formats import lifecycle_xml
from p2pfs.s3_formats.xml_documents import document, iso_time

_NUMBERS = {
    "expire_days": "expire_days", "noncurrent_days": "old_days", "noncurrent_kept": "old_kept",
    "abort_days": "abort_days",
}
"""The stored name of each integer field."""


class Tag(NamedTuple):
    """A tag that an object must have."""

    key: str
    value: str = ""


class LifecycleRule(NamedTuple):
    """A lifecycle rule."""

    id: str = ""
    """Random if a new rule has none."""
    prefix: str = ""
    is_enabled: bool = True
    expire_days: int | None = None
    """Delete objects of this age, and delete markers of this age that hide no version."""
    expire_date: str | None = None
    """Delete all objects from this day on, such as `2030-01-31`."""
    expire_markers: bool = False
    """Remove delete markers that hide no version."""
    noncurrent_days: int | None = None
    """Remove versions that have been noncurrent for this long."""
    noncurrent_kept: int | None = None
    """Keep this many of the newest noncurrent versions. Without `noncurrent_days`, remove the others at once."""
    abort_days: int | None = None
    """Abort unfinished uploads of this age."""
    tags: list[Tag] = []  # noqa: RUF012 - never changed
    """Only objects and versions with all of these tags."""
    larger_than_bytes: int | None = None
    """Only objects and versions above this size."""
    smaller_than_bytes: int | None = None
    """Only objects and versions below this size."""

    @property
    def is_filtered(self) -> bool:
        """Whether the rule filters by tag or size."""
        return bool(self.tags) or self.larger_than_bytes is not None or self.smaller_than_bytes is not None


def from_stored(stored: Rule) -> LifecycleRule:
    """Convert a stored rule."""
    stored = unpack(stored)
    numbers: Rule = {name: stored.get(field) for name, field in _NUMBERS.items()}
    if numbers["noncurrent_days"] is None and not removes_surplus(stored):
        numbers["noncurrent_kept"] = None  # an older version stored it, and it has no effect
    return LifecycleRule(
        stored["id"], stored["prefix"], stored["is_enabled"], expire_markers=bool(stored.get("expire_marks")),
        expire_date=iso_time(stored["expire_at"])[:10] if "expire_at" in stored else None, **numbers,
        tags=[Tag(*it) for it in stored.get("tags", {}).items()], larger_than_bytes=stored.get("size_above"),
        smaller_than_bytes=stored.get("size_below"),
    )


def with_rule(rules: list[Rule], rule: LifecycleRule) -> list[Rule]:
    """Add a rule to the stored ones, or replace the one with its ID. Raises UsageError, Refused, S3Error."""
    new = _to_stored(rule._replace(id=rule.id or os.urandom(16).hex()))
    old = next((it for it in rules if it["id"] == new["id"]), None)
    if old is not None and unpack(old).keys() - FIELDS:
        raise errors.Refused("this rule has parts that this version does not know; change it with an S3 client")
    if old is None and len(rules) >= lifecycle_xml.MAX_RULES:
        raise errors.Refused(f"a bucket can have up to {lifecycle_xml.MAX_RULES} rules")
    return [*rules, new] if old is None else [new if it is old else it for it in rules]


def _to_stored(rule: LifecycleRule) -> dict[str, object]:
    fields = {field: getattr(rule, name) for name, field in _NUMBERS.items()} | {
        "expire_at": None if rule.expire_date is None else lifecycle_xml.parse_midnight(rule.expire_date),
        "expire_marks": rule.expire_markers or None,
    }
    actions = {name: value for name, value in fields.items() if value is not None}
    if not actions:
        raise errors.UsageError("the rule does nothing: give it days, a date, noncurrent_kept or expire_markers")
    tags = {tag.key: tag.value for tag in rule.tags}
    if len(tags) < len(rule.tags):
        raise errors.UsageError("two tags have the same key")
    filters = {"tags": tags or None, "size_above": rule.larger_than_bytes, "size_below": rule.smaller_than_bytes}
    wanted = {"id": rule.id, "prefix": rule.prefix, "is_enabled": rule.is_enabled, **actions}
    wanted |= {name: value for name, value in filters.items() if value is not None}
    xml = document("LifecycleConfiguration", [("Rule", lifecycle_xml.rule_elements(wanted))])
    (stored,) = lifecycle_xml.read_rules(xml)
    if stored != wanted:
        raise errors.UsageError("the id, the prefix or a tag has characters that XML lacks, or the id has outer spaces")
    return pack(stored)


def losses(rule: LifecycleRule, is_versioned: bool) -> list[str]:
    """Say what a rule will delete."""
    conditions = [
        *([f"under {rule.prefix}"] if rule.prefix else []), *(f"tagged {it.key}={it.value}" for it in rule.tags),
        *(f"{word} than {size:,} bytes" for word, size in (
            ("larger", rule.larger_than_bytes), ("smaller", rule.smaller_than_bytes)) if size is not None),
    ]
    scope = f" {', '.join(conditions)}{',' * rule.is_filtered}" if conditions else ""
    fate = "deleted, and kept as older versions" if is_versioned else "deleted permanently"
    kept = f", except the {rule.noncurrent_kept} newest of each object" if rule.noncurrent_kept else ""
    age = f"{rule.noncurrent_days} days after they were replaced" if rule.noncurrent_days else "within minutes"
    sentences = (
        (rule.expire_days, f"Objects{scope} older than {rule.expire_days} days will be {fate}, existing ones too."),
        (rule.expire_date, f"From {rule.expire_date} on, all objects{scope} will be {fate}."),
        (rule.noncurrent_days or kept, f"Older versions{scope} will be deleted permanently {age}{kept}."),
        (rule.abort_days, f"Unfinished uploads{scope} will be aborted after {rule.abort_days} days."),
    )
    return [text.replace(" 1 days", " 1 day") for applies, text in sentences if applies and rule.is_enabled]
