"""The S3 gateway's metadata backend, which reads and writes buckets and objects in the ledger.

Writes use optimistic concurrency: each lists the rows that it depends on, and is recomputed if any of them changed.
"""

from __future__ import annotations

import copy
import functools
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from p2pfs.core.meta import buckets, object_lock
from p2pfs.core.meta.ledger import ABSENT, LAST, THERE, Change, Row, RowKey
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.gateway.s3 import lock_documents, rows
from p2pfs.gateway.s3.batching import SmallObjects
from p2pfs.gateway.s3.conditions import ANYTHING, DeleteConditions
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.rows import Bucket, Object, bucket_place, to_bucket, to_object, to_objects
from p2pfs.gateway.s3.transaction import Transaction

ATTEMPTS = 8
"""The maximum number of attempts at a write that conflicts with other writers."""
MAX_BUCKETS = 1024
POLICY_S = 1.0
_ID = re.compile("[0-7][0-9a-f]{15}")
Rows = list[tuple[RowKey, str | None]]
Decide = Callable[[Bucket, Object | None], tuple[Rows, Object | None, Sequence[Object]]]
"""Given a bucket and a key's current version, returns the rows to write, the result, and the older versions it read."""


class Backend:
    """Bucket and object operations on the ledger. All greenlets can share an instance. Methods raise S3Error."""

    def __init__(self, node: NodeClient) -> None:
        self._node: NodeClient | Transaction = node
        self._small = SmallObjects(node)
        self._policies: TtlCache[str] = TtlCache(MAX_BUCKETS)
        self._seen: TtlCache[Bucket] = TtlCache(MAX_BUCKETS)
        """Recently read buckets. They may be stale, so a write that relies on one is conditional on its `seq`."""

    def within(self, transaction: Transaction) -> Backend:
        """Return a view for deletions that reads through a transaction and stages its writes there."""
        view = copy.copy(self)
        view._node = transaction
        return view

    # --- buckets -------------------------------------------------------------------------------------

    def bucket(self, name: str) -> Bucket:
        """Read a bucket's settings. Raises S3Error NoSuchBucket."""
        return self.bucket_and(name)[0]

    def bucket_and(self, name: str, *places: RowKey) -> tuple[Bucket, list[Object | None]]:
        """Read a bucket and the given rows from one consistent snapshot."""
        found = self._node.rows(places=[bucket_place(name), *places])["places"]
        if found[0] is None:
            raise S3Error("NoSuchBucket", BucketName=name)
        bucket = to_bucket(found[0])
        self._seen.keep(name, bucket)
        return bucket, [None if row is None else to_object(row) for row in found[1:]]

    def policy(self, name: str) -> str:
        """Return a bucket's policy, at most POLICY_S stale. It is empty if the policy or the bucket does not exist."""
        known = self._policies.await_answer(name)
        if known is None:
            with self._policies.asking(name):
                try:
                    known = self.bucket(name).policy
                except S3Error:
                    return ""
                self._policies.keep(name, known, holds_s=POLICY_S)
        return known

    def buckets(self, after: str = "", limit: int = 1000) -> list[Bucket]:
        """Return up to `limit` buckets whose names sort after `after`."""
        return list(map(to_bucket, self._node.rows(after=RowKey(rows.BUCKET, "", after), limit=limit)["rows"]))

    def make(self, bucket: Bucket) -> None:
        """Create a bucket. Raises S3Error BucketAlreadyOwnedByYou."""
        place = bucket_place(bucket.name)
        if self._node.change(Change(((place, bucket.value()),), ((place, ABSENT),))) == place:
            raise S3Error("BucketAlreadyOwnedByYou", BucketName=bucket.name)

    def set(self, bucket: Bucket, *by: str, **settings: Any) -> None:
        """Update some of a bucket's settings, preserving concurrent updates to the others. Raises S3Error.

        `by` names the settings that the update depends on. If one of them has changed, the update is aborted.
        """
        place, now = bucket_place(bucket.name), bucket
        for _ in range(ATTEMPTS):
            new = replace(now, **settings)
            if self._node.change(Change(((place, new.value()),), ((place, now.seq),))) != place:
                self._policies.keep(new.name, new.policy, holds_s=POLICY_S)
                return
            now = self.bucket(bucket.name)
            if any(getattr(now, name) != getattr(bucket, name) for name in by):
                break
        raise S3Error("OperationAborted", BucketName=bucket.name)

    def remove(self, name: str) -> None:
        """Delete an empty bucket. Raises S3Error NoSuchBucket or BucketNotEmpty."""
        place = bucket_place(name)
        empty = ((rows.OBJECT, name), (rows.VERSION, name))
        outcome = self._node.change(Change(((place, None),), ((place, THERE),), empty))
        if isinstance(outcome, RowKey):
            raise S3Error("NoSuchBucket" if outcome == place else "BucketNotEmpty", BucketName=name)

    # --- objects -------------------------------------------------------------------------------------

    def object(self, bucket: str, key: str, version_id: str = "") -> Object:
        """Return the current version of a key, or the given version. A delete marker is returned only by its ID.

        Raises S3Error NoSuchBucket, NoSuchKey or NoSuchVersion.
        """
        place = RowKey(rows.VERSION, bucket, key, -_number(version_id))
        found, (newest, old) = self.bucket_and(bucket, RowKey(rows.OBJECT, bucket, key), place)
        if version_id in ("", None if newest is None else newest.version_id):
            if newest is None:
                mark = next(iter(self.versions(bucket, key)), None) if found.versioning else None
                raise S3Error("NoSuchKey", headers={} if mark is None else mark.mark_headers, Key=key)
            return newest
        if version_id == rows.NULL:
            old = self._old(bucket, key, version_id)
        if old is None or old.version_id != version_id:
            raise S3Error("NoSuchVersion", Key=key, VersionId=version_id)
        return old

    def _old(self, bucket: str, key: str, version_id: str) -> Object | None:
        """Look up a noncurrent version or a delete marker by its ID."""
        if version_id == rows.NULL:
            return next((it for it in self.versions(bucket, key) if it.is_null), None)
        _, (found,) = self.bucket_and(bucket, RowKey(rows.VERSION, bucket, key, -_number(version_id)))
        return found if found is not None and not found.is_null else None

    def read(self, bucket: str, key: str, is_read: bool) -> tuple[Object, bytes | None]:
        """Return a key's current version, with its content if `is_read` and the content is small and readily available.
        """
        row, content = self._small.read(bucket, key, is_read)
        if row is None:
            return self.object(bucket, key), None  # this tells NoSuchBucket from NoSuchKey
        return to_object(row), content

    def id_of(self, bucket: str, key: str, version_id: str) -> int:
        """Return the position after which a listing resumes for a version marker. Raises S3Error InvalidArgument.

        The version may have been deleted. The position of a deleted null version is unknown, so the listing then
        repeats versions rather than skipping any.
        """
        if version_id != rows.NULL:
            if not _ID.fullmatch(version_id):
                raise S3Error("InvalidArgument", "Invalid version id specified",
                              ArgumentName="version-id-marker", ArgumentValue=version_id)
            return _number(version_id)
        try:
            return self.object(bucket, key, version_id).id
        except S3Error:
            return LAST

    def history(self, bucket: str, key: str, before: int, limit: int) -> tuple[list[Object], bool]:
        """Return a key's versions with IDs below `before`, newest first, and whether the first one is the latest.

        `object` and `version` rows are read from one snapshot, since a deletion moves the next version between them.
        """
        found = self._node.rows(
            places=[RowKey(rows.OBJECT, bucket, key)], after=RowKey(rows.VERSION, bucket, key, -before), limit=limit,
            until=key + "\0", is_old_enough=True,
        )
        older = to_objects(found["rows"])
        if found["places"][0] is None:
            marker = next(iter(self.versions(bucket, key)), None)
            return older, marker is not None and marker.id < before
        newest = to_object(found["places"][0])
        return ([newest, *older], True) if newest.id < before else (older, False)

    def versions(self, bucket: str, key: str, before: int = 2**63) -> Iterable[Object]:
        """Yield a key's noncurrent versions and delete markers with IDs below `before`, newest first."""
        place = RowKey(rows.VERSION, bucket, key, -before)
        while found := self._node.rows(after=place, limit=100, until=key + "\0", is_old_enough=True)["rows"]:
            yield from to_objects(found)
            place = RowKey(*found[-1][:4])

    def uploads(self, bucket: str, key: str, after: int = 0) -> Iterable[Object]:
        """Yield a key's multipart uploads that are in progress, in ID order."""
        place = RowKey(rows.UPLOAD, bucket, key, after)
        while found := self._node.rows(after=place, limit=100, until=key + "\0", is_old_enough=True)["rows"]:
            yield from to_objects(found)
            place = RowKey(*found[-1][:4])

    def after(self, kind: str, bucket: str) -> Callable[[str, int], Sequence[Object]]:
        """Return the row source for `paging.page`. It reads locally, as the caller's bucket lookup synced the replica.
        """
        def ask(key: str, limit: int) -> list[Object]:
            # A key has one `object` row, and its version is 0.
            found = self._node.rows(after=RowKey(kind, bucket, key, 2**62), limit=limit, is_old_enough=True)["rows"]
            return to_objects(found)

        return ask

    def change(self, bucket_name: str, key: str, decide: Decide) -> Object | None:
        """Commit the rows that `decide` returns, and call it again if the rows that it depended on have changed."""
        place = RowKey(rows.OBJECT, bucket_name, key)
        for _ in range(ATTEMPTS):
            bucket, (newest,) = self.bucket_and(bucket_name, place)
            changed, result, older = decide(bucket, newest)
            if not changed:
                _, (now,) = self.bucket_and(bucket_name, place)
                if (None if now is None else now.seq) == (None if newest is None else newest.seq):
                    return result
                continue  # the version sought may have become the current one in the meantime
            seen = (
                (bucket_place(bucket_name), THERE), (place, ABSENT if newest is None else newest.seq),
                *((it.old_place(bucket_name), it.seq) for it in older),
            )
            if not isinstance(self._node.change(Change(tuple(changed), seen)), RowKey):
                return result
        raise S3Error("ConditionalRequestConflict", Key=key)

    def seen(self, name: str) -> Bucket:
        """Return a bucket's settings, possibly from the cache. Raises S3Error NoSuchBucket."""
        return self._seen.find(name) or self.bucket(name)

    def put(
        self, bucket_name: str, new: Object, check: Callable[[Object | None], None] | None,
        content: bytes | None = None,
    ) -> Object:
        """Write `new` as the current version of its key.

        `check` raises if the previous version fails a precondition. Without `check`, a write to an unversioned bucket
        needs no prior read. `content` is the data of a small object that has not been stored yet.
        """
        seen = self.seen(bucket_name)
        change: Change | None = None
        written = new.but(id=new.at * 1000)
        if check is None and not seen.versioning and not new.lock:
            change = Change(((written.place(bucket_name), written.value()),), ((bucket_place(bucket_name), seen.seq),))
        if content is not None:
            kept = self._small.write(content, change)
            if isinstance(kept.outcome, int):
                return written.but(cid=kept.cid, blocks=1, replicas=kept.replicas)
            new = new.but(cid=kept.cid, blocks=1, replicas=kept.replicas)
        elif change is not None and not isinstance(self._node.change(change), RowKey):
            return written

        def decide(bucket: Bucket, newest: Object | None) -> tuple[Rows, Object | None, Sequence[Object]]:
            lock_documents.check_bucket(bucket, new.lock)
            if check is not None:
                check(newest)
            older = functools.partial(self._older, bucket, new.key)
            changed = buckets.written(bucket.row(), new.key, _row(bucket, newest), older, json.loads(new.value()))
            return changed, _object(new.key, changed[0][1]), ()

        decided = self.change(bucket_name, new.key, decide)
        assert decided is not None, "a put always writes"
        return decided

    def delete(self, bucket_name: str, key: str, wanted: DeleteConditions = ANYTHING) -> Object | None:
        """Delete a key. In a versioned bucket, write a delete marker and return it.

        The conditions are not checked if the key does not exist.
        """
        def decide(bucket: Bucket, newest: Object | None) -> tuple[Rows, Object | None, Sequence[Object]]:
            if any(wanted):
                found = newest or next(iter(self.versions(bucket_name, key)), None)
                if found is None:
                    return [], None, ()
                wanted.check(found)
            older = functools.partial(self._older, bucket, key)
            changed = buckets.removed(bucket.row(), key, _row(bucket, newest), older, self._node.stamp_ms())
            behind = (_object(key, value) for place, value in changed if value is not None)
            return changed, next((it for it in behind if not it.cid), None), ()  # a delete marker has no CID

        return self.change(bucket_name, key, decide)

    def delete_version(
        self, bucket_name: str, key: str, version_id: str, wanted: DeleteConditions = ANYTHING, may_bypass: bool = False
    ) -> Object | None:
        """Permanently delete a version and return it, or None if it does not exist. The next older one may become
        current.

        Raises S3Error AccessDenied if it is locked. `may_bypass` overrides GOVERNANCE retention, but no other lock.
        """
        def decide(bucket: Bucket, newest: Object | None) -> tuple[Rows, Object | None, Sequence[Object]]:
            is_newest = newest is not None and newest.version_id == version_id
            gone = newest if is_newest else self._old(bucket_name, key, version_id)
            if gone is None:
                return [], None, ()
            wanted.check(gone)
            now_ms = self._node.confirmed_ms() if "until" in gone.lock else 0
            if object_lock.holds(gone.lock, now_ms, may_bypass):
                raise lock_documents.denied("This version is locked: it cannot be removed", now_ms)
            changed: Rows = [((gone.place if is_newest else gone.old_place)(bucket_name), None)]
            top = newest or next(iter(self.versions(bucket_name, key)), None)
            if top is not None and top.id != gone.id:
                return changed, gone, [it for it in (gone, top) if it is not newest]
            below = next(iter(self.versions(bucket_name, key, gone.id)), None)
            if below is not None and below.cid:
                changed += [(below.old_place(bucket_name), None), (below.place(bucket_name), below.value())]
            return changed, gone, [it for it in (gone, below) if it is not None and it is not newest]

        return self.change(bucket_name, key, decide)

    def describe(self, bucket: str, found: Object, other: Callable[[Object], Object]) -> None:
        """Update a version's metadata with the function `other`, whether or not the version is still current."""
        place = found.place(bucket) if self._is_newest(bucket, found) else found.old_place(bucket)
        for _ in range(ATTEMPTS):
            _, (current,) = self.bucket_and(bucket, place)
            if current is None or current.id != found.id:
                raise S3Error("NoSuchKey", Key=found.key)
            change = Change(((place, other(current).value()),), ((place, current.seq),))
            if not isinstance(self._node.change(change), RowKey):
                return
        raise S3Error("OperationAborted", Key=found.key)

    def _is_newest(self, bucket: str, found: Object) -> bool:
        _, (newest,) = self.bucket_and(bucket, found.place(bucket))
        return newest is not None and newest.id == found.id

    def _older(self, bucket: Bucket, key: str) -> Iterator[Row]:
        return (Row(it.old_place(bucket.name), it.seq, it.value()) for it in self.versions(bucket.name, key))


def named_version(query: Mapping[str, str]) -> str:
    """Return the `versionId` parameter, or "" if it is absent. Raises S3Error InvalidArgument if it is empty."""
    if query.get("versionId") == "":
        raise S3Error("InvalidArgument", "Version id cannot be the empty string", ArgumentName="versionId")
    return query.get("versionId", "")


def places_of(bucket: str, key: str, version_id: str) -> list[RowKey]:
    """Return the keys of the rows in which a version is looked up first."""
    older = [RowKey(rows.VERSION, bucket, key, -number)] if (number := _number(version_id)) else []
    return [RowKey(rows.OBJECT, bucket, key), *older]


def _number(version_id: str) -> int:
    """Convert a version ID to its number. An invalid ID becomes 0, which is older than every version."""
    return int(version_id, 16) if _ID.fullmatch(version_id) else 0


def _row(bucket: Bucket, newest: Object | None) -> Row | None:
    return None if newest is None else Row(newest.place(bucket.name), newest.seq, newest.value())


def _object(key: str, value: str | None) -> Object:
    return to_object([None, None, key, None, 0, value])
