"""Handles ListObjectVersions, which lists all versions and delete markers of each key."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from p2pfs.core.buckets.rows import Object
from p2pfs.core.buckets.transactions import ALL_VERSIONS
from p2pfs.gateway.buckets.backend import Listed
from p2pfs.gateway.s3.auth.authorization import narrow_listing
from p2pfs.gateway.s3.handlers.list_objects import Fields, checksum_fields, common_fields, common_prefixes
from p2pfs.gateway.s3.paging import parse_list_versions
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.gateway.s3.version_paging import Marker, list_entries
from p2pfs.s3_formats.access.acls import OWNER
from p2pfs.s3_formats.xml_documents import iso_time, key_encoder


def listing(request: S3Request) -> S3Response:
    """List one page of versions, starting after `key-marker` and `version-id-marker`."""
    backend, query = request.backend, request.query
    backend.bucket(request.bucket)
    params = narrow_listing(request, "ListBucketVersions", parse_list_versions(query))
    marker_id = None
    if (version_id := query.get("version-id-marker")) and params.includes(params.marker):
        marker_id = backend.marker_position(request.bucket, params.marker, version_id)

    def fetch(start: Marker, limit: int, until: str | None) -> Listed:
        before = ALL_VERSIONS if start.id is None else start.id
        return backend.list_versions(request.bucket, start.key, before, limit, until)

    listed, prefixes, last = list_entries(fetch, params, marker_id)
    encode = key_encoder(query.get("encoding-type", ""))
    fields = common_fields(request, params, last is not None)
    fields += [
        ("KeyMarker", encode(params.marker)), ("VersionIdMarker", query.get("version-id-marker", "")),
        ("NextKeyMarker", encode(last.key) if last else None),
        ("NextVersionIdMarker", f"{last.id:016x}" if last and last.id else None),
    ]
    fields += [_version_element(it, encode(it.key), is_latest) for it, is_latest in listed]
    return xml_response("ListVersionsResult", fields + common_prefixes(prefixes, encode))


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
