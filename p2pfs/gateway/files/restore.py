"""Restores removed files, and makes earlier versions current again."""

from __future__ import annotations

from itertools import takewhile
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.buckets.names import split_name
from p2pfs.core.buckets.rows import Object
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import lookup, selection
from p2pfs.gateway.files.file_rows import FileRow, name_in, pin_name
from p2pfs.gateway.files.object_copy import NEEDS_CUSTOMER_KEY, ObjectCopy


class RecoverRequest(NamedTuple):
    """What to restore."""

    paths: list[str]
    """Removed files, and folders with all removed files below them."""
    version: str = ""
    """Make this version of a single file the current one."""
    after: str | None = None
    """The `next` value of the previous response."""


class Recovered(NamedTuple):
    """What one request restored, or would restore."""

    files: int
    bytes: int
    examples: list[str]
    next: str | None
    """If it is not null, more may remain: repeat the request with this as `after`."""


def recover(node: CallerNode, request: RecoverRequest, role: str, is_dry_run: bool) -> Recovered:
    """Restore the next files of a selection. Raises NotFound if there is nothing to restore."""
    rows, following = selection.next_rows(node, request.paths, request.version, "removed", request.after, is_dry_run)
    if not (rows or following or request.after):
        raise errors.NotFound("nothing that was selected is removed and can be restored")
    backend = Backend(node)
    for row in rows:  # a refusal comes before any change
        if row.kind == "object" and node.principal.access_key:
            _authorize(node, backend, row, is_copy=bool(request.version))
        if row.kind == "object" and request.version:
            _check_harmless(backend, row)
    for row in () if is_dry_run else rows:
        if row.kind == "object":
            _recover_object(node, backend, row, is_copy=bool(request.version))
        elif row.kind == "pin":
            node.catalog.repin(pin_name(row), role, version=str(row.cid))
        elif (place := lookup.in_pin(node, row.path)) and pin_name(place.pin):
            node.catalog.repin(pin_name(place.pin), role, changes=[(place.inner, None), (place.inner, str(row.cid))])
        else:
            raise errors.Refused(f"{row.path[:200]!r} is part of a version, which cannot be changed")
    examples = [row.path for row in rows[: selection.EXAMPLES]]
    return Recovered(len(rows), sum(row.size or 0 for row in rows), examples, following)


def _authorize(node: CallerNode, backend: Backend, row: FileRow, is_copy: bool) -> None:
    bucket, key = split_name(name_in(row.path))
    if not is_copy:
        for marker in _markers(backend, bucket, key):
            node.checks.authorize("DeleteObject", bucket, key, marker.version_id)
        return
    if row.encrypted and node.principal.is_limited:
        raise errors.Forbidden(f"{row.path[:200]!r} {NEEDS_CUSTOMER_KEY}")
    old = backend.object(bucket, key, row.version or "")
    ObjectCopy(bucket, old, bucket, key).authorize(node, backend, row.version or "")


def _check_harmless(backend: Backend, row: FileRow) -> None:
    """Raise Refused if a copy of this version would take the place of another one."""
    bucket, key = split_name(name_in(row.path))
    if (replaced := backend.replaced_version(bucket, key)) and replaced.version_id != row.version:
        raise errors.Refused(
            f"versioning of {bucket} is suspended, so this would destroy another version of {key[:200]!r}; enable "
            "versioning first"
        )


def _markers(backend: Backend, bucket: str, key: str) -> list[Object]:
    """Return the delete markers that hide a key, oldest first."""
    return list(takewhile(lambda it: not it.cid, backend.history(bucket, key)))[::-1]


def _recover_object(node: CallerNode, backend: Backend, row: FileRow, is_copy: bool) -> None:
    bucket, key = split_name(name_in(row.path))
    if is_copy:
        copy = ObjectCopy(bucket, backend.object(bucket, key, row.version or ""), bucket, key)
        if not node.checks.may_overwrite(bucket, key):
            backend = backend.without_overwrites()
        view = backend.copying(bucket, copy.source, row.version or "")
        view.put(bucket, copy.build(node, backend), lambda _: _check_harmless(backend, row))
        return
    for marker in _markers(backend, bucket, key):
        backend.delete_version(bucket, key, marker.version_id)
