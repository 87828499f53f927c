"""Lists the versions of a pin, an object or an entry of a stored directory, and makes an earlier one current again."""

from functools import partial
from itertools import islice, takewhile
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import split_name
from p2pfs.buckets.rows import Object
from p2pfs.buckets.transactions import ALL_VERSIONS
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import lookup, selection
from p2pfs.gateway.files.entry_sources import Page, Source, parse_position, read_page
from p2pfs.gateway.files.file_entries import BY_CID, FileRow, described_row, name_in, object_row, pin_name, pin_row
from p2pfs.gateway.files.object_copy import NEEDS_CUSTOMER_KEY, ObjectCopy
from p2pfs.pins.gateway_verbs import REPIN, RepinRequest
from p2pfs.pins.search.verbs import CHANGES, ChangesRequest


class History(NamedTuple):
    """One page of versions, newest first. The removed versions of a pin come last."""

    rows: list[FileRow]
    next: str | None
    """The value of `after` for the next page; null on the last."""


def list_versions(node: CallerNode, path: str, limit: int, after: str | None) -> History:
    """Return a page of versions. Raises NotFound if there are none at all."""
    found: list[tuple[str, Source]]
    if place := lookup.in_bucket(node, path):
        node.require_token("older versions of objects")
        if node.checks.authorize_listing("ListBucketVersions", place.bucket.name, place.key) != place.key:
            raise errors.Forbidden(f"this access key is for objects with the prefix {node.principal.prefix} only")
        found = [("objects", partial(_of_object, node, place))]
    elif (pinned := lookup.in_pin(node, path)) and path.startswith(BY_CID):
        return History([lookup.find(node, path)], None)
    elif pinned and pinned.inner:
        found = [("entries", partial(_of_entry, node, pinned))]
    else:
        name = pin_name(pinned.pin) if pinned else name_in(path)
        states = ("live",) if node.principal.is_anonymous else ("live", "removed")
        found = [(state, partial(_of_pin, node, name, state == "removed")) for state in states if name]
    rows, following = read_page(found, after, limit)
    if not (rows or following or after):
        lookup.ask_others(node, path)
        raise errors.NotFound(f"{path[:200]!r} has no versions")
    return History(rows, following)


def _of_object(node: CallerNode, place: lookup.InBucket, position: str, limit: int) -> Page:
    before = parse_position(position, max_digits=18) if position else ALL_VERSIONS
    bucket, now_ms = place.bucket.name, node.ledger.stamp_ms()
    history = Backend(node).history(bucket, place.key, before, limit + 1)
    versions = list(islice(history, limit + 1))
    rows = [object_row(bucket, it, now_ms)._replace(version=it.version_id) for it in islice(versions, limit)]
    return rows, str(versions[limit - 1].id) if len(versions) > limit else None


def _of_pin(node: CallerNode, name: str, is_removed: bool, position: str, limit: int) -> Page:
    pins, following = node.versions_page(name, limit, position, is_removed)
    return [pin_row(node, name, pin)._replace(version=pin.version or str(pin.cid)) for pin in pins], following


def _of_entry(node: CallerNode, place: lookup.InPin, position: str, limit: int) -> Page:
    """Return the versions of the pin that have changed the entry."""
    request = ChangesRequest(place.inner, pin_name(place.pin), limit, parse_position(position or "0"))
    changes = node.transport.calls.rows(node.transport.deadline(), CHANGES, request)
    rows = [
        described_row(place.pin.path + place.inner, change.type, change.size, change.cid)._replace(
            version=str(change.root), modified=change.created, removed=change.cid is None, change=change.change
        )
        for change in changes
    ]
    unreadable, following = changes.end
    if unreadable.places:
        raise errors.Unavailable(f"a version cannot be read: {unreadable.examples[0]}")
    return rows, None if following is None else str(following)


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
            version = row.version or str(row.cid)
            node.transport.call(
                REPIN, RepinRequest(pin_name(row), role, version, undoes=not request.version, author=node.author)
            )
        elif (place := lookup.in_pin(node, row.path)) and pin_name(place.pin):
            changes = [(place.inner, None), (place.inner, row.cid)]
            node.transport.call(REPIN, RepinRequest(pin_name(place.pin), role, changes=changes, author=node.author))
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
        copy.put(node, view, lambda _: _check_harmless(backend, row))
        return
    for marker in _markers(backend, bucket, key):
        backend.delete_version(bucket, key, marker.version_id)
