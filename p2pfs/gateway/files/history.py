"""Lists the versions of a pin, an object, or an entry of a stored directory, newest first."""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.buckets.transactions import ALL_VERSIONS
from p2pfs.core.ipld.cid import CID
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import lookup
from p2pfs.gateway.files.cursors import Page, Source, read_page
from p2pfs.gateway.files.file_rows import BY_CID, FileRow, name_in, object_row, pin_name, pin_row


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
    if position and not (position.isascii() and position.isdigit() and len(position) < 19):
        raise errors.UsageError("after must be the `next` value of the previous page")
    bucket, now_ms = place.bucket.name, node.ledger.stamp_ms()
    history = Backend(node).history(bucket, place.key, int(position or ALL_VERSIONS), limit + 1)
    versions = list(islice(history, limit + 1))
    rows = [object_row(bucket, it, now_ms)._replace(version=it.version_id) for it in islice(versions, limit)]
    return rows, str(versions[limit - 1].id) if len(versions) > limit else None


def _of_pin(node: CallerNode, name: str, is_removed: bool, position: str, limit: int) -> Page:
    pins, following = node.catalog.versions_page(name, limit, position or None, is_removed)
    return [pin_row(node, name, it)._replace(version=it["cid"]) for it in pins], following


def _of_entry(node: CallerNode, place: lookup.InPin, position: str, limit: int) -> Page:
    """Return the entry as the versions of its pin have it. Of a run of equal ones, the oldest is listed."""
    pins, following = node.catalog.versions_page(pin_name(place.pin), limit, position or None, False)
    rows: list[FileRow] = []
    for pin in pins:
        row = lookup.entry_at(node, place, CID.parse(pin["cid"]))
        if row is None:
            row = FileRow(place.inner.rpartition("/")[2], place.pin.path + place.inner, "file", "entry", removed=True)
        if rows and rows[-1].cid == row.cid:
            rows.pop()
        rows.append(row._replace(version=pin["cid"], modified=pin["created"]))
    return rows[:-1] if rows and rows[-1].removed and following is None else rows, following
