"""Handles ListObjectVersions, which lists all versions and delete markers of each key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from p2pfs.gateway.s3 import rows
from p2pfs.gateway.s3.acls import OWNER
from p2pfs.gateway.s3.backend import Backend
from p2pfs.gateway.s3.handlers.list_objects import PAGE, Fields, checksum_fields, common_prefixes, head
from p2pfs.gateway.s3.handlers.objects import answer, iso
from p2pfs.gateway.s3.paging import ListRequest, is_folded, page, parse_list_versions
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.rows import Object
from p2pfs.gateway.s3.version_paging import KeyEntries, cut
from p2pfs.gateway.s3.xml_documents import namer


def listing(request: S3Request) -> Response:
    """List one page of versions, starting after `key-marker` and `version-id-marker`."""
    backend, query = request.backend, request.query
    backend.bucket(request.bucket)
    wish = parse_list_versions(query)
    rest = _rest(backend, request.bucket, wish, query.get("version-id-marker", ""))
    found = page(lambda key, limit: list(islice(_keys_after(backend, request.bucket, key, limit), limit)), wish)
    shown, prefixes, last = cut(rest, found, wish.max_entries)
    name = namer(query.get("encoding-type", ""))
    fields = head(request, wish, last is not None)
    fields += [
        ("KeyMarker", name(wish.marker)), ("VersionIdMarker", query.get("version-id-marker", "")),
        ("NextKeyMarker", name(last.key) if last else None),
        ("NextVersionIdMarker", f"{last.id:016x}" if last and last.id else None),
    ]
    fields += [_version(it, name(it.key), is_latest) for it, is_latest in shown]
    return answer("ListVersionsResult", fields + common_prefixes(prefixes, name))


def _rest(backend: Backend, bucket: str, wish: ListRequest, version_id: str) -> KeyEntries:
    """Return the versions of the marker's key that follow the given version."""
    key = wish.marker
    if not version_id or not key.startswith(wish.prefix) or is_folded(key, wish):
        return KeyEntries(key, [], has_latest=False)
    items, has_latest = backend.history(bucket, key, backend.id_of(bucket, key, version_id), PAGE + 1)
    return KeyEntries(key, items, has_latest)


def _keys_after(backend: Backend, bucket: str, key: str, at_once: int) -> Iterator[KeyEntries]:
    """Yield the keys after `key`, each with its versions, by merging `object` and `version` rows."""
    newest, older = (backend.after(kind, bucket) for kind in (rows.OBJECT, rows.VERSION))
    while True:
        found = [ask(key, at_once) for ask in (newest, older)]
        ends = [some[-1].key for some in found if len(some) == at_once]
        end = min(ends, default=None)
        by_key: dict[str, list[Object]] = {}
        for it in (*found[0], *(it for it in found[1] if it.key != end)):
            if end is None or it.key <= end:
                by_key.setdefault(it.key, []).append(it)
        if end is not None:  # the page of `version` rows may have ended partway through this key
            by_key[end] = [*by_key.get(end, []), *islice(backend.versions(bucket, end), PAGE + 1)]
        yield from (KeyEntries(it, by_key[it]) for it in sorted(by_key))
        if end is None:
            return
        key = end


def _version(it: Object, key: str, is_latest: bool) -> tuple[str, Fields]:
    fields: Iterable[tuple[str, Any]] = [
        ("Key", key), ("VersionId", it.version_id), ("IsLatest", is_latest), ("LastModified", iso(it.at))
    ]
    if not it.cid:
        return "DeleteMarker", [*fields, ("Owner", OWNER)]
    return "Version", [
        *fields, ("ETag", f'"{it.etag}"'), ("Size", it.length), ("Owner", OWNER), ("StorageClass", it.storage_class),
        ("Checksum", checksum_fields(it)),
    ]
