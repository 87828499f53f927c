"""Reads and writes buckets and objects in the ledger, for S3 and the HTTP API.

`buckets/transactions.py` computes each write from the rows that are read here. It is recomputed if they changed.
"""

import functools
import itertools
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from p2pfs import green
from p2pfs.buckets import encryption, object_lock, rows, transactions
from p2pfs.buckets.fair_commits import Turns
from p2pfs.buckets.gateway_verbs import RowQuery, SmallPut
from p2pfs.buckets.master_keys import wrapping
from p2pfs.buckets.object_lock import COMPLIANCE, Lock
from p2pfs.buckets.rows import (
    BUCKET_TTL_S,
    BucketInfo,
    Object,
    bucket_row_key,
    to_bucket,
    to_object,
    to_objects,
    version_number,
)
from p2pfs.buckets.transactions import ALL_VERSIONS, NO_CHANGE, Change, KeyState
from p2pfs.formats.crypt import part_binding
from p2pfs.gateway.buckets.batch_transaction import BatchTransaction
from p2pfs.gateway.buckets.object_headers import marker_headers
from p2pfs.gateway.buckets.object_upload import ObjectUpload, SmallObjects
from p2pfs.gateway.buckets.preconditions import NO_CONDITIONS, DeleteConditions
from p2pfs.gateway.buckets.read_batching import ObjectReads
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.sibling_processes import SIBLINGS
from p2pfs.gateway.common.ttl_cache import TtlCache, now_s
from p2pfs.ledger.rows import ABSENT, MAX_SEQ, MIN_VERSION, NEWCOMER, Origin, RowKey, SourceRow, Txn
from p2pfs.s3_formats import checks
from p2pfs.s3_formats.error_codes import S3Error

MAX_CACHED_BUCKETS = 1024
POLICY_TTL_S = 1.0
"""Less than BUCKET_TTL_S, so that reads of the policy keep a bucket cached."""
KEY_PAGE = 100
"""The rows of one key are read in pages of this size."""
FOREIGN_ID_CHARS = (32, 36)
"""The lengths of other servers' version IDs. They tell the marker of a deleted version from a mistake."""
_TURNS = Turns(time.monotonic, green.sleep, green.Event, random.SystemRandom().random)
"""One for the process, since the HTTP API makes a backend for each request."""


class Listed(NamedTuple):
    """Consecutive versions or uploads."""

    entries: list[tuple[Object, bool]]
    """Each with whether it is the latest version of its key."""
    has_more: bool


class Backend:
    """Bucket and object operations on the ledger. All greenlets can share an instance. Methods raise S3Error."""

    def __init__(self, node: NodeClient) -> None:
        self._rows: LedgerClient | BatchTransaction = node.ledger
        self._ledger, self._node = node.ledger, node
        self._origin = node.origin
        self._may_overwrite = True
        self._source: SourceRow | None = None
        self._upload: ObjectUpload | None = None
        self._small_objects = SmallObjects(node)
        self.reads = ObjectReads(node)
        self._policy_cache: TtlCache[str] = TtlCache(MAX_CACHED_BUCKETS)
        self._bucket_cache: TtlCache[BucketInfo] = TtlCache(MAX_CACHED_BUCKETS)
        """Recently read buckets. They may be stale, so a write that relies on one is conditional on its `seq`."""

    def within(self, transaction: BatchTransaction) -> Backend:
        """Return a view for deletions that reads through a transaction and stages its writes there."""
        return self._view(_rows=transaction)

    def for_origin(self, origin: Origin) -> Backend:
        """Return a view whose writes tell the leader who made them, in buckets with notification rules."""
        return self._view(_origin=origin)

    def for_operation(self, operation: str) -> Backend:
        """Return a view whose writes cause the events of this S3 operation."""
        return self.for_origin((self._origin or Origin(""))._replace(operation=operation))

    def without_overwrites(self) -> Backend:
        """Return a view whose `put` never replaces an object (`_put_once`)."""
        return self._view(_may_overwrite=False)

    def copying(self, bucket: str, source: Object, version_id: str) -> Backend:
        """Return a view whose writes may share the content of this object, even if it is deleted meanwhile."""
        row_key = self._require(bucket, source.key, version_id)[1] if version_id else source.row_key(bucket)
        return self._view(_source=SourceRow(row_key, source.seq, source.cid))

    def open_upload(self, bucket: str, may_batch: bool = False) -> ObjectUpload:
        """Return an upload for a `with` block. It `may_batch` if its row is written by `put` without `along_with`."""
        return ObjectUpload(self._node, bucket, self._small_objects if may_batch else None)

    def committing(self, upload: ObjectUpload) -> Backend:
        """Return a view for the one write that names the content of this upload."""
        return self._view(_upload=upload)

    def _view(self, **changes: object) -> Backend:
        view = Backend.__new__(Backend)  # copy.copy takes five times as long
        view.__dict__ = vars(self) | changes
        return view

    def _submit(self, change: Txn) -> int | RowKey:
        change = checks.check_size(change._replace(source=self._source) if self._source else change)
        return self._rows.change(change) if self._upload is None else self._upload.commit(change)

    def commit(self, change: Txn) -> bool:
        """Commit a transaction, or return False if a row that it depends on has changed."""
        return not isinstance(self._submit(change), RowKey)

    def commit_in_turn[T](self, subject: RowKey, plan: Callable[[], tuple[Txn, T]]) -> T:
        """Commit what `plan` makes from the current rows, however many others write them. See `Turns.commit`."""
        if self._rows is self._ledger:
            return _TURNS.commit(subject, plan, self._submit)
        change, result = plan()
        if change.rows:
            self.commit(change)  # this only stages it
        return result

    def _with_origin(self, bucket: BucketInfo, change: Txn) -> Txn:
        return change._replace(origin=self._origin) if bucket.notifications else change

    # --- buckets -------------------------------------------------------------------------------------

    def bucket(self, name: str) -> BucketInfo:
        """Read a bucket's settings. Raises S3Error NoSuchBucket."""
        return self.read_rows(name)[0]

    def read_rows(self, name: str, *row_keys: RowKey) -> tuple[BucketInfo, list[Object | None]]:
        """Read a bucket and the given rows from one consistent snapshot."""
        cache_key, expires_s = SIBLINGS.cache_key(name), now_s() + BUCKET_TTL_S
        fetched = self._rows.rows_at([bucket_row_key(name), *row_keys])
        if fetched[0] is None:
            raise S3Error("NoSuchBucket", BucketName=name)
        bucket = to_bucket(fetched[0])
        if self._rows is self._ledger:  # a transaction may have read the row long ago
            self._bucket_cache.put_until(cache_key, bucket, expires_s)
        return bucket, [None if row is None else to_object(row) for row in fetched[1:]]

    def policy(self, name: str) -> str:
        """Return a bucket's policy, at most POLICY_TTL_S stale. It is empty if the policy or the bucket does not exist.
        """
        cache_key = SIBLINGS.cache_key(name)
        try:
            return self._policy_cache.get_or_fetch(cache_key, lambda: self.bucket(name).policy, POLICY_TTL_S)
        except S3Error:
            return ""

    def buckets(self, after: str = "", limit: int = 1000) -> list[BucketInfo]:
        """Return up to `limit` buckets whose names sort after `after`."""
        return list(map(to_bucket, self._ledger.rows_after(bucket_row_key(after), limit, allow_stale=False)))

    def create_bucket(self, bucket: BucketInfo) -> None:
        """Create a bucket. Raises S3Error BucketAlreadyOwnedByYou."""
        if not self.commit(transactions.write_bucket(bucket.replace(seq=ABSENT))):
            raise S3Error("BucketAlreadyOwnedByYou", BucketName=bucket.name)

    def change_bucket(self, name: str, decide: Callable[[BucketInfo], dict[str, Any]]) -> None:
        """Update the settings that `decide` returns. It checks the current ones, and runs again if those change."""
        def plan() -> tuple[Txn, None]:
            bucket = self.bucket(name)
            return transactions.write_bucket(bucket.replace(**decide(bucket))), None

        self.commit_in_turn(bucket_row_key(name), plan)
        SIBLINGS.outdate_caches()

    def update_bucket(self, bucket: BucketInfo, **settings: Any) -> None:
        """Like `change_bucket`, for settings that depend on no other."""
        self.change_bucket(bucket.name, lambda _: settings)

    def delete_bucket(self, name: str, authorize: Callable[[], None] = lambda: None) -> None:
        """Delete an empty bucket, with the settings that `authorize` saw. Raises NoSuchBucket or BucketNotEmpty."""
        def plan() -> tuple[Txn, None]:
            bucket = self.bucket(name)
            authorize()
            if any(self._ledger.rows_after(RowKey(kind, name, "", MIN_VERSION), 1) for kind in rows.VERSION_KINDS):
                raise S3Error("BucketNotEmpty", BucketName=name)
            return transactions.deletion(name, bucket.seq), None

        self.commit_in_turn(bucket_row_key(name), plan)
        SIBLINGS.outdate_caches()

    # --- objects -------------------------------------------------------------------------------------

    def object(self, bucket: str, key: str, version_id: str = "") -> Object:
        """Return the current version of a key, or the given version. A delete marker is returned only by its ID.

        Raises S3Error NoSuchBucket, NoSuchKey or NoSuchVersion.
        """
        return self._require(bucket, key, version_id)[2]

    def replaced_version(self, bucket: str, key: str) -> Object | None:
        """Return the content that a write or deletion destroys while versioning is suspended. It may be noncurrent."""
        if self.bucket(bucket).versioning != "Suspended":
            return None
        null = self._find(bucket, key, rows.NULL_VERSION)[2]
        return null if null and null.cid else None

    def _require(self, bucket: str, key: str, version_id: str) -> tuple[BucketInfo, RowKey, Object]:
        """Like `object`, with the bucket and the key of the version's row."""
        settings, current, version = self._find(bucket, key, version_id)
        if version is not None:
            return settings, version.row_key(bucket) if version is current else version.version_row_key(bucket), version
        if version_id:
            raise S3Error("NoSuchVersion", Key=key, VersionId=version_id)
        newest = next(self.history(bucket, key, page_size=1), None) if settings.versioning else None
        raise S3Error("NoSuchKey", headers={} if newest is None or newest.cid else marker_headers(newest), Key=key)

    def _find(self, bucket: str, key: str, version_id: str) -> tuple[BucketInfo, Object | None, Object | None]:
        """Return the bucket, the key's current version, and the version with this ID, by default the current one."""
        settings, (current, *older) = self.read_rows(bucket, *version_row_keys(bucket, key, version_id))
        if not version_id or (current is not None and current.version_id == version_id):
            return settings, current, current
        candidates: Iterable[Object | None] = older
        if settings.versioning and (version_id == rows.NULL_VERSION or rows.is_foreign_id(version_id)):
            if number := self._ledger.rows(RowQuery(alias=(bucket, key, version_id)), allow_stale=True).alias:
                settings, (current, *older) = self.read_rows(bucket, *version_row_keys(bucket, key, f"{number:016x}"))
                if found := next((it for it in (current, *older) if it and it.version_id == version_id), None):
                    return settings, current, found
            # It may become current during the search. A transaction notices that when it commits.
            candidates = (self.history if self._rows is self._ledger else self.versions)(bucket, key)
        return settings, current, next((it for it in candidates if it and it.version_id == version_id), None)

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

        The version may have been deleted. The position of a deleted null or foreign version is unknown, so the listing
        then repeats versions rather than skipping any.
        """
        if (number := version_number(version_id)) is not None:
            return number
        try:
            return self.object(bucket, key, version_id).id
        except S3Error:
            if version_id == rows.NULL_VERSION or len(version_id) in FOREIGN_ID_CHARS:
                return MAX_SEQ
        raise S3Error("InvalidArgument", "Invalid version id specified",
                      ArgumentName="version-id-marker", ArgumentValue=version_id)

    def list_versions(self, bucket: str, key: str, before: int, limit: int, until: str | None) -> Listed:
        """Return the next versions from one snapshot of the node's replica, as `read_versions` does."""
        response = self._ledger.rows(RowQuery(versions=(bucket, key, before, limit, until)), allow_stale=True)
        page = response.versions
        return Listed(list(zip(to_objects(page), (row[-1] for row in page), strict=True)), response.has_more)

    def history(self, bucket: str, key: str, before: int = ALL_VERSIONS, page_size: int = KEY_PAGE) -> Iterator[Object]:
        """Yield a key's versions with IDs below `before`, newest first, whether they are current or not."""
        while True:
            page = self.list_versions(bucket, key, before, page_size, key + "\0")
            yield from (version for version, _ in page.entries)
            if not page.has_more:
                return
            before = page.entries[-1][0].id

    def versions(self, bucket: str, key: str, before: int = ALL_VERSIONS) -> Iterator[Object]:
        """Yield a key's noncurrent versions and delete markers with IDs below `before`, newest first."""
        pages = self._rows.pages(RowKey(rows.VERSION, bucket, key, -before), KEY_PAGE, until=key + "\0")
        return itertools.chain.from_iterable(map(to_objects, pages))

    def row_source(self, kind: str, bucket: str) -> Callable[[str, int], Sequence[Object]]:
        """Return the row source for `list_page`. It reads locally, as the caller's bucket lookup synced the replica."""
        return lambda key, limit: to_objects(self._ledger.rows_after(RowKey(kind, bucket, key, MIN_VERSION), limit))

    def _read_key(self, bucket_name: str, key: str, version_id: str = "") -> tuple[KeyState, Object | None]:
        bucket, current, version = self._find(bucket_name, key, version_id)
        return KeyState.of(bucket, key, current, functools.partial(self.versions, bucket_name, key)), version

    def _change_key(
        self, bucket_name: str, key: str, decide: Callable[[KeyState, Object | None], Change], version_id: str = ""
    ) -> Object | None:
        """Commit what `decide` makes of a key's state and of the version with this ID, and again after a conflict."""
        def plan() -> Change:
            state, version = self._read_key(bucket_name, key, version_id)
            change, result = decide(state, version)
            return Change(self._with_origin(state.bucket, change), result)

        return self.commit_in_turn(RowKey(rows.OBJECT, bucket_name, key), plan)

    def cached_bucket(self, name: str) -> BucketInfo:
        """Return a bucket's settings, possibly from the cache. Raises S3Error NoSuchBucket."""
        return self._bucket_cache.get(SIBLINGS.cache_key(name)) or self.bucket(name)

    def put(
        self, bucket_name: str, new: Object, check: Callable[[Object | None], None] | None,
        along_with: Callable[[], Txn] | None = None,
    ) -> Object:
        """Write `new` as the current version of its key.

        `check` raises if the previous version fails a precondition. Without `check`, a write to an unversioned bucket
        needs no prior read. `along_with` returns more rows and `seen` for each attempt, or raises.
        """
        cached = self.cached_bucket(bucket_name)
        _check_encrypted(cached, new)
        if self._upload is not None and self._upload.unsent is not None:
            if written := self._try_batch(self._upload, cached, new, check):
                return written
            new = self._upload.send_unsent(new)
        is_plain = check is None and along_with is None and self._may_overwrite
        unread = transactions.put_unread(cached, new) if is_plain else None
        if unread and unread.version and self.commit(self._with_origin(cached, unread.txn._replace(turn=NEWCOMER))):
            return unread.version

        def decide(state: KeyState, _: Object | None) -> Change:
            other = NO_CHANGE if along_with is None else along_with()
            checks.check_lockable(state.bucket, new.lock)  # these two go before the preconditions
            _check_encrypted(state.bucket, new)
            if check is not None:
                check(state.current)
            stamped = new.replace(at=max(new.at, self._rows.stamp_ms()))  # it may have waited for later writes
            if self._may_overwrite:
                # One that does not depend on the key gets no claim, which would make all later ones queue too.
                txn, written = (is_plain and transactions.put_unread(state.bucket, stamped)) or (
                    transactions.put(state, stamped)
                )
            else:
                txn, written = _put_once(state, stamped, self._rows.confirmed_ms)
            return Change(txn._replace(rows=txn.rows + other.rows, seen=txn.seen + other.seen), written)

        result = self._change_key(bucket_name, new.key, decide)
        assert result is not None, "a put always has a result"
        return result

    def _try_batch(
        self, upload: ObjectUpload, bucket: BucketInfo, new: Object, check: Callable[[Object | None], None] | None
    ) -> Object | None:
        """Let the node make the first attempt of `put`. It knows no preconditions, only the row that has met them."""
        replaces = None
        if check is not None:
            _, (current,) = self.read_rows(bucket.name, new.row_key(bucket.name))
            check(current)
            replaces = ABSENT if current is None else current.seq
        if not self._may_overwrite:
            if bucket.versioning == "Suspended" or replaces not in (None, ABSENT):  # see `_put_once`
                return None
            replaces = ABSENT
        origin = self._origin if bucket.notifications else None
        return upload.try_batch(SmallPut(bucket.name, new.key, new.value(), bucket.seq, replaces, origin))

    def replace(self, bucket: str, old: Object, to_bucket: str, new: Object) -> Object:
        """Replace a current version by one with the same key or a free one, in one transaction. Raises Refused."""
        def decide(target: KeyState, _: Object | None) -> Change:
            source = target if (bucket, old.key) == (to_bucket, new.key) else self._read_key(bucket, old.key)[0]
            _check_encrypted(target.bucket, new)
            change, written = transactions.replace(source, old, target, new)
            return Change(self._with_origin(source.bucket, change), written)

        result = self._change_key(to_bucket, new.key, decide)
        assert result is not None, "a put always has a result"
        return result

    def check_replace(self, bucket: str, old: Object, to_bucket: str, to_key: str) -> None:
        """Raise Refused if `replace` would, for another key."""
        transactions.check_replace(self._read_key(bucket, old.key)[0], old, self._read_key(to_bucket, to_key)[0])

    def delete(self, bucket_name: str, key: str, conditions: DeleteConditions = NO_CONDITIONS) -> Object | None:
        """Delete a key. In a versioned bucket, write a delete marker and return it.

        If-Match raises S3Error NoSuchKey for an unused key, for which the other conditions hold, and PreconditionFailed
        for a delete marker.
        """
        def decide(state: KeyState, _: Object | None) -> Change:
            if any(conditions):
                if state.current is None and conditions.etag:
                    if state.newest is not None:
                        raise S3Error("PreconditionFailed", Condition="If-Match")
                    raise S3Error("NoSuchKey", Key=key)
                if state.newest is None:
                    return Change(NO_CHANGE, None)
                conditions.check(state.newest)
            return transactions.delete(state, self._rows.stamp_ms())

        return self._change_key(bucket_name, key, decide)

    def delete_version(
        self, bucket_name: str, key: str, version_id: str, conditions: DeleteConditions = NO_CONDITIONS,
        may_bypass: bool = False
    ) -> Object | None:
        """Permanently delete a version and return it, or None if it does not exist. The next older one may become
        current.

        Raises S3Error AccessDenied if it is locked. `may_bypass` overrides GOVERNANCE retention, but no other lock.
        """
        def decide(state: KeyState, target: Object | None) -> Change:
            if target is None and conditions.etag:
                raise S3Error("NoSuchVersion", Key=key, VersionId=version_id)
            if target is None:
                return Change(NO_CHANGE, None)
            conditions.check(target)
            now_ms = self._rows.confirmed_ms() if "until" in target.lock else 0
            try:
                return transactions.delete_version(state, target, now_ms, may_bypass)
            except transactions.VersionLocked as error:
                raise checks.lock_denial(str(error), now_ms) from None

        return self._change_key(bucket_name, key, decide, version_id)

    def update_metadata(self, bucket: str, key: str, version_id: str, update: Callable[[Object], Object]) -> Object:
        """Apply `update` to a version, or to the one that is current when it commits. Raises as `object` does."""
        def plan() -> tuple[Txn, Object]:
            settings, row_key, version = self._require(bucket, key, version_id)
            changed = update(version)
            change = NO_CHANGE if changed is version else transactions.rewrite(row_key, changed)
            return self._with_origin(settings, change), changed

        return self.commit_in_turn(RowKey(rows.OBJECT, bucket, key), plan)


def _check_encrypted(bucket: BucketInfo, new: Object) -> None:
    try:
        transactions.check_encrypted(bucket, new)
    except transactions.NotEncrypted:
        raise S3Error("ServiceUnavailable", "The bucket got default encryption during this upload: try again") from None


def version_row_keys(bucket: str, key: str, version_id: str) -> list[RowKey]:
    """Return the keys of the rows in which a version is looked up first."""
    number = version_number(version_id)
    return [RowKey(rows.OBJECT, bucket, key), *([RowKey(rows.VERSION, bucket, key, -number)] if number else [])]


# --- writing once -------------------------------------------------------------------------------------
# The write of an access key with the role `backup`, which may repeat the current version but not replace it.

RETRY_MS = 60_000
"""A repeat within this time is a client's retry, and does not make the object younger."""
_PER_WRITE = frozenset((
    "at", "id", "foreign_id", "is_null", "upload", "blocks", "replicas", "coding", "lock", "arrived", "since",
))
"""The fields in which two writes of the same object may differ."""


def _put_once(state: KeyState, new: Object, confirmed_ms: Callable[[], int | None]) -> Change:
    """Add `new`, or renew the age and the lock of the current version if `new` repeats it. Raises AccessDenied.

    A repeat adds no version, since enough of those would make a lifecycle rule delete the earlier ones.
    """
    bucket, current = state.bucket, state.current
    if current is None:
        # While versioning is suspended, a write also replaces a `null` version behind a delete marker.
        if bucket.versioning != "Suspended" or not any(it.is_null and it.cid for it in state.older(ALL_VERSIONS)):
            return transactions.put(state, new)
    elif _compared(new) == _compared(current):
        at_ms = new.at if new.at > current.at + RETRY_MS else current.at
        wanted = object_lock.with_default_retention(bucket.lock, new.lock, at_ms)
        renewed = current.replace(at=at_ms, lock=_at_least(current.lock, wanted, confirmed_ms))
        rows: transactions.Rows = [] if renewed == current else [(current.row_key(bucket.name), renewed.value())]
        return Change(state.transaction(rows), renewed)
    raise S3Error("AccessDenied", "The role of this access key cannot overwrite an object", Key=new.key)


def _at_least(lock: Lock, wanted: Lock, confirmed_ms: Callable[[], int | None]) -> Lock:
    """Return a lock that protects as `lock` and `wanted` do. Raises AccessDenied if that takes another mode."""
    hold = {"hold": True} if wanted.get("hold") else {}
    if "mode" not in wanted or (lock.get("mode") in (wanted["mode"], COMPLIANCE) and lock["until"] >= wanted["until"]):
        return {**lock, **hold}
    if not object_lock.may_change_lock(lock, wanted, confirmed_ms(), may_bypass=False):
        raise S3Error("AccessDenied", "The role of this access key cannot change the mode of a lock")
    return {**lock, **hold, "mode": wanted["mode"], "until": wanted["until"]}


def _compared(obj: Object) -> dict[str, Any]:
    if encryption.is_managed(obj.encryption):
        # Each write has its own data key, so the ETag and checksums stand for the content.
        obj = obj.replace(cid="", encryption=obj.encryption | dict.fromkeys(wrapping.FIELDS + part_binding.FIELDS))
    return obj.json_fields() | dict.fromkeys(_PER_WRITE)
