"""The S3 gateway's metadata backend, which reads and writes buckets and objects in the ledger.

Writes use optimistic concurrency: each lists the rows that it depends on, and is recomputed if any of them changed.
"""

from __future__ import annotations

import copy
import functools
import json
import re
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from p2pfs import errors, green
from p2pfs.core.buckets import object_lock
from p2pfs.core.buckets.transactions import creation, delete_rows, deletion, put_rows
from p2pfs.core.meta.ledger import ABSENT, EXISTS, MAX_SEQ, Origin, Row, RowKey, Txn
from p2pfs.core.swim.versions import BUCKET_SERVICES, require_version
from p2pfs.gateway.buckets import lock_checks, rows, write_once
from p2pfs.gateway.buckets.bucket_transaction import BatchTransaction
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.buckets.preconditions import NO_CONDITIONS, DeleteConditions
from p2pfs.gateway.buckets.read_batching import ObjectReads
from p2pfs.gateway.buckets.rows import BucketInfo, Object, bucket_row_key, to_bucket, to_object, to_objects
from p2pfs.gateway.buckets.small_object_batching import SmallObjects
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.ttl_cache import TtlCache

MAX_ATTEMPTS = 8
"""The maximum number of attempts at a write that conflicts with other writers."""
MAX_CACHED_BUCKETS = 1024
POLICY_TTL_S = 1.0
BUCKET_TTL_S = 1.5
"""Counted from the start of the read. It exceeds POLICY_TTL_S, so that reads of the policy keep a bucket cached."""
_VERSION_ID = re.compile("[0-7][0-9a-f]{15}")
RowWrites = list[tuple[RowKey, str | None]]
Decide = Callable[[BucketInfo, Object | None], tuple[RowWrites, Object | None, Sequence[Object]]]
"""Given a bucket and a key's current version, returns the rows to write, the result, and the older versions it read."""


class Backend:
    """Bucket and object operations on the ledger. All greenlets can share an instance. Methods raise S3Error."""

    def __init__(self, node: NodeClient) -> None:
        self._node: NodeClient | BatchTransaction = node
        self._client = node
        self._origin: Origin | None = None
        self._may_overwrite = True
        self.small_objects = SmallObjects(node)
        self.reads = ObjectReads(node)
        self._policy_cache: TtlCache[str] = TtlCache(MAX_CACHED_BUCKETS)
        self._bucket_cache: TtlCache[BucketInfo] = TtlCache(MAX_CACHED_BUCKETS)
        """Recently read buckets. They may be stale, so a write that relies on one is conditional on its `seq`."""

    def within(self, transaction: BatchTransaction) -> Backend:
        """Return a view for deletions that reads through a transaction and stages its writes there."""
        view = copy.copy(self)
        view._node = transaction
        return view

    def for_origin(self, origin: Origin) -> Backend:
        """Return a view whose writes tell the leader who made them, in buckets with notification rules."""
        view = Backend.__new__(Backend)  # copy.copy takes five times as long
        view.__dict__ = vars(self) | {"_origin": origin}
        return view

    def _transaction(
        self, bucket: BucketInfo, writes: Iterable[tuple[RowKey, str | None]], *seen: tuple[RowKey, int]
    ) -> Txn:
        return Txn(tuple(writes), seen, (), self._origin if bucket.notifications else None)

    def without_overwrites(self) -> Backend:
        """Return a view whose `put` never replaces an object (`write_once.find_repeated`)."""
        view = copy.copy(self)
        view._may_overwrite = False
        return view

    # --- buckets -------------------------------------------------------------------------------------

    def bucket(self, name: str) -> BucketInfo:
        """Read a bucket's settings. Raises S3Error NoSuchBucket."""
        return self.read_rows(name)[0]

    def read_rows(self, name: str, *row_keys: RowKey) -> tuple[BucketInfo, list[Object | None]]:
        """Read a bucket and the given rows from one consistent snapshot."""
        expires_s = time.monotonic() + BUCKET_TTL_S
        fetched = self._node.rows(places=[bucket_row_key(name), *row_keys])["places"]
        if fetched[0] is None:
            raise S3Error("NoSuchBucket", BucketName=name)
        bucket = to_bucket(fetched[0])
        if self._node is self._client:  # a transaction may have read the row long ago
            self._bucket_cache.put(name, bucket, ttl_s=expires_s - time.monotonic())
        return bucket, [None if row is None else to_object(row) for row in fetched[1:]]

    def policy(self, name: str) -> str:
        """Return a bucket's policy, at most POLICY_TTL_S stale. It is empty if the policy or the bucket does not exist.
        """
        policy = self._policy_cache.get_or_wait(name)
        if policy is None:
            with self._policy_cache.fetching(name):
                try:
                    policy = self.bucket(name).policy
                except S3Error:
                    return ""
                self._policy_cache.put(name, policy, ttl_s=POLICY_TTL_S)
        return policy

    def buckets(self, after: str = "", limit: int = 1000) -> list[BucketInfo]:
        """Return up to `limit` buckets whose names sort after `after`."""
        return list(map(to_bucket, self._node.rows(after=RowKey(rows.BUCKET, "", after), limit=limit)["rows"]))

    def create_bucket(self, bucket: BucketInfo) -> None:
        """Create a bucket. Raises S3Error BucketAlreadyOwnedByYou."""
        row_key = bucket_row_key(bucket.name)
        if self._node.change(creation(bucket.name, bucket.value())) == row_key:
            raise S3Error("BucketAlreadyOwnedByYou", BucketName=bucket.name)

    def update_bucket(self, bucket: BucketInfo, *depends_on: str, **settings: Any) -> None:
        """Update some of a bucket's settings, preserving concurrent updates to the others. Raises S3Error.

        `depends_on` names the settings that the update depends on. If one of them has changed, the update is aborted.
        """
        row_key, current = bucket_row_key(bucket.name), bucket
        for _ in range(MAX_ATTEMPTS):
            new = replace(current, **settings)
            if self._node.change(Txn(((row_key, new.value()),), ((row_key, current.seq),))) != row_key:
                self._policy_cache.put(new.name, new.policy, ttl_s=POLICY_TTL_S)
                return
            current = self.bucket(bucket.name)
            if any(getattr(current, name) != getattr(bucket, name) for name in depends_on):
                break
        raise S3Error("OperationAborted", BucketName=bucket.name)

    def wait_for_caches(self) -> None:
        """Wait until no gateway has bucket settings cached that were replaced before this call."""
        green.sleep(BUCKET_TTL_S * 1.01)  # clocks run at slightly different rates

    def require_upgraded(self, feature: str) -> None:
        """Raise S3Error NotImplemented while a member is too old for a bucket setting, named by `feature`."""
        try:
            require_version(self._client.peers(), BUCKET_SERVICES, feature)
        except errors.Refused as error:
            raise S3Error("NotImplemented", str(error)) from None

    def delete_bucket(self, name: str) -> None:
        """Delete an empty bucket. Raises S3Error NoSuchBucket or BucketNotEmpty."""
        row_key = bucket_row_key(name)
        outcome = self._node.change(deletion(name, EXISTS))
        if isinstance(outcome, RowKey):
            raise S3Error("NoSuchBucket" if outcome == row_key else "BucketNotEmpty", BucketName=name)

    # --- objects -------------------------------------------------------------------------------------

    def object(self, bucket: str, key: str, version_id: str = "") -> Object:
        """Return the current version of a key, or the given version. A delete marker is returned only by its ID.

        Raises S3Error NoSuchBucket, NoSuchKey or NoSuchVersion.
        """
        row_key = RowKey(rows.VERSION, bucket, key, -_version_number(version_id))
        settings, (latest, old) = self.read_rows(bucket, RowKey(rows.OBJECT, bucket, key), row_key)
        if version_id in ("", None if latest is None else latest.version_id):
            if latest is None:
                marker = next(iter(self.versions(bucket, key)), None) if settings.versioning else None
                raise S3Error("NoSuchKey", headers={} if marker is None else marker.marker_headers, Key=key)
            return latest
        if version_id == rows.NULL_VERSION:
            old = self._noncurrent(bucket, key, version_id)
        if old is None or old.version_id != version_id:
            raise S3Error("NoSuchVersion", Key=key, VersionId=version_id)
        return old

    def _noncurrent(self, bucket: str, key: str, version_id: str) -> Object | None:
        """Look up a noncurrent version or a delete marker by its ID."""
        if version_id == rows.NULL_VERSION:
            return next((it for it in self.versions(bucket, key) if it.is_null), None)
        _, (version,) = self.read_rows(bucket, RowKey(rows.VERSION, bucket, key, -_version_number(version_id)))
        return version if version is not None and not version.is_null else None

    def read(self, bucket: str, key: str, with_content: bool) -> tuple[Object, bytes | None]:
        """Return a key's current version, with its content if `with_content` and the content is small and readily
        available.
        """
        row, content = self.reads.read(bucket, key, with_content)
        if row is None:
            return self.object(bucket, key), None  # this tells NoSuchBucket from NoSuchKey
        return to_object(row), content

    def marker_position(self, bucket: str, key: str, version_id: str) -> int:
        """Return the position after which a listing resumes for a version marker. Raises S3Error InvalidArgument.

        The version may have been deleted. The position of a deleted null version is unknown, so the listing then
        repeats versions rather than skipping any.
        """
        if version_id != rows.NULL_VERSION:
            if not _VERSION_ID.fullmatch(version_id):
                raise S3Error("InvalidArgument", "Invalid version id specified",
                              ArgumentName="version-id-marker", ArgumentValue=version_id)
            return _version_number(version_id)
        try:
            return self.object(bucket, key, version_id).id
        except S3Error:
            return MAX_SEQ

    def history(self, bucket: str, key: str, before: int, limit: int) -> tuple[list[Object], bool]:
        """Return a key's versions with IDs below `before`, newest first, and whether the first one is the latest.

        `object` and `version` rows are read from one snapshot, since a deletion moves the next version between them.
        """
        result = self._node.rows(
            places=[RowKey(rows.OBJECT, bucket, key)], after=RowKey(rows.VERSION, bucket, key, -before), limit=limit,
            until=key + "\0", is_old_enough=True,
        )
        older = to_objects(result["rows"])
        if result["places"][0] is None:
            marker = next(iter(self.versions(bucket, key)), None)
            return older, marker is not None and marker.id < before
        latest = to_object(result["places"][0])
        return ([latest, *older], True) if latest.id < before else (older, False)

    def versions(self, bucket: str, key: str, before: int = 2**63) -> Iterable[Object]:
        """Yield a key's noncurrent versions and delete markers with IDs below `before`, newest first."""
        row_key = RowKey(rows.VERSION, bucket, key, -before)
        while page := self._node.rows(after=row_key, limit=100, until=key + "\0", is_old_enough=True)["rows"]:
            yield from to_objects(page)
            row_key = RowKey(*page[-1][:4])

    def uploads(self, bucket: str, key: str, after: int = 0) -> Iterable[Object]:
        """Yield a key's multipart uploads that are in progress, in ID order."""
        row_key = RowKey(rows.UPLOAD, bucket, key, after)
        while page := self._node.rows(after=row_key, limit=100, until=key + "\0", is_old_enough=True)["rows"]:
            yield from to_objects(page)
            row_key = RowKey(*page[-1][:4])

    def row_source(self, kind: str, bucket: str) -> Callable[[str, int], Sequence[Object]]:
        """Return the row source for `paging.page`. It reads locally, as the caller's bucket lookup synced the replica.
        """
        def fetch(key: str, limit: int) -> list[Object]:
            # A key has one `object` row, and its version is 0.
            page = self._node.rows(after=RowKey(kind, bucket, key, 2**62), limit=limit, is_old_enough=True)["rows"]
            return to_objects(page)

        return fetch

    def update_key(self, bucket_name: str, key: str, decide: Decide) -> Object | None:
        """Commit the rows that `decide` returns, and call it again if the rows that it depended on have changed."""
        row_key = RowKey(rows.OBJECT, bucket_name, key)
        for _ in range(MAX_ATTEMPTS):
            bucket, (latest,) = self.read_rows(bucket_name, row_key)
            writes, result, older = decide(bucket, latest)
            if not writes:
                _, (current,) = self.read_rows(bucket_name, row_key)
                if (None if current is None else current.seq) == (None if latest is None else latest.seq):
                    return result
                continue  # the version sought may have become the current one in the meantime
            read_set = (
                (bucket_row_key(bucket_name), bucket.seq), (row_key, ABSENT if latest is None else latest.seq),
                *((it.version_row_key(bucket_name), it.seq) for it in older),
            )
            if not isinstance(self._node.change(self._transaction(bucket, writes, *read_set)), RowKey):
                return result
        raise S3Error("ConditionalRequestConflict", Key=key)

    def cached_bucket(self, name: str) -> BucketInfo:
        """Return a bucket's settings, possibly from the cache. Raises S3Error NoSuchBucket."""
        return self._bucket_cache.get(name) or self.bucket(name)

    def put(
        self, bucket_name: str, new: Object, check: Callable[[Object | None], None] | None,
        content: bytes | None = None,
    ) -> Object:
        """Write `new` as the current version of its key.

        `check` raises if the previous version fails a precondition. Without `check`, a write to an unversioned bucket
        needs no prior read. `content` is the data of a small object that has not been stored yet.
        """
        cached = self.cached_bucket(bucket_name)
        _check_encrypted(cached, new)
        change: Txn | None = None
        written = new.replace(id=new.at * 1000)
        if check is None and self._may_overwrite and not cached.versioning and not new.lock:
            change = self._transaction(
                cached, [(written.row_key(bucket_name), written.value())], (bucket_row_key(bucket_name), cached.seq)
            )
        if content is not None:
            stored = self.small_objects.write(bucket_name, content, change)
            new = new.replace(cid=stored.cid, blocks=1, replicas=stored.replicas, coding=stored.coding)
            if isinstance(stored.outcome, int):
                return new.replace(id=written.id)
        elif change is not None and not isinstance(self._node.change(change), RowKey):
            return written

        def decide(bucket: BucketInfo, latest: Object | None) -> tuple[RowWrites, Object | None, Sequence[Object]]:
            lock_checks.check_bucket(bucket, new.lock)
            _check_encrypted(bucket, new)
            if check is not None:
                check(latest)
            if not self._may_overwrite and (
                repeated := write_once.find_repeated(bucket, new, latest, self.versions(bucket_name, new.key))
            ):
                return [], repeated, ()
            older = functools.partial(self._noncurrent_rows, bucket, new.key)
            writes = put_rows(bucket.row(), new.key, _to_row(bucket, latest), older, json.loads(new.value()))
            return writes, _parse_object(new.key, writes[0][1]), ()

        result = self.update_key(bucket_name, new.key, decide)
        assert result is not None, "a put always has a result"
        return result

    def delete(self, bucket_name: str, key: str, conditions: DeleteConditions = NO_CONDITIONS) -> Object | None:
        """Delete a key. In a versioned bucket, write a delete marker and return it.

        The conditions are not checked if the key does not exist.
        """
        def decide(bucket: BucketInfo, latest: Object | None) -> tuple[RowWrites, Object | None, Sequence[Object]]:
            if any(conditions):
                target = latest or next(iter(self.versions(bucket_name, key)), None)
                if target is None:
                    return [], None, ()
                conditions.check(target)
            older = functools.partial(self._noncurrent_rows, bucket, key)
            writes = delete_rows(bucket.row(), key, _to_row(bucket, latest), older, self._node.stamp_ms())
            written = (_parse_object(key, value) for row_key, value in writes if value is not None)
            return writes, next((it for it in written if not it.cid), None), ()  # a delete marker has no CID

        return self.update_key(bucket_name, key, decide)

    def delete_version(
        self, bucket_name: str, key: str, version_id: str, conditions: DeleteConditions = NO_CONDITIONS,
        may_bypass: bool = False
    ) -> Object | None:
        """Permanently delete a version and return it, or None if it does not exist. The next older one may become
        current.

        Raises S3Error AccessDenied if it is locked. `may_bypass` overrides GOVERNANCE retention, but no other lock.
        """
        def decide(bucket: BucketInfo, latest: Object | None) -> tuple[RowWrites, Object | None, Sequence[Object]]:
            is_latest = latest is not None and latest.version_id == version_id
            target = latest if is_latest else self._noncurrent(bucket_name, key, version_id)
            if target is None:
                return [], None, ()
            conditions.check(target)
            now_ms = self._node.confirmed_ms() if "until" in target.lock else 0
            if object_lock.is_locked(target.lock, now_ms, may_bypass):
                raise lock_checks.denied("This version is locked: it cannot be removed", now_ms)
            writes: RowWrites = [((target.row_key if is_latest else target.version_row_key)(bucket_name), None)]
            top = latest or next(iter(self.versions(bucket_name, key)), None)
            if top is not None and top.id != target.id:
                return writes, target, [it for it in (target, top) if it is not latest]
            below = next(iter(self.versions(bucket_name, key, target.id)), None)
            if below is not None and below.cid:
                writes += [(below.version_row_key(bucket_name), None), (below.row_key(bucket_name), below.value())]
            return writes, target, [it for it in (target, below) if it is not None and it is not latest]

        return self.update_key(bucket_name, key, decide)

    def update_metadata(self, bucket: str, obj: Object, update: Callable[[Object], Object]) -> None:
        """Update a version's metadata with the function `update`, whether or not the version is still current."""
        row_key = obj.row_key(bucket) if self._is_latest(bucket, obj) else obj.version_row_key(bucket)
        for _ in range(MAX_ATTEMPTS):
            settings, (current,) = self.read_rows(bucket, row_key)
            if current is None or current.id != obj.id:
                raise S3Error("NoSuchKey", Key=obj.key)
            change = self._transaction(settings, [(row_key, update(current).value())], (row_key, current.seq))
            if not isinstance(self._node.change(change), RowKey):
                return
        raise S3Error("OperationAborted", Key=obj.key)

    def _is_latest(self, bucket: str, obj: Object) -> bool:
        _, (latest,) = self.read_rows(bucket, obj.row_key(bucket))
        return latest is not None and latest.id == obj.id

    def _noncurrent_rows(self, bucket: BucketInfo, key: str) -> Iterator[Row]:
        return (Row(it.version_row_key(bucket.name), it.seq, it.value()) for it in self.versions(bucket.name, key))


def _check_encrypted(bucket: BucketInfo, new: Object) -> None:
    if "sse" in bucket.encryption and not new.seal:
        raise S3Error("ServiceUnavailable", "The bucket got default encryption during this upload: try again")


def requested_version(query: Mapping[str, str]) -> str:
    """Return the `versionId` parameter, or "" if it is absent. Routing has rejected an empty one."""
    return query.get("versionId", "")


def version_row_keys(bucket: str, key: str, version_id: str) -> list[RowKey]:
    """Return the keys of the rows in which a version is looked up first."""
    older = [RowKey(rows.VERSION, bucket, key, -number)] if (number := _version_number(version_id)) else []
    return [RowKey(rows.OBJECT, bucket, key), *older]


def _version_number(version_id: str) -> int:
    """Convert a version ID to its number. An invalid ID becomes 0, which is older than every version."""
    return int(version_id, 16) if _VERSION_ID.fullmatch(version_id) else 0


def _to_row(bucket: BucketInfo, latest: Object | None) -> Row | None:
    return None if latest is None else Row(latest.row_key(bucket.name), latest.seq, latest.value())


def _parse_object(key: str, value: str | None) -> Object:
    return to_object([None, None, key, None, 0, value])
