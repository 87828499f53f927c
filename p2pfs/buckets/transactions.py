"""The transactions that create, change and delete buckets and objects, as pure functions of the rows that were read.

Each is conditional on those rows. After a conflict the caller reads them again (`fair_commits.py`).
"""

import itertools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets import object_lock
from p2pfs.buckets.rows import (
    BUCKET,
    OBJECT,
    VERSION,
    BucketInfo,
    Object,
    bucket_row_key,
    dump_value,
    object_of,
    parse_object,
)
from p2pfs.ledger.rows import ABSENT, MIN_VERSION, Row, RowKey, Txn

ALL_VERSIONS = -MIN_VERSION
"""An `id` above that of every version."""
RECENT_VERSIONS = 16
"""A repeated write is looked for among so many older versions. It comes within seconds of the first."""
Rows = list[tuple[RowKey, str | None]]


class NotEncrypted(errors.Refused):
    """The bucket takes only encrypted objects."""


class NoObjectLock(errors.Refused):
    """A lock was requested in a bucket without Object Lock."""


class VersionLocked(errors.Refused):
    """Object Lock forbids the deletion of a version."""


class KeyState(NamedTuple):
    """What was read before a key is changed. The bucket and the current version come from one snapshot."""

    bucket: BucketInfo
    key: str
    current: Object | None
    older: Callable[[int], Iterable[Object]]
    """Yields the key's `version` rows with an `id` below the argument, newest first. There may be very many, so they
    are read lazily.
    """
    newest: Object | None
    """The current version, or else the delete marker that hides the key, if any."""
    current_value: str | None = None
    """The text of the current version's row. If it is given, the version becomes noncurrent without a new encoding."""

    @classmethod
    def of(
        cls, bucket: BucketInfo, key: str, current: Object | None, older: Callable[[int], Iterable[Object]],
        current_value: str | None = None,
    ) -> KeyState:
        """Return the state of a key, reading its newest delete marker if it has no current version."""
        newest = current or (next(iter(older(ALL_VERSIONS)), None) if bucket.versioning else None)
        return cls(bucket, key, current, older, newest, current_value)

    @classmethod
    def of_rows(
        cls, bucket: BucketInfo, key: str, current: Row | None, scan: Callable[[RowKey, str], Iterable[Row]]
    ) -> KeyState:
        """Decode a key's rows. `scan(after, until)` yields the rows after a row key, up to the key `until`."""
        def older(before: int) -> Iterable[Object]:
            return map(object_of, scan(RowKey(VERSION, bucket.name, key, -before), key + "\0"))

        return cls.of(bucket, key, current and object_of(current), older, current and current.value)

    def has_write(self, write_id: str) -> bool:
        """Return whether a recent version has this `Object.write_id`."""
        if not write_id or self.newest is None:
            return False
        older = itertools.islice(self.older(ALL_VERSIONS), RECENT_VERSIONS) if self.bucket.versioning else ()
        return any(it.write_id == write_id for it in itertools.chain([self.newest], older))

    def transaction(self, rows: Rows, *older: Object) -> Txn:
        """Return the transaction that writes `rows` unless the bucket, the newest version or `older` have changed."""
        name, first = self.bucket.name, []
        if self.current is None and self.bucket.versioning:
            # The `object` row is absent again after another delete marker, so it does not show that one was added.
            first = [self.newest.version_row_key(name) if self.newest else RowKey(VERSION, name, self.key)]
            older += (self.newest,) if self.newest else ()
        return Txn(tuple(rows), (
            (self.bucket.row_key, self.bucket.seq),
            (RowKey(OBJECT, name, self.key), ABSENT if self.current is None else self.current.seq),
            *((it.version_row_key(name), it.seq) for it in older),
        ), first=tuple(first))


class Change(NamedTuple):
    """A transaction, which has no rows if there is nothing to do, and the version that it adds or deletes."""

    txn: Txn
    version: Object | None


NO_CHANGE = Txn(())


# --- buckets -----------------------------------------------------------------------------------------

def changes_bucket(change: Txn) -> bool:
    """Return whether a transaction changes or deletes the settings of a bucket, which gateways may have cached."""
    return any(row_key.kind == BUCKET and (row_key, ABSENT) not in change.seen for row_key, _ in change.rows)


def write_bucket(bucket: BucketInfo) -> Txn:
    """Write a bucket's row if that still has `bucket.seq`. With ABSENT, this creates the bucket unless it exists."""
    return Txn(((bucket.row_key, bucket.value()),), ((bucket.row_key, bucket.seq),))


def deletion(name: str, seq: int) -> Txn:
    """Delete a bucket if it is empty and its row has this `seq`."""
    row_key = bucket_row_key(name)
    return Txn(((row_key, None),), ((row_key, seq),), ((OBJECT, name), (VERSION, name)))


# --- objects -----------------------------------------------------------------------------------------

def check_lockable(bucket: BucketInfo, lock: object_lock.Lock) -> None:
    """Raise NoObjectLock if a lock is requested in a bucket without Object Lock."""
    if lock and not bucket.lock:
        raise NoObjectLock("Bucket is missing Object Lock Configuration")


def check_encrypted(bucket: BucketInfo, new: Object) -> None:
    """Raise NotEncrypted if the bucket does not take this plaintext."""
    if bucket.requires_encryption and not new.encryption:
        raise NotEncrypted(
            f"the bucket {bucket.name} takes only encrypted objects; store {new.key[:200]!r} again with p2pfs-cli 0.2 "
            "or later, or with an S3 client"
        )


def put(state: KeyState, new: Object) -> Change:
    """Make `new` the current version, with the bucket's default retention. Raises NoObjectLock, NotEncrypted."""
    check_lockable(state.bucket, new.lock)
    check_encrypted(state.bucket, new)
    lock = object_lock.with_default_retention(state.bucket.lock, new.lock, new.at)
    value = _new_version(state, new.json_fields() | ({"lock": lock} if lock else {}))
    rows = [(new.row_key(state.bucket.name), value), *_retain_current(state), *_drop_null_version(state)]
    return Change(state.transaction(rows), parse_object(state.key, value))


def put_unread(bucket: BucketInfo, new: Object) -> Change | None:
    """Like `put` without reading the key, or None if the write depends on its versions or may be refused."""
    if bucket.versioning or new.lock or new.write_id or (bucket.requires_encryption and not new.encryption):
        return None
    written = new.replace(id=new.at * 1000, is_null=True)
    return Change(Txn(((written.row_key(bucket.name), written.value()),), ((bucket.row_key, bucket.seq),)), written)


def delete(state: KeyState, at_ms: int) -> Change:
    """Delete a key. In a versioned bucket this adds a delete marker, which is the change's version."""
    name = state.bucket.name
    rows: Rows = [] if state.current is None else [(state.current.row_key(name), None)]
    if not state.bucket.versioning:
        return Change(state.transaction(rows), None)
    value = _new_version(state, {"at": at_ms})
    marker = parse_object(state.key, value)
    rows += [*_drop_null_version(state), (marker.version_row_key(name), value), *_retain_current(state)]
    return Change(state.transaction(rows), marker)


def delete_version(state: KeyState, target: Object, now_ms: int | None, may_bypass: bool = False) -> Change:
    """Delete `state.current` or an older version permanently. If it is the newest, the next one may become current.

    Raises VersionLocked. `now_ms` and `may_bypass` are those of `object_lock.is_locked`.
    """
    if object_lock.is_locked(target.lock, now_ms, may_bypass):
        raise VersionLocked("This version is locked: it cannot be removed")
    name = state.bucket.name
    rows: Rows = [(target.row_key(name) if target is state.current else target.version_row_key(name), None)]
    neighbour = state.newest
    if neighbour is None or neighbour.id == target.id:
        neighbour = next(iter(state.older(target.id)), None)
        if neighbour is not None and neighbour.cid:
            rows += [(neighbour.version_row_key(name), None), (neighbour.row_key(name), neighbour.value())]
    older = (it for it in (target, neighbour) if it is not None and it is not state.newest)
    return Change(state.transaction(rows, *older), target)


def check_replace(source: KeyState, old: Object, target: KeyState) -> None:
    """Raise Refused if `old` has changed, or if `replace` would destroy any other content."""
    if source.current is None or source.current.seq != old.seq:
        raise errors.Refused(f"{old.key!r} was changed in the meantime; try again")
    if target is not source and target.current is not None:
        raise errors.Refused(f"{target.key!r} already exists")
    for state in (source, target):
        if (null := _older_null_version(state)) and null.cid:
            raise errors.Refused(
                f"this would destroy an older version of {state.key!r}; enable versioning of {state.bucket.name} first"
            )


def replace(source: KeyState, old: Object, target: KeyState, new: Object) -> Change:
    """Put `new`, and delete the key of `old` unless `target` is `source`. Raises as `check_replace` and `put` do."""
    check_replace(source, old, target)
    added, version = put(target, new)
    removed = NO_CHANGE if target is source else delete(source, new.at).txn
    return Change(Txn(removed.rows + added.rows, removed.seen + added.seen, first=added.first), version)


def rewrite(row_key: RowKey, changed: Object) -> Txn:
    """Write a version or an upload to the row from which it was read, unless that row has changed."""
    return Txn(((row_key, changed.value()),), ((row_key, changed.seq),))


def _writes_null_versions(bucket: BucketInfo) -> bool:
    """An unknown status counts as `Enabled`, which discards nothing."""
    return bucket.versioning in ("", "Suspended")


def _new_version(state: KeyState, fields: dict[str, Any]) -> str:
    """Encode a version's fields with an `id` larger than all earlier ones, regardless of the clocks."""
    at_ms, last = fields.get("at", 0), state.newest
    # With a step of 1, a clock that is behind would give out the ID of a version that was just deleted.
    number = at_ms * 1000 if last is None or last.id < at_ms * 1000 else last.id + 1 + at_ms % 1000
    fields |= {"id": number, "is_null": True}
    if not _writes_null_versions(state.bucket):
        del fields["is_null"]
    return dump_value(fields)


def _retain_current(state: KeyState) -> Rows:
    """Return the row that keeps the current version as a noncurrent one, if the bucket's versioning does."""
    bucket, current = state.bucket, state.current
    if current is None or not bucket.versioning or (current.is_null and _writes_null_versions(bucket)):
        return []
    return [(current.version_row_key(bucket.name), state.current_value or current.value())]


def _older_null_version(state: KeyState) -> Object | None:
    """Return the noncurrent `null` version that the next write replaces: a key has at most one."""
    if state.bucket.versioning != "Suspended" or (state.current is not None and state.current.is_null):
        return None
    return next((it for it in state.older(ALL_VERSIONS) if it.is_null), None)


def _drop_null_version(state: KeyState) -> Rows:
    null = _older_null_version(state)
    return [] if null is None else [(null.version_row_key(state.bucket.name), None)]
