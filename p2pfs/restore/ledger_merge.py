"""Merges rows from a backup, or from a discarded history, into the ledger: one transaction for each row.

Versions keep their ids, and so their order. No clock is read: a version with a retention date counts as locked even
after that date.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple, Protocol

from p2pfs import errors
from p2pfs.access.key_format import KEY, KEY_KINDS, KEY_USE, RESTRICTED_KEY, is_restricted
from p2pfs.access.revocations import LOGOUT, REVOKED, SHARE_LINK, WAS_REVOKED, access_key_id, revoked_key
from p2pfs.buckets import object_lock
from p2pfs.buckets.events import event_rules, events
from p2pfs.buckets.master_keys import registry, wrapping
from p2pfs.buckets.names import SCHEME, is_bucket_name, is_utf8, split_name
from p2pfs.buckets.rows import BUCKET, OBJECT, PARITY, PART, UPLOAD, VERSION, is_foreign_id
from p2pfs.cluster.swim.revocation import ID
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger import conflict_rows
from p2pfs.ledger.rows import ABSENT, GAP, INCIDENT, MAX_SEQ, MIN_VERSION, MIRROR, Row, RowKey, Txn, value_of
from p2pfs.protocol import wire
from p2pfs.restore.pin_rows import PIN

EXPORTED_KINDS = (BUCKET, *KEY_KINDS, REVOKED, *registry.ESCROW_KINDS, PARITY, OBJECT, VERSION)
"""The kinds of the ledger's rows in a backup."""
PAGE_ROWS = 500

RESTORED, REPLACED, REMOVED, UNCHANGED, DISCARDED = "restored", "replaced", "removed", "unchanged", "discarded"
KEPT, SKIPPED, MISSING = NOT_APPLIED = "kept", "skipped", "missing"
"""Not applied: the cluster's own row is kept, the row cannot be written, or some of its blocks are missing."""
OUTCOMES = (RESTORED, REPLACED, REMOVED, UNCHANGED, DISCARDED, *NOT_APPLIED)
_OTHER_SETTINGS = "the bucket has other settings now; --force replaces them"
MINOR_DIFFERENCE = "the bucket has other tags, notifications or another quota now; --force replaces them"
"""Clients compare a reason with this text: it is no failure, since no data is exposed or expires because of it."""
_MINOR_SETTINGS = {"at", "tags", "quota", "notifications", "notification_spellings"}
MAX_LOAD_ROWS = 200
"""Limit for one LOAD request, whose response lists every row."""


class RestoreTarget(Protocol):
    """Read access to the current rows of the ledger."""

    def row(self, row_key: RowKey) -> Row | None:
        """Return the row with this key, if any."""

    def after(self, row_key: RowKey, limit: int, until: str | None = None) -> list[Row]:
        """Return up to `limit` following rows of the same kind and bucket."""


class MergePolicy(NamedTuple):
    """Which existing data a restore may replace."""

    settings: bool = False
    """Replace bucket settings and version attributes. They have no timestamp, so either side may be newer."""
    force: bool = False
    """Also replace newer objects and access keys, but never locked versions."""


class RestorePlan(NamedTuple):
    """The outcome of restoring one row, and the transaction that achieves it."""

    outcome: str
    reason: str = ""
    change: Txn = Txn(())
    displaced: tuple[Row, ...] = ()
    """Rows whose values the transaction overwrites or deletes."""
    is_forced: bool = False
    """The displaced rows may be newer than their replacement."""
    unchanged: Row | None = None
    """The existing row, if it stays and has the content of the one to restore. Its lost blocks are still restored."""


class Scope(NamedTuple):
    """Limits an operation to a bucket or a key prefix in it. An empty scope covers everything, including access keys.
    """

    bucket: str = ""
    prefix: str = ""

    @classmethod
    def parse(cls, text: str) -> Scope:
        """Parse `s3://BUCKET/PREFIX` or an empty string. Raises UsageError."""
        if not is_utf8(text):
            raise errors.UsageError("the names of buckets and objects are UTF-8")
        scope = cls(*split_name(text))
        if text and not (text.startswith(SCHEME) and is_bucket_name(scope.bucket)):
            raise errors.UsageError(f"{text[:80]!r} is not {SCHEME}BUCKET or {SCHEME}BUCKET/PREFIX")
        return scope

    def includes(self, row_key: RowKey) -> bool:
        """Return whether a row is in scope. A prefix excludes the bucket's row, and parts, which are not stored under
        their object's key.
        """
        if not self.bucket:
            return True
        if row_key.kind == BUCKET:
            return row_key.key == self.bucket and not self.prefix
        if row_key.kind == PART and self.prefix:
            return False
        return row_key.bucket == self.bucket and row_key.key.startswith(self.prefix)


def is_transient(kind: str) -> bool:
    """Return whether rows of this kind are specific to one cluster, so that an import skips them."""
    kinds = (UPLOAD, PART, INCIDENT, GAP, KEY_USE, LOGOUT, SHARE_LINK, *events.KINDS)
    return kind in kinds or kind.startswith((conflict_rows.PREFIX, MIRROR))


class RowName(NamedTuple):
    """A row as it is shown to users."""

    kind: str
    name: str
    version_id: str


def describe(row: Row) -> RowName:
    """Name a row."""
    kind, bucket, key, version = row.row_key
    name = f"{SCHEME}{key}" if kind == BUCKET else f"{SCHEME}{bucket}/{key}" if bucket and kind != PIN else key
    name = name.removesuffix("/") if kind == PARITY else name
    version_id = ""
    if kind in (OBJECT, VERSION):
        value = value_of(row)
        number = value.get("id", -version)
        version_id = "null" if value.get("is_null") else f"{number:016x}" if type(number) is int and number else ""
        version_id = str(value.get("foreign_id", version_id))
    return RowName(KEY if kind in KEY_KINDS else kind, name, version_id)


def parse_value(row: Row) -> dict[str, Any]:
    """Parse the value of an untrusted row. Raises Malformed."""
    try:
        return wire.parse_json((row.value or "").encode(), dict)
    except (errors.ProtocolError, UnicodeEncodeError):
        raise errors.Malformed(f"the value of the row {ascii(row.row_key)[:300]} is not a JSON object") from None


def content_cid(row: Row) -> CID | None:
    """Return the root CID of a row's content, if it has any. Raises Malformed."""
    value = parse_value(row)
    try:
        return CID.parse(str(value["cid"])) if "cid" in value else None
    except errors.BadCid:
        raise errors.Malformed("the row has an invalid CID") from None


def check(row: Row) -> None:
    """Raise Malformed unless the row has the fields that nodes rely on."""
    (kind, bucket, key, version), value = row.row_key, parse_value(row)
    content_cid(row)
    numbers = [value.get(name, 0) for name in ("at", "id", "size", "blocks", "replicas", "quota", "revision")]
    lock = value.get("lock", {})
    is_valid = all(type(it) is int and 0 <= it <= MAX_SEQ for it in numbers) and isinstance(lock, dict)
    if kind == BUCKET:
        is_valid &= not bucket and not version and is_bucket_name(key) and "at" in value
        event_rules.rules_of(value)
    elif kind in KEY_KINDS:
        is_valid &= not bucket and not version and "at" in value
        is_valid &= all(isinstance(value.get(name), str) for name in ("role", "bucket", "secret"))
        is_valid &= all(isinstance(value.get(name, ""), str) for name in ("name", "prefix"))
        is_valid &= all(type(it) is int and 0 <= it < 2**45 for it in (value.get("expires", 0), value.get("used", 0)))
        is_valid &= kind != KEY or "expires" not in value
        is_valid &= (kind == RESTRICTED_KEY) == is_restricted(value)
    elif kind == REVOKED:
        is_valid &= not bucket and not version and bool(ID.fullmatch(key)) and not value
    elif kind == PARITY:
        is_valid &= is_bucket_name(bucket) and not key and not version and isinstance(value.get("parity"), str)
    elif kind in (OBJECT, VERSION) and is_valid:
        is_valid = is_bucket_name(bucket) and bool(key) and "at" in value and value.get("id", 0) > 0
        is_valid &= version == -value.get("id", 0) if kind == VERSION else not version and "cid" in value
        is_valid &= "until" not in lock or (type(lock["until"]) is int and lock.get("mode") in object_lock.MODES)
        days = lock.get(object_lock.AFTER_HOLD)
        is_valid &= days is None or (type(days) is int and 0 < days < 10**6 and "until" in lock)
        if "foreign_id" in value:
            is_valid &= isinstance(foreign := value["foreign_id"], str) and is_foreign_id(foreign)
            is_valid &= not value.get("is_null")
        # The leader reads these for events and lifecycle rules.
        is_valid &= all(isinstance(value.get(name, {}), dict) for name in ("headers", "meta", "tags", "seal"))
    if not is_valid:
        raise errors.Malformed("the row has invalid or missing fields")


def plan_write(table: RestoreTarget, row: Row, policy: MergePolicy) -> RestorePlan:
    """Plan the restore of a row that has passed `check`."""
    kind = row.row_key.kind
    if kind == BUCKET:
        return _write_bucket(table, row, policy)
    if kind in KEY_KINDS:
        return _write_key(table, row, policy)
    if kind in (REVOKED, LOGOUT):
        return _write_plain(table.row(row.row_key), row, policy)
    if kind in registry.KINDS:
        return RestorePlan(UNCHANGED, "master keys that objects use are kept; repeat a `s3 kms` command if needed")
    if kind not in (OBJECT, VERSION, UPLOAD, PART, PARITY):
        return RestorePlan(SKIPPED, "this version of p2pfs does not know rows of that kind")
    bucket = table.row(RowKey(BUCKET, "", row.row_key.bucket))
    if bucket is None:
        return RestorePlan(SKIPPED, "the bucket does not exist")
    if kind in (OBJECT, VERSION):
        plan = _write_version(table, value_of(bucket), row, policy)
    else:
        may_replace = policy.settings if kind == PARITY else policy.force
        plan = _write_plain(table.row(row.row_key), row, policy._replace(force=may_replace))
    return plan._replace(change=plan.change._replace(seen=(*plan.change.seen, (bucket.row_key, bucket.seq))))


def plan_removal(table: RestoreTarget, conflict: Row, seq: int) -> RestorePlan:
    """Plan the replay of a removal. Resolve it before the other conflicts of its key, because it reads them."""
    row_key = conflict_rows.original_key(conflict.row_key)
    target = table.row(row_key)
    if row_key.kind == VERSION:  # The id identifies it even if it has become the current version.
        target = _Versions(table, row_key).find(-row_key.version)
    elif target is not None and target.seq != seq:
        return RestorePlan(UNCHANGED, "it was written again after the removal")
    if target is None or row_key.kind in (REVOKED, LOGOUT):
        return RestorePlan(UNCHANGED)
    if row_key.kind not in (OBJECT, VERSION):
        empty = _contents(row_key) if row_key.kind == BUCKET else ()
        if _has_rows(table, empty):
            return RestorePlan(KEPT, "the bucket is not empty")
        change = Txn(((row_key, None),), ((row_key, seq),), empty)
        return RestorePlan(REMOVED, "", change, () if is_transient(row_key.kind) else (target,))
    # A version that became or ceased to be current moved to another row, which is not a deletion.
    moved_to = _version_key(target) if row_key.kind == OBJECT else RowKey(OBJECT, row_key.bucket, row_key.key)
    moved = table.row(conflict_rows.conflict_key(history_name(conflict.row_key), moved_to))
    if moved is not None and value_of(moved).get("id") == _id(target):
        return RestorePlan(UNCHANGED)
    if _is_locked(target):
        return RestorePlan(KEPT, "the version is locked")
    return RestorePlan(REMOVED, "", _Versions(table, row_key).change(None, (target,)), (target,))


def history_name(conflict: RowKey) -> str:
    """Return the name of the history that a conflict comes from."""
    return conflict.kind.split(":", 2)[1]


def _put(current: Row | None, row: Row) -> RestorePlan:
    change = Txn(((row.row_key, row.value),), ((row.row_key, ABSENT if current is None else current.seq),))
    return RestorePlan(RESTORED, "", change) if current is None else RestorePlan(REPLACED, "", change, (current,), True)


def _unchanged(current: Row) -> RestorePlan:
    return RestorePlan(UNCHANGED, "", Txn((), ((current.row_key, current.seq),)), unchanged=current)


def _is_same(existing: Row, row: Row) -> bool:
    """Return whether two rows differ only in how they are stored, wrapped or dated by this cluster."""
    def compared(value: dict[str, Any]) -> dict[str, Any]:
        if isinstance(metadata := value.get("seal"), dict):
            value["seal"] = metadata | dict.fromkeys(wrapping.FIELDS)
        return value | dict.fromkeys(("coding", "replicas", "used", "arrived", "since", "confined_until"))

    return compared(value_of(existing)) == compared(value_of(row))


def _write_plain(current: Row | None, row: Row, policy: MergePolicy) -> RestorePlan:
    if current is not None and _is_same(current, row):
        return _unchanged(current)
    if current is not None and not policy.force:
        return RestorePlan(KEPT, "the cluster has a different entry of that name; --force replaces it")
    return _put(current, row)


def _write_key(table: RestoreTarget, row: Row, policy: MergePolicy) -> RestorePlan:
    """Plan the restore of an access key. With other limits, the cluster's key of that name has another kind."""
    if table.row(revocation := revoked_key(access_key_id(row))) is not None:
        return RestorePlan(KEPT, WAS_REVOKED)
    found = {it: table.row(it) for it in (row.row_key._replace(kind=kind) for kind in KEY_KINDS)}
    existing = tuple(filter(None, found.values()))
    plan = _write_plain(existing[0] if existing else None, row, policy)
    if not plan.change.rows:
        return plan
    removals = tuple((it.row_key, None) for it in existing if it.row_key != row.row_key)
    seen = tuple((row_key, ABSENT if it is None else it.seq) for row_key, it in found.items())
    return plan._replace(change=Txn((*plan.change.rows, *removals), (*seen, (revocation, ABSENT))), displaced=existing)


def _contents(bucket: RowKey) -> tuple[tuple[str, str], ...]:
    return (OBJECT, bucket.key), (VERSION, bucket.key)


def _has_rows(table: RestoreTarget, groups: tuple[tuple[str, str], ...]) -> bool:
    return any(table.after(RowKey(kind, name, "", MIN_VERSION), 1) for kind, name in groups)


def _is_placeholder(existing: dict[str, Any], restored: dict[str, Any]) -> bool:
    """Return whether a bucket only has the name of the restored one, as when a container's variables have made it."""
    is_bare = existing.keys() <= {"at", "policy"} and existing.get("policy") in (None, restored.get("policy"))
    return is_bare and existing.get("at") != restored["at"]


def _write_bucket(table: RestoreTarget, row: Row, policy: MergePolicy) -> RestorePlan:
    if (current := table.row(row.row_key)) is not None:
        old, new, contents = value_of(current), value_of(row), _contents(row.row_key)
        # Objects that were written meanwhile must not come under another bucket's policy or lifecycle rules.
        if _is_placeholder(old, new) and not _has_rows(table, contents):
            return RestorePlan(RESTORED, "", _put(current, row).change._replace(empty=contents))
        if {**old, "at": 0} == {**new, "at": 0}:
            return _unchanged(current)
        if old.get("lock") and not new.get("lock"):
            return RestorePlan(KEPT, "its settings would turn off object lock")
        if old.get("versioning") and not new.get("versioning"):
            return RestorePlan(KEPT, "its settings would turn off versioning")
        if not policy.settings:
            is_minor = all(old.get(it) == new.get(it) for it in (old.keys() | new.keys()) - _MINOR_SETTINGS)
            return RestorePlan(KEPT, MINOR_DIFFERENCE if is_minor else _OTHER_SETTINGS)
    return _put(current, row)


def _write_version(table: RestoreTarget, bucket: dict[str, Any], row: Row, policy: MergePolicy) -> RestorePlan:
    value = value_of(row)
    if not bucket.get("versioning") and (row.row_key.kind == VERSION or not value.get("is_null")):
        return RestorePlan(SKIPPED, "it is an object version, but the bucket is not versioned; enable versioning")
    if _is_locked(row) and not bucket.get("lock"):
        return RestorePlan(SKIPPED, "it is locked, and the bucket has no object lock; enable it")
    versions = _Versions(table, row.row_key)
    existing = versions.find(value["id"])
    if existing is not None and _is_same(existing, row):
        return _unchanged(existing)
    identity = "cid", "is_null", "foreign_id"
    if existing is not None and all(value_of(existing).get(name) == value.get(name) for name in identity):
        if not _keeps_lock(value_of(existing).get("lock", {}), value.get("lock", {})):
            return RestorePlan(KEPT, "the version has a stricter lock now", unchanged=existing)
        if not policy.settings:
            reason = "the version has other tags, grants or locks now; --force replaces them"
            return RestorePlan(KEPT, reason, unchanged=existing)
        return RestorePlan(REPLACED, "", versions.change(row, (existing,)), (existing,), True)
    # A key has at most one version called `null`, which is the only one in a bucket without versioning.
    colliding = tuple({it for it in (existing, versions.null() if value.get("is_null") else None) if it is not None})
    if any(map(_is_locked, colliding)):
        return RestorePlan(KEPT, "a locked version is in its place")
    is_forced = any(_id(it) >= value["id"] for it in colliding)
    if is_forced and not policy.force:
        return RestorePlan(KEPT, "the cluster has a newer object; --force replaces it")
    return RestorePlan(REPLACED if colliding else RESTORED, "", versions.change(row, colliding), colliding, is_forced)


class _Versions:
    """The versions of one key. The newest is an `object` row unless it is a delete marker; all others are `version`."""

    def __init__(self, table: RestoreTarget, row_key: RowKey) -> None:
        self._table = table
        self._object_key = RowKey(OBJECT, row_key.bucket, row_key.key)
        self._current = table.row(self._object_key)

    def _all(self, page: int) -> Iterator[Row]:
        if self._current is not None:
            yield self._current
        row_key = self._object_key._replace(kind=VERSION, version=MIN_VERSION)
        while rows := self._table.after(row_key, page, row_key.key + "\0"):
            yield from rows
            row_key = rows[-1].row_key

    def find(self, id: int) -> Row | None:
        if self._current is not None and _id(self._current) == id:
            return self._current
        return self._table.row(self._object_key._replace(kind=VERSION, version=-id))

    def null(self) -> Row | None:
        return next((row for row in self._all(PAGE_ROWS) if value_of(row).get("is_null")), None)

    def change(self, added: Row | None, removed: tuple[Row, ...]) -> Txn:
        """Add and remove versions, moving rows between `object` and `version` if the current version changes."""
        count = len(removed) + 1
        before = {row.row_key: row for row in (*islice(self._all(count), count), *removed)}
        removed_keys = {row.row_key for row in removed}
        remaining = [row for row_key, row in before.items() if row_key not in removed_keys] + ([added] if added else [])
        newest = max(remaining, key=_id, default=None)
        after = {
            self._object_key if row is newest and "cid" in value_of(row) else _version_key(row): row.value
            for row in remaining
        }
        old = {row_key: row.value for row_key, row in before.items()}
        row_keys = sorted({*old, *after, self._object_key})
        return Txn(
            tuple((row_key, after.get(row_key)) for row_key in row_keys if after.get(row_key) != old.get(row_key)),
            tuple((row_key, before[row_key].seq if row_key in before else ABSENT) for row_key in row_keys),
        )


def _id(row: Row) -> int:
    return int(value_of(row)["id"])


def _version_key(row: Row) -> RowKey:
    return row.row_key._replace(kind=VERSION, version=-_id(row))


def _is_locked(row: Row) -> bool:
    return object_lock.is_locked(value_of(row).get("lock", {}), 0)


def _keeps_lock(old: object_lock.Lock, new: object_lock.Lock) -> bool:
    days = object_lock.AFTER_HOLD
    keeps_hold = bool(new.get("hold") or not old.get("hold")) and (new.get(days) or 0) >= (old.get(days) or 0)
    return keeps_hold and object_lock.may_change_lock(old, new, 0, False)
