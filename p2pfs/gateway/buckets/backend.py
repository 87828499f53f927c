"""Reads and writes buckets and objects in the ledger, for S3 and the HTTP API.

`core/buckets/transactions.py` computes each write from the rows that are read here. It is recomputed if they changed.
"""

from __future__ import annotations

import copy
import functools
import itertools
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from p2pfs import errors, green
from p2pfs.core.buckets import rows, transactions
from p2pfs.core.buckets.retry import commit_with_retries
from p2pfs.core.buckets.rows import BucketInfo, Object, bucket_row_key, to_bucket, to_object, to_objects, version_number
from p2pfs.core.buckets.transactions import ALL_VERSIONS, Change, KeyState
from p2pfs.core.features import Feature, require
from p2pfs.core.meta.ledger import ABSENT, EXISTS, MAX_SEQ, MIN_VERSION, Origin, RowKey, Txn
from p2pfs.gateway.buckets import checks, write_once
from p2pfs.gateway.buckets.batch_transaction import BatchTransaction
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.buckets.object_headers import marker_headers
from p2pfs.gateway.buckets.preconditions import NO_CONDITIONS, DeleteConditions
from p2pfs.gateway.buckets.read_batching import ObjectReads
from p2pfs.gateway.buckets.small_object_batching import SmallObjects
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.ttl_cache import TtlCache

MAX_CACHED_BUCKETS = 1024
POLICY_TTL_S = 1.0
BUCKET_TTL_S = 1.5
"""Counted from the start of the read. It exceeds POLICY_TTL_S, so that reads of the policy keep a bucket cached."""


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

    def without_overwrites(self) -> Backend:
        """Return a view whose `put` never replaces an object (`write_once.find_repeated`)."""
        view = copy.copy(self)
        view._may_overwrite = False
        return view

    def commit(self, change: Txn) -> bool:
        """Commit a transaction, or return False if a row that it depends on has changed."""
        return not isinstance(self._node.change(checks.check_size(change)), RowKey)

    def _with_origin(self, bucket: BucketInfo, change: Txn) -> Txn:
        return change._replace(origin=self._origin) if bucket.notifications else change

    # --- buckets -------------------------------------------------------------------------------------

    def bucket(self, name: str) -> BucketInfo:
        """Read a bucket's settings. Raises S3Error NoSuchBucket."""
        return self.read_rows(name)[0]

    def read_rows(self, name: str, *row_keys: RowKey) -> tuple[BucketInfo, list[Object | None]]:
        """Read a bucket and the given rows from one consistent snapshot."""
        expires_s = time.monotonic() + BUCKET_TTL_S
        fetched = self._node.rows_at([bucket_row_key(name), *row_keys])
        if fetched[0] is None:
            raise S3Error("NoSuchBucket", BucketName=name)
        bucket = to_bucket(fetched[0])
        if self._node is self._client:  # a transaction may have read the row long ago
            self._bucket_cache.put(name, bucket, ttl_s=expires_s - time.monotonic())
        return bucket, [None if row is None else to_object(row) for row in fetched[1:]]

    def policy(self, name: str) -> str:
        """Return a bucket's policy, at most POLICY_TTL_S stale. It is empty if the policy or the bucket does not exist.
        """
        try:
            return self._policy_cache.get_or_fetch(name, lambda: self.bucket(name).policy, POLICY_TTL_S)
        except S3Error:
            return ""

    def buckets(self, after: str = "", limit: int = 1000) -> list[BucketInfo]:
        """Return up to `limit` buckets whose names sort after `after`."""
        return list(map(to_bucket, self._client.rows_after(bucket_row_key(after), limit, allow_stale=False)))

    def create_bucket(self, bucket: BucketInfo) -> None:
        """Create a bucket. Raises S3Error BucketAlreadyOwnedByYou."""
        if not self._write_bucket(bucket.replace(seq=ABSENT)):
            raise S3Error("BucketAlreadyOwnedByYou", BucketName=bucket.name)

    def update_bucket(self, bucket: BucketInfo, *depends_on: str, **settings: Any) -> None:
        """Update some of a bucket's settings, preserving concurrent updates to the others. Raises S3Error.

        `depends_on` names the settings that the update depends on. If one of them has changed, the update is aborted.
        """
        for name, value in settings.items():
            if value and (feature := Feature.that_adds(name)):
                self.require(feature)
        aborted = functools.partial(S3Error, "OperationAborted", BucketName=bucket.name)
        reads = itertools.chain([bucket], map(self.bucket, itertools.repeat(bucket.name)))

        def read() -> BucketInfo:
            current = next(reads)
            if any(getattr(current, name) != getattr(bucket, name) for name in depends_on):
                raise aborted()
            return current.replace(**settings)

        new = commit_with_retries(read, self._write_bucket, _pause, aborted)
        self._policy_cache.put(new.name, new.policy, ttl_s=POLICY_TTL_S)

    def _write_bucket(self, bucket: BucketInfo) -> bool:
        return self._node.change(checks.check_size(transactions.write_bucket(bucket))) != bucket.row_key

    def wait_for_caches(self) -> None:
        """Wait until no gateway has bucket settings cached that were replaced before this call."""
        green.sleep(BUCKET_TTL_S * 1.01)  # clocks run at slightly different rates

    def require(self, feature: Feature) -> None:
        """Raise S3Error NotImplemented while a member is too old for the feature."""
        try:
            require(feature, self._client.peers())
        except errors.Refused as error:
            raise S3Error("NotImplemented", str(error)) from None

    def delete_bucket(self, name: str) -> None:
        """Delete an empty bucket. Raises S3Error NoSuchBucket or BucketNotEmpty."""
        row_key = bucket_row_key(name)
        outcome = self._node.change(transactions.deletion(name, EXISTS))
        if isinstance(outcome, RowKey):
            raise S3Error("NoSuchBucket" if outcome == row_key else "BucketNotEmpty", BucketName=name)

    # --- objects -------------------------------------------------------------------------------------

    def object(self, bucket: str, key: str, version_id: str = "") -> Object:
        """Return the current version of a key, or the given version. A delete marker is returned only by its ID.

        Raises S3Error NoSuchBucket, NoSuchKey or NoSuchVersion.
        """
        row_key = _version_row_key(bucket, key, version_id)
        settings, (latest, old) = self.read_rows(bucket, RowKey(rows.OBJECT, bucket, key), row_key)
        if version_id in ("", None if latest is None else latest.version_id):
            if latest is None:
                marker = next(iter(self.versions(bucket, key)), None) if settings.versioning else None
                raise S3Error("NoSuchKey", headers={} if marker is None else marker_headers(marker), Key=key)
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
        _, (version,) = self.read_rows(bucket, _version_row_key(bucket, key, version_id))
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
            if (number := version_number(version_id)) is None:
                raise S3Error("InvalidArgument", "Invalid version id specified",
                              ArgumentName="version-id-marker", ArgumentValue=version_id)
            return number
        try:
            return self.object(bucket, key, version_id).id
        except S3Error:
            return MAX_SEQ

    def history(self, bucket: str, key: str, before: int, limit: int) -> tuple[list[Object], bool]:
        """Return a key's versions with IDs below `before`, newest first, and whether the first one is the latest.

        `object` and `version` rows are read from one snapshot, since a deletion moves the next version between them.
        """
        result = self._client.rows(
            places=[RowKey(rows.OBJECT, bucket, key)], after=RowKey(rows.VERSION, bucket, key, -before), limit=limit,
            until=key + "\0", allow_stale=True,
        )
        older = to_objects(result["rows"])
        if result["places"][0] is None:
            marker = next(iter(self.versions(bucket, key)), None)
            return older, marker is not None and marker.id < before
        latest = to_object(result["places"][0])
        return ([latest, *older], True) if latest.id < before else (older, False)

    def versions(self, bucket: str, key: str, before: int = ALL_VERSIONS) -> Iterable[Object]:
        """Yield a key's noncurrent versions and delete markers with IDs below `before`, newest first."""
        return self._of_key(RowKey(rows.VERSION, bucket, key, -before))

    def uploads(self, bucket: str, key: str, after: int = 0) -> Iterable[Object]:
        """Yield a key's multipart uploads that are in progress, in ID order."""
        return self._of_key(RowKey(rows.UPLOAD, bucket, key, after))

    def _of_key(self, after: RowKey) -> Iterator[Object]:
        return itertools.chain.from_iterable(map(to_objects, self._node.pages(after, 100, until=after.key + "\0")))

    def row_source(self, kind: str, bucket: str) -> Callable[[str, int], Sequence[Object]]:
        """Return the row source for `list_page`. It reads locally, as the caller's bucket lookup synced the replica."""
        return lambda key, limit: to_objects(self._client.rows_after(RowKey(kind, bucket, key, MIN_VERSION), limit))

    def _change_key(self, bucket_name: str, key: str, decide: Callable[[KeyState], Change]) -> Object | None:
        """Commit what `decide` returns, and call it again if the rows that it depended on have changed."""
        row_key, older = RowKey(rows.OBJECT, bucket_name, key), functools.partial(self.versions, bucket_name, key)

        def read() -> Change:
            bucket, (current,) = self.read_rows(bucket_name, row_key)
            change, version = decide(KeyState(bucket, key, current, older))
            return Change(self._with_origin(bucket, change), version)

        def commit(change: Change) -> bool:
            if change.txn.rows:
                return self.commit(change.txn)
            _, (current,) = self.read_rows(bucket_name, row_key)  # the version sought may have become the current one
            return (row_key, ABSENT if current is None else current.seq) in change.txn.seen

        return commit_with_retries(read, commit, _pause, lambda: S3Error("ConditionalRequestConflict", Key=key)).version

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
        unread = transactions.put_unread(cached, new) if check is None and self._may_overwrite else None
        change = None if unread is None else checks.check_size(self._with_origin(cached, unread.txn))
        if content is not None:
            stored = self.small_objects.write(bucket_name, content, change)
            new = new.replace(cid=stored.cid, blocks=1, replicas=stored.replicas, coding=stored.coding)
            is_written = isinstance(stored.outcome, int)
        else:
            is_written = change is not None and self.commit(change)
        if is_written and unread is not None and unread.version is not None:
            return new.replace(id=unread.version.id)

        def decide(state: KeyState) -> Change:
            checks.check_lockable(state.bucket, new.lock)  # these two go before the preconditions
            _check_encrypted(state.bucket, new)
            if check is not None:
                check(state.current)
            if not self._may_overwrite and (repeated := write_once.find_repeated(state, new)):
                return Change(state.transaction([]), repeated)
            return transactions.put(state, new)

        result = self._change_key(bucket_name, new.key, decide)
        assert result is not None, "a put always has a result"
        return result

    def delete(self, bucket_name: str, key: str, conditions: DeleteConditions = NO_CONDITIONS) -> Object | None:
        """Delete a key. In a versioned bucket, write a delete marker and return it.

        The conditions are not checked if the key does not exist.
        """
        def decide(state: KeyState) -> Change:
            if any(conditions):
                if (target := state.newest()) is None:
                    return Change(state.transaction([]), None)
                conditions.check(target)
            return transactions.delete(state, self._node.stamp_ms())

        return self._change_key(bucket_name, key, decide)

    def delete_version(
        self, bucket_name: str, key: str, version_id: str, conditions: DeleteConditions = NO_CONDITIONS,
        may_bypass: bool = False
    ) -> Object | None:
        """Permanently delete a version and return it, or None if it does not exist. The next older one may become
        current.

        Raises S3Error AccessDenied if it is locked. `may_bypass` overrides GOVERNANCE retention, but no other lock.
        """
        def decide(state: KeyState) -> Change:
            is_current = state.current is not None and state.current.version_id == version_id
            target = state.current if is_current else self._noncurrent(bucket_name, key, version_id)
            if target is None:
                return Change(state.transaction([]), None)
            conditions.check(target)
            now_ms = self._node.confirmed_ms() if "until" in target.lock else 0
            try:
                return transactions.delete_version(state, target, now_ms, may_bypass)
            except transactions.VersionLocked as error:
                raise checks.lock_denial(str(error), now_ms) from None

        return self._change_key(bucket_name, key, decide)

    def update_metadata(self, bucket: str, obj: Object, update: Callable[[Object], Object]) -> None:
        """Update a version's metadata with the function `update`, whether or not the version is still current."""
        _, (latest,) = self.read_rows(bucket, obj.row_key(bucket))
        row_key = obj.row_key(bucket) if latest is not None and latest.id == obj.id else obj.version_row_key(bucket)

        def read() -> Txn:
            settings, (current,) = self.read_rows(bucket, row_key)
            if current is None or current.id != obj.id:
                raise S3Error("NoSuchKey", Key=obj.key)
            return self._with_origin(settings, transactions.rewrite(row_key, update(current)))

        commit_with_retries(read, self.commit, _pause, lambda: S3Error("OperationAborted", Key=obj.key))


def _pause(max_s: float) -> None:
    green.sleep(random.uniform(0, max_s))


def _check_encrypted(bucket: BucketInfo, new: Object) -> None:
    try:
        transactions.check_encrypted(bucket, new)
    except transactions.NotEncrypted:
        raise S3Error("ServiceUnavailable", "The bucket got default encryption during this upload: try again") from None


def version_row_keys(bucket: str, key: str, version_id: str) -> list[RowKey]:
    """Return the keys of the rows in which a version is looked up first."""
    older = _version_row_key(bucket, key, version_id)
    return [RowKey(rows.OBJECT, bucket, key), *([older] if older.version else [])]


def _version_row_key(bucket: str, key: str, version_id: str) -> RowKey:
    """An invalid ID gets the number 0, which is older than every version."""
    return RowKey(rows.VERSION, bucket, key, -(version_number(version_id) or 0))
