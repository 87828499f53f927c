"""Handles ListObjectVersions, which lists all versions and delete markers of each key."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any

from p2pfs.core.buckets import rows
from p2pfs.core.buckets.rows import Object
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.s3.auth.acls import OWNER
from p2pfs.gateway.s3.auth.authorization import narrow_listing
from p2pfs.gateway.s3.handlers.list_objects import PAGE, Fields, checksum_fields, common_fields, common_prefixes
from p2pfs.gateway.s3.paging import ListRequest, is_rolled_up, list_page, parse_list_versions
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.gateway.s3.version_paging import KeyEntries, cut_page
from p2pfs.gateway.s3.xml_documents import iso_time, key_encoder


def listing(request: S3Request) -> S3Response:
    """List one page of versions, starting after `key-marker` and `version-id-marker`."""
    backend, query = request.backend, request.query
    backend.bucket(request.bucket)
    params = narrow_listing(request, "ListBucketVersions", parse_list_versions(query))
    rest = _remaining_versions(backend, request.bucket, params, query.get("version-id-marker", ""))
    result = list_page(lambda key, limit: list(islice(_keys_from(backend, request.bucket, key, limit), limit)), params)
    listed, prefixes, last = cut_page(rest, result, params.max_entries)
    encode = key_encoder(query.get("encoding-type", ""))
    fields = common_fields(request, params, last is not None)
    fields += [
        ("KeyMarker", encode(params.marker)), ("VersionIdMarker", query.get("version-id-marker", "")),
        ("NextKeyMarker", encode(last.key) if last else None),
        ("NextVersionIdMarker", f"{last.id:016x}" if last and last.id else None),
    ]
    fields += [_version_element(it, encode(it.key), is_latest) for it, is_latest in listed]
    return xml_response("ListVersionsResult", fields + common_prefixes(prefixes, encode))


def _remaining_versions(backend: Backend, bucket: str, params: ListRequest, version_id: str) -> KeyEntries:
    """Return the versions of the marker's key that follow the given version."""
    key = params.marker
    if not version_id or not params.includes(key) or is_rolled_up(key, params):
        return KeyEntries(key, [], has_latest=False)
    items, has_latest = backend.history(bucket, key, backend.marker_position(bucket, key, version_id), PAGE + 1)
    return KeyEntries(key, items, has_latest)


def _keys_from(backend: Backend, bucket: str, key: str, batch_size: int) -> Iterator[KeyEntries]:
    """Yield the keys from `key` on, each with its versions, by merging `object` and `version` rows."""
    current, noncurrent = (backend.row_source(kind, bucket) for kind in (rows.OBJECT, rows.VERSION))
    while True:
        batches = [fetch(key, batch_size) for fetch in (current, noncurrent)]
        ends = [batch[-1].key for batch in batches if len(batch) == batch_size]
        end = min(ends, default=None)
        by_key: dict[str, list[Object]] = {}
        for it in (*batches[0], *(it for it in batches[1] if it.key != end)):
            if end is None or it.key <= end:
                by_key.setdefault(it.key, []).append(it)
        if end is not None:  # the page of `version` rows may have ended partway through this key
            by_key[end] = [*by_key.get(end, []), *islice(backend.versions(bucket, end), PAGE + 1)]
        yield from (KeyEntries(it, by_key[it]) for it in sorted(by_key))
        if end is None:
            return
        key = end + "\0"


def _version_element(obj: Object, key: str, is_latest: bool) -> tuple[str, Fields]:
    fields: Iterable[tuple[str, Any]] = [
        ("Key", key), ("VersionId", obj.version_id), ("IsLatest", is_latest), ("LastModified", iso_time(obj.at))
    ]
    if not obj.cid:
        return "DeleteMarker", [*fields, ("Owner", OWNER)]
    return "Version", [
        *fields, ("ETag", f'"{obj.etag}"'), ("Size", obj.length), ("Owner", OWNER), ("StorageClass", obj.storage_class),
        ("Checksum", checksum_fields(obj)),
    ]
