"""Lifecycle rules: how a bucket's row stores them, which versions they select, and when those expire.

A rule has `id`, `prefix`, `is_enabled` and its actions. It may filter by `tags`, `size_above` and `size_below`. Version
0.1 would ignore these three and delete too much, so such a rule is stored as `filtered`, inside a disabled rule that
has no action.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from p2pfs.core.buckets.rows import Object

DAY_MS = 24 * 3600 * 1000
FILTERS = frozenset(("tags", "size_above", "size_below"))
FIELDS = FILTERS | {
    "id", "prefix", "is_enabled", "is_older", "has_empty_prefix", "expire_days", "expire_at", "expire_marks",
    "old_days", "old_kept", "abort_days",
}
"""The fields that this version knows. `is_older` and `has_empty_prefix` only record how the XML was written."""

Rule = dict[str, Any]


def is_filtered(rule: Rule) -> bool:
    """Return whether a rule filters by tag or size."""
    return not FILTERS.isdisjoint(rule)


def pack(rule: Rule) -> Rule:
    """Return the form in which a rule is stored."""
    if not is_filtered(rule):
        return rule
    inner = {name: value for name, value in rule.items() if name not in ("id", "prefix")}
    return {"id": rule["id"], "prefix": rule["prefix"], "is_enabled": False, "filtered": inner}


def unpack(stored: Rule) -> Rule:
    """Undo `pack`."""
    if "filtered" not in stored:
        return stored
    return {name: value for name, value in (stored | stored["filtered"]).items() if name != "filtered"}


def active_rules(stored: Iterable[Rule]) -> list[Rule]:
    """Return the enabled rules, except those with an unknown field, which may be a filter of a later version."""
    return [rule for rule in map(unpack, stored) if rule.get("is_enabled") and rule.keys() <= FIELDS]


def passes_filters(rule: Rule, obj: Object) -> bool:
    """Return whether a version passes the rule's filters by tag and size.

    Both bounds are exclusive. A delete marker has neither tags nor a size, and passes no such filter.
    """
    if not is_filtered(rule):
        return True
    return (
        bool(obj.cid) and rule.get("size_above", -1) < obj.length < rule.get("size_below", obj.length + 1)
        and rule.get("tags", {}).items() <= obj.tags.items()
    )


def due_ms(at_ms: int, days: int) -> int:
    """Return the time `days` after `at_ms`, rounded up to the next midnight UTC as Amazon S3 does."""
    return (at_ms // DAY_MS + days + 1) * DAY_MS


def expiration_ms(rule: Rule, obj: Object) -> int | None:
    """Return when the rule expires the current version of a key, or None if it does not."""
    if not obj.key.startswith(rule["prefix"]) or not passes_filters(rule, obj):
        return None
    if "expire_days" in rule:
        return due_ms(obj.at, rule["expire_days"])
    at_ms: int = rule.get("expire_at", 0)
    return at_ms if at_ms > 0 else None
