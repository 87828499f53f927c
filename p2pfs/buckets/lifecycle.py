"""Lifecycle rules: how a bucket's row stores them, which versions they select, and when those expire.

A rule has `id`, `prefix`, `is_enabled` and its actions. It may filter by `tags`, `size_above` and `size_below`. Version
0.1 would ignore these three and delete too much, so such a rule is stored as `filtered`, inside a disabled rule that
has no action.

Two actions are implied: `old_kept` without `old_days` removes versions at once, and `expire_days` removes lone delete
markers. Rules that older versions have stored do neither. So `pack` marks an implied action with a null in `old_days`
or `expire_marks`. Older versions read a null as absent and apply the rest of the rule; a new field would disable it.
"""

import itertools
from collections.abc import Iterable, Sequence
from typing import Any

from p2pfs.buckets import object_lock
from p2pfs.buckets.rows import Object

DAY_MS = 24 * 3600 * 1000
FILTERS = frozenset(("tags", "size_above", "size_below"))
ACTIONS = frozenset(("expire_days", "expire_at", "expire_marks", "old_days", "old_kept", "abort_days"))
FIELDS = FILTERS | ACTIONS | {"id", "prefix", "is_enabled", "is_older", "has_empty_prefix"}
"""The fields that this version knows. `is_older` and `has_empty_prefix` only record how the XML was written."""
_COUNTS = ("expire_days", "old_days", "old_kept", "abort_days")

Rule = dict[str, Any]


def is_filtered(rule: Rule) -> bool:
    """Return whether a rule filters by tag or size."""
    return not FILTERS.isdisjoint(rule)


def pack(rule: Rule) -> Rule:
    """Return the form in which a rule is stored when it is put."""
    if "old_kept" in rule:
        rule = rule | {"old_days": rule.get("old_days")}
    if not is_filtered(rule):
        return rule | {"expire_marks": rule.get("expire_marks")} if "expire_days" in rule else rule
    inner = {name: value for name, value in rule.items() if name not in ("id", "prefix")}
    return {"id": rule["id"], "prefix": rule["prefix"], "is_enabled": False, "filtered": inner}


def unpack(stored: Rule) -> Rule:
    """Undo `pack`, except for its nulls."""
    if "filtered" not in stored:
        return stored
    return {name: value for name, value in (stored | stored["filtered"]).items() if name != "filtered"}


def active_rules(stored: Iterable[Rule]) -> list[Rule]:
    """Return the enabled rules, except those with an unknown field, which may be a filter of a later version."""
    rules = (unpack(it) for it in stored if isinstance(it, dict) and isinstance(it.get("filtered", {}), dict))
    return [rule for rule in rules if rule.get("is_enabled") and rule.keys() <= FIELDS and _is_sound(rule)]


def _is_sound(rule: Rule) -> bool:
    """A rule from a backup or a mirror may be anything, and could delete too early or stop the pass for all buckets."""
    counts = (rule.get(name, 0) for name in _COUNTS if name != "old_days" or not removes_surplus(rule))
    return (
        isinstance(rule.get("prefix"), str) and isinstance(rule.get("tags", {}), dict)
        and all(type(it) is int and 0 <= it < 2**62 for it in counts)
        and all(type(rule.get(name, 0)) is int for name in ("expire_at", "size_above", "size_below"))
    )


def removes_surplus(rule: Rule) -> bool:
    """Return whether a rule removes the noncurrent versions beyond `old_kept` whatever their age."""
    return rule.get("old_days", 0) is None and bool(rule.get("old_kept"))


def removes_markers(rule: Rule) -> bool:
    """Return whether a rule removes delete markers that hide no version, at once or by their age."""
    return bool(rule.get("expire_marks")) or (rule.get("expire_marks", False) is None and "expire_days" in rule)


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


def removes_noncurrent(rule: Rule) -> bool:
    """Return whether a rule has an action for noncurrent versions."""
    return rule.get("old_days") is not None or removes_surplus(rule)


def is_noncurrent_due(rule: Rule, obj: Object, successor: Object, now_ms: int) -> bool:
    """Return whether a rule that `removes_noncurrent` removes a version which is not among its `old_kept`."""
    # The successor may have been stamped by an older version whose clock was behind.
    is_old = (days := rule.get("old_days")) is None or due_ms(max(successor.at, obj.at), days) <= now_ms
    return is_old and passes_filters(rule, obj) and not object_lock.is_locked(obj.lock, now_ms)


def due_versions(rules: Iterable[Rule], versions: Sequence[Object], now_ms: int) -> list[Object]:
    """Return the content that one pass would delete or hide, given all versions of a key, newest first."""
    due: dict[int, Object] = {}
    for rule in rules:
        if versions and versions[0].key.startswith(rule["prefix"]):
            if (at_ms := expiration_ms(rule, versions[0])) is not None and at_ms <= now_ms:
                due[versions[0].id] = versions[0]
            pairs = itertools.pairwise(versions[rule.get("old_kept", 0) :] if removes_noncurrent(rule) else ())
            due |= {obj.id: obj for successor, obj in pairs if is_noncurrent_due(rule, obj, successor, now_ms)}
    return [it for it in due.values() if it.cid]
