"""Deletes a selection, or tells what that would lose. A request handles a bounded number of files."""

from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets import lifecycle, object_lock
from p2pfs.buckets.names import split_name
from p2pfs.buckets.rows import BucketInfo
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.batch_deletion import DeleteOp, delete_all
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import lookup, selection
from p2pfs.gateway.files.file_entries import BY_CID, FileRow, name_in, pin_name
from p2pfs.pins.gateway_verbs import REPIN, UNPINS, RepinRequest, UnpinRequest
from p2pfs.s3_formats.error_codes import S3Error

PINS_PER_REQUEST = 100
"""This many of the longest names fit into a message."""


class DeleteRequest(NamedTuple):
    """What to delete."""

    paths: list[str]
    """Files, and folders with all that is below them."""
    version: str = ""
    """Delete only this version of a single file."""
    permanent: bool = False
    """Delete objects with all their versions, instead of adding delete markers."""
    after: str | None = None
    """The `next` value of the previous response."""


class Deleted(NamedTuple):
    """What one request deleted, or would delete."""

    files: int
    """A stored directory counts as one."""
    bytes: int
    versions: int
    restorable: int
    lost: int
    """The files that lose content which cannot be restored."""
    lost_bytes: int
    locked: int
    """The files that are left alone because object lock protects a version."""
    until: float | None
    """The Unix time from which `gc_grace` or a lifecycle rule may make a restorable file final."""
    examples: list[str]
    next: str | None
    """If it is not null, more may remain: repeat the request with this as `after`."""


def delete(node: CallerNode, request: DeleteRequest, is_dry_run: bool) -> Deleted:
    """Delete the next files of a selection. What no longer exists is skipped."""
    state = "any" if request.permanent else "live"
    rows, following = selection.next_rows(node, request.paths, request.version, state, request.after, is_dry_run)
    plan = _Plan(node, request.permanent)
    for row in rows:
        plan.add(row)
    until = min(filter(None, (plan.apply(is_dry_run), *plan.expiries)), default=None)
    deleted = plan.restorable + plan.lost
    return Deleted(
        len(deleted), _bytes(deleted), sum(row.versions or 1 for row in deleted), len(plan.restorable), len(plan.lost),
        _bytes(plan.lost), plan.locked, until, [row.path for row in plan.lost + plan.restorable][: selection.EXAMPLES],
        following,
    )


def _bytes(rows: list[FileRow]) -> int:
    return sum(row.size or 0 for row in rows)


def _expiries(bucket: BucketInfo, key: str, now_ms: int) -> Iterator[float]:
    """Yield when each rule may remove the version that a deletion hides now. Filters by tag and size are ignored."""
    for rule in lifecycle.active_rules(bucket.lifecycle):
        if key.startswith(rule["prefix"]) and lifecycle.removes_noncurrent(rule) and not rule.get("old_kept"):
            yield lifecycle.due_ms(now_ms, rule["old_days"]) / 1000


class _Plan:
    """Collects the deletions, so that a refusal comes before any of them and a dry run decides the same."""

    def __init__(self, node: CallerNode, is_permanent: bool) -> None:
        self.restorable: list[FileRow] = []
        self.lost: list[FileRow] = []
        self.locked = 0
        self.expiries: set[float] = set()
        """The Unix times from which lifecycle rules may remove restorable objects."""
        self._node = node
        self._backend = Backend(node)
        self._is_permanent = is_permanent
        self._bucket = cache(self._backend.bucket)
        self._objects: defaultdict[str, list[DeleteOp]] = defaultdict(list)
        self._pins: list[tuple[str, str | None]] = []
        self._entries: defaultdict[str, list[tuple[str, CID | None]]] = defaultdict(list)

    def add(self, row: FileRow) -> None:
        if row.kind == "object":
            self._add_object(row, *split_name(name_in(row.path)))
            return
        if self._is_permanent:
            raise errors.UsageError("only objects can be deleted permanently; a removed pin goes after gc_grace")
        if row.kind == "pin":
            if not self._is_pinned(row):
                return
            self._pins.append((pin_name(row), row.version or (None if pin_name(row) else str(row.cid))))
        elif row.version or row.path.startswith(BY_CID) or (place := lookup.in_pin(self._node, row.path)) is None:
            raise errors.Refused(f"{row.path[:200]!r} is part of a version, which cannot be changed")
        else:
            self._entries[pin_name(place.pin)].append((place.inner, None))
        self.restorable.append(row)

    def _is_pinned(self, row: FileRow) -> bool:
        """Any content can be opened by its CID, but only an unnamed pin is deleted by it."""
        if row.removed or pin_name(row):
            return not row.removed
        pin = row.cid and self._node.one_pin("", str(row.cid))
        return pin is not None and pin.until is None

    def _add_object(self, row: FileRow, bucket: str, key: str) -> None:
        versioning = self._bucket(bucket).versioning
        if versioning and (row.version or self._is_permanent):
            self._add_versions(row, bucket, key)
            return
        self._node.checks.authorize("DeleteObject", bucket, key, row.version or "")
        self._objects[bucket].append(DeleteOp(key))
        row = row._replace(versions=1)
        if versioning == "Suspended" and (null := self._backend.replaced_version(bucket, key)):
            self.lost.append(row._replace(size=null.length))
        elif versioning:
            self.restorable.append(row)
            self.expiries.update(_expiries(self._bucket(bucket), key, self._node.ledger.stamp_ms()))
        else:
            self.lost.append(row)

    def _add_versions(self, row: FileRow, bucket: str, key: str) -> None:
        if row.version:
            versions = [self._backend.object(bucket, key, row.version)]
        else:
            versions = list(self._backend.history(bucket, key))
        for version in versions:
            self._node.checks.authorize("DeleteObject", bucket, key, version.version_id)
        now_ms = self._node.ledger.confirmed_ms() if any(it.lock for it in versions) else 0
        if any(object_lock.is_locked(it.lock, now_ms) for it in versions):
            self.locked += 1
            return
        # Oldest first, so that no older version becomes current on the way.
        self._objects[bucket] += (DeleteOp(key, it.version_id) for it in reversed(versions))
        self.lost.append(row._replace(size=sum(it.length for it in versions), versions=len(versions)))

    def apply(self, is_dry_run: bool) -> float | None:
        """Delete what was added, and return the time until which the pins can be restored."""
        if is_dry_run:
            return self._node.transport.call(UNPINS, UnpinRequest([], dry_run=True)) if self._pins else None
        until = None
        for name, changes in self._entries.items():
            self._node.transport.call(REPIN, RepinRequest(name, "admin", changes=changes, author=self._node.author))
        for start in range(0, len(self._pins), PINS_PER_REQUEST):
            until = self._node.transport.call(
                UNPINS, UnpinRequest(self._pins[start : start + PINS_PER_REQUEST], dry_run=False)
            )
        for bucket, ops in self._objects.items():
            for outcome in delete_all(self._node.ledger, self._backend, bucket, ops):
                if isinstance(outcome, S3Error):
                    raise outcome
        return until
