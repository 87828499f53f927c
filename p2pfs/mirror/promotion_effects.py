"""Lists what a promotion would switch on, and which of that the source has changed within the retention.

Every value here is the source's. It is only shown, so that none can make a promotion fail.
"""

import collections
import dataclasses
import functools
import re
from collections.abc import Callable, Iterable, Iterator
from operator import methodcaller
from typing import Any

from p2pfs.access.key_format import KEY, KEY_KINDS
from p2pfs.access.revocations import access_key_id
from p2pfs.buckets import object_lock
from p2pfs.buckets.lifecycle import Rule, active_rules, due_versions, is_filtered, removes_noncurrent
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import BUCKET, VERSION_KINDS, dump_value, object_of
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.pins import Pin
from p2pfs.formats.problems import printable_text
from p2pfs.mirror import point_in_time
from p2pfs.mirror.copy_reader import as_of_text
from p2pfs.mirror.copy_writer import Copy
from p2pfs.mirror.point_in_time import Span
from p2pfs.mirror.promotion import MAX_MASTER_KEYS
from p2pfs.mirror.report import entry
from p2pfs.mirror.restore import Entries
from p2pfs.mirror.source_rows import MAX_DATE_MS, source_fields
from p2pfs.mirror.verbs import MirrorEntry
from p2pfs.restore.pin_rows import PIN, PIN_GROUPS, pin_of
from p2pfs.units import exact_duration, format_size, format_time

_WITHOUT_EFFECT = frozenset(("at", "tags", "notification_spellings"))
_TITLES = {"lock": "object-lock", "block": "public-access-block", "notifications": "event-rules"}
_VERSION_TEXTS = {"acl": "with an ACL", "lifted-lock": "whose lock was lifted or shortened"}
_MAY_MATTER = re.compile('"(lock|acl|seal)"')
"""Spares most versions from being parsed."""
Aspect = Callable[[dict[str, Any]], object]


@dataclasses.dataclass
class _Tally:
    """Versions that have something in common."""

    count: int = 0
    size: int = 0
    changes: tuple[int, ...] = ()
    """The first and the last epoch in which one of them changed."""

    def add(self, size: int, changes: Iterable[int] = ()) -> None:
        epochs = [*self.changes, *changes]
        self.count, self.size = self.count + 1, self.size + size
        self.changes = (min(epochs), max(epochs)) if epochs else ()

    def __str__(self) -> str:
        return f"{self.count} version{'s' * (self.count != 1)} ({format_size(self.size)})"


class Effects:
    """The effects of promoting one state."""

    def __init__(self, copy: Copy, epoch: int) -> None:
        self._copy, self._epoch = copy, epoch
        self._now_ms = copy.site.clock.now_ms()
        self._retain_ms = int(1000 * copy.mirror.retain_s)
        self._baseline = self._find_baseline()
        self._checkpoint_before = functools.lru_cache(1024)(copy.checkpoint_before)
        self._clean_ms: list[int] = []
        """The time of the last state without any change listed so far, if there was a change."""
        self._master_keys: dict[str, _Tally] = collections.defaultdict(_Tally)
        self._first_uses: dict[str, int] = {}

    def entries(self) -> Entries:
        """Yield the settings of buckets, the locks and ACLs of their versions, keys, and pins that expire."""
        if self._copy.has_alert:
            # Its state may have expired, or the alert may be from a version that did not record it.
            intact = max(self._copy.progress.intact_epoch, min(it.epoch for it in self._copy.checkpoints()))
            if intact < self._epoch:
                text = "much of the data was deleted, overwritten or set to expire"
                yield self._entry("mass-deletion", self._copy.mirror.name, text, [intact + 1])
        for life in self._lives([BUCKET]):
            if (bucket := self._then(life)) and bucket.row.row_key.key in self._copy.buckets:
                yield from self._bucket(bucket, life)
        for fingerprint, uses in sorted(self._master_keys.items()):
            changes = self._recent([self._first_uses[fingerprint]])
            yield self._entry("master-key", printable_text(fingerprint), f"encrypts {uses}", changes)
        for life in self._lives(KEY_KINDS):
            key, changes = self._then(life), self._changes(life, source_fields)
            newest = {access_key_id(it.row) for it in life if it.includes(self._copy.progress.epoch)}
            if key or changes:
                key = key if key and access_key_id(key.row) in newest else None  # see `promotion._key_states`
                text = _key_text(key.value) if key else "removed"
                yield self._entry(KEY, printable_text(life[0].row.row_key.key), text, changes)
        for versions in self._lives([PIN], PIN_GROUPS):
            for life in _grouped(versions, lambda it: it["cid"]).values():
                yield from self._pin(life)
            yield None

    def advice(self) -> Entries:
        """After `entries`, yield the command that promotes without the changes, if there were any."""
        name = self._copy.mirror.name
        for at_ms in self._clean_ms:
            yield MirrorEntry("advice", "mirror", name, reason=(
                "each time after `changed` is that of the last state without the change. To promote without any of "
                f"them, and without later data: p2pfs-cli mirror promote --as-of={as_of_text(at_ms)} {name}"
            ))

    def _find_baseline(self) -> int:
        """Return the state from which changes count. An alert may be older than the retention, and so is its cause."""
        epoch = self._epoch
        for it in self._copy.checkpoints():
            if it.at_ms <= self._copy.mirror.created_ms:  # the adopted buckets, which the source never had like that
                break
            epoch = it.epoch
            if it.closed_ms <= self._now_ms - self._retain_ms and not self._copy.has_alert:
                break
        return epoch

    def _lives(self, kinds: tuple[str, ...] | list[str], groups: Iterable[str] = ("",)) -> Iterator[list[Span]]:
        return (point_in_time.spans(*it) for it in self._copy.histories(kinds, groups))

    def _then(self, life: list[Span]) -> Span | None:
        return next((it for it in life if it.includes(self._epoch)), None)

    def _recent(self, epochs: Iterable[int]) -> list[int]:
        return [it for it in epochs if self._baseline < it <= self._epoch]

    def _changes(self, life: list[Span], aspect: Aspect) -> list[int]:
        return self._recent(point_in_time.changes(life, aspect))

    def _edits(self, life: list[Span], field: str) -> list[int]:
        """Like `_changes` for a field, without the creation: what is new and expires takes nothing away."""
        created = min(it.start for it in life)
        return [it for it in self._changes(life, methodcaller("get", field)) if it != created]

    def _entry(self, kind: str, name: str, text: str, changes: Iterable[int]) -> MirrorEntry:
        epochs = sorted(changes)
        states = sorted({it.at_ms for it in map(self._checkpoint_before, epochs[:1] + epochs[-1:]) if it})
        if not states:
            return MirrorEntry("takes-effect", kind, name, reason=text)
        self._clean_ms = [min(states + self._clean_ms)]
        when = ", and last after ".join(map(as_of_text, states))
        return MirrorEntry("changed", kind, name, reason=f"{text}; changed after {when}")

    def _bucket(self, bucket: Span, life: list[Span]) -> Entries:
        name = bucket.row.row_key.key
        rules, due, soon = active_rules(bucket.value.get("lifecycle", ())), _Tally(), _Tally()
        tallies: dict[tuple[str, bool], _Tally] = collections.defaultdict(_Tally)
        locked_until: dict[bool, int] = collections.defaultdict(int)
        for current, retained in self._copy.histories(VERSION_KINDS, [name]):
            yield None
            if not rules and not any(_MAY_MATTER.search(it.value or "") for it in (*current, *retained)):
                continue
            spans = point_in_time.spans(current, retained)
            self._note_master_keys(spans)
            by_id = _grouped(spans, lambda it: it["id"])
            for version in by_id.values():
                for aspect, it in self._restrictions(version):
                    changes = self._changes(version, methodcaller("get", aspect.removeprefix("lifted-")))
                    tallies[aspect, bool(changes)].add(it.value.get("size", 0), changes)
                    if aspect == "lock":
                        locked_until[bool(changes)] = max(locked_until[bool(changes)], _lock_end_ms(it.value["lock"]))
            if rules:
                at_epoch = point_in_time.arranged(it.row for it in spans if it.includes(self._epoch))
                versions = list(map(object_of, at_epoch))
                for tally, at_ms in ((due, self._now_ms), (soon, self._now_ms + self._retain_ms)):
                    for obj in due_versions(rules, versions, at_ms):
                        tally.add(obj.size, self._edits(by_id[obj.id], "tags"))
        retention = exact_duration(self._copy.mirror.retain_s)
        for setting in sorted({it for span in life for it in source_fields(span.value)} - _WITHOUT_EFFECT):
            value, changes = bucket.value.get(setting), self._changes(life, methodcaller("get", setting))
            if value or changes:
                text = _setting_text(setting, value) if value else "removed"
                if setting == "lifecycle" and rules:
                    text += f"; expires {due} at once, and {soon} within {retention}"
                    changes += soon.changes
                yield self._entry(_TITLES.get(setting) or printable_text(setting), SCHEME + name, text, changes)
        for (aspect, is_changed), tally in sorted(tallies.items()):
            text = _VERSION_TEXTS.get(aspect) or f"locked, some {_until_text(locked_until[is_changed])}"
            yield self._entry(f"version-{aspect}s", SCHEME + name, f"{tally} {text}", tally.changes)

    def _restrictions(self, version: list[Span]) -> Iterator[tuple[str, Span]]:
        if it := self._then(version):
            if object_lock.is_locked(it.value.get("lock", {}), self._now_ms):
                yield "lock", it
            before = next((span.value for span in version if span.includes(self._baseline)), it.value).get("lock", {})
            if _lock_end_ms(before) > max(self._now_ms, _lock_end_ms(it.value.get("lock", {}))):
                yield "lifted-lock", it
            if it.value.get("acl"):
                yield "acl", it

    def _note_master_keys(self, spans: list[Span]) -> None:
        for it in spans:
            fingerprint = it.value.get("seal", {}).get("master")
            if isinstance(fingerprint, str) and (
                fingerprint in self._first_uses or len(self._first_uses) < MAX_MASTER_KEYS
            ):
                self._first_uses[fingerprint] = min(it.start, self._first_uses.get(fingerprint, it.start))
                if it.includes(self._epoch):
                    self._master_keys[fingerprint].add(it.value.get("size", 0))

    def _pin(self, life: list[Span]) -> Entries:
        if (span := self._then(life)) is None:
            return
        pin, catalog = pin_of(span.row).as_of(self._now_ms), self._copy.site.catalog
        if pin.expires is not None:
            text = f"expires at {format_time(pin.expires / 1000)}"
            yield self._entry(PIN, pin.name, text, self._edits(life, "expires"))._replace(cid=str(pin.cid))
        if pin.removed:
            yield entry("set-aside", span.row, "it has expired")
        elif pin.name and catalog.run(_is_new_version, catalog.catalog, pin):
            yield entry("promoted", span.row, "this cluster's pin of that name becomes an earlier version")


def _is_new_version(catalog: Catalog, pin: Pin) -> bool:
    return catalog.find_name(pin.name) is not None and catalog.record(pin.key) is None


def _grouped(spans: list[Span], by: Aspect) -> dict[object, list[Span]]:
    groups: dict[object, list[Span]] = collections.defaultdict(list)
    for it in spans:
        groups[by(it.value)].append(it)
    return groups


def _lock_end_ms(lock: object_lock.Lock) -> int:
    return MAX_DATE_MS + 1 if object_lock.is_locked(lock, MAX_DATE_MS) else int(lock.get("until", 0))


def _until_text(end_ms: int) -> str:
    return "under a legal hold" if end_ms > MAX_DATE_MS else f"until {format_time(end_ms / 1000)}"


def _key_text(key: dict[str, Any]) -> str:
    limits = {name: key[name] for name in ("bucket", "prefix") if key.get(name)}
    text = f"role {printable_text(key['role'])}, for {dump_value(limits) if limits else 'all buckets'}"
    return text + (f", until {format_time(key['expires'] / 1000)}" if "expires" in key else "")


def _setting_text(setting: str, value: Any) -> str:
    """Show all of a setting on one line, since what is cut off could be the harmful part."""
    if setting == "quota":
        return format_size(value)
    if setting == "lifecycle":
        return "; ".join(map(_rule_text, active_rules(value))) or "no rule is enabled"
    text = " ".join(value.split()) if isinstance(value, str) else dump_value(value)
    return "".join(it if it.isprintable() else "?" for it in text)


def _rule_text(rule: Rule) -> str:
    actions = []
    if "expire_days" in rule:
        actions.append(f"objects at the age of {rule['expire_days']}d")
    elif rule.get("expire_at", 0) > 0:
        actions.append(f"objects from {format_time(min(rule['expire_at'], MAX_DATE_MS) / 1000)}")
    if removes_noncurrent(rule):
        kept = f" beyond the newest {rule['old_kept']}" if rule.get("old_kept") else ""
        actions.append(f"noncurrent versions{kept} after {rule.get('old_days') or 0}d")
    scope = f" under {dump_value(rule['prefix'])}" * bool(rule["prefix"]) + " by tag or size" * is_filtered(rule)
    return f"a rule{scope} removes {' and '.join(actions) or 'only delete markers or unfinished uploads'}"
