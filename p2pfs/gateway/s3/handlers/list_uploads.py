"""Handles ListMultipartUploads, which lists uploads that are neither completed nor aborted. A key may have several."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice

from p2pfs.core.buckets import rows
from p2pfs.core.buckets.rows import upload_id, upload_number
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.s3.auth.acls import OWNER
from p2pfs.gateway.s3.auth.authorization import narrow_listing
from p2pfs.gateway.s3.handlers.list_objects import PAGE, common_prefixes
from p2pfs.gateway.s3.handlers.multipart import parse_count, upload_fields
from p2pfs.gateway.s3.paging import ListRequest, is_rolled_up, list_page
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.gateway.s3.version_paging import KeyEntries, cut_page
from p2pfs.gateway.s3.xml_documents import iso_time, key_encoder


def listing(request: S3Request) -> S3Response:
    """List one page of uploads, starting after `key-marker` and `upload-id-marker`."""
    backend, query = request.backend, request.query
    backend.bucket(request.bucket)
    encode = key_encoder(query.get("encoding-type", ""))
    max_uploads = min(parse_count(query.get("max-uploads") or str(PAGE), "max-uploads"), PAGE)
    params = ListRequest(query.get("prefix", ""), query.get("delimiter", ""), query.get("key-marker", ""), max_uploads)
    params = narrow_listing(request, "ListBucketMultipartUploads", params)
    marker, rest = query.get("upload-id-marker", ""), KeyEntries(params.marker, [])
    if marker and params.includes(params.marker) and not is_rolled_up(params.marker, params):
        later = backend.uploads(request.bucket, params.marker, upload_number(marker))
        rest = KeyEntries(params.marker, list(islice(later, PAGE + 1)))
    result = list_page(lambda key, limit: list(islice(_keys_from(backend, request.bucket, key, limit), limit)), params)
    listed, prefixes, last = cut_page(rest, result, max_uploads)
    return xml_response("ListMultipartUploadsResult", [
        ("Bucket", request.bucket), ("KeyMarker", encode(params.marker)), ("UploadIdMarker", marker),
        ("NextKeyMarker", encode(last.key) if last else None),
        ("NextUploadIdMarker", upload_id(last.id) if last and last.id else None), ("Prefix", encode(params.prefix)),
        ("Delimiter", encode(params.delimiter) or None), ("MaxUploads", max_uploads), ("IsTruncated", last is not None),
        ("EncodingType", query.get("encoding-type") or None),
        *(("Upload", [
            ("Key", encode(upload.key)), ("UploadId", upload_id(upload.id)), ("Initiator", OWNER), ("Owner", OWNER),
            *upload_fields(upload), ("Initiated", iso_time(upload.at)),
        ]) for upload, _ in listed),
        *common_prefixes(prefixes, encode),
    ])


def _keys_from(backend: Backend, bucket: str, key: str, batch_size: int) -> Iterator[KeyEntries]:
    """Yield the keys from `key` on, each with its uploads."""
    fetch = backend.row_source(rows.UPLOAD, bucket)
    while batch := fetch(key, batch_size):
        last, is_full = batch[-1].key, len(batch) == batch_size
        for name, group in groupby(batch, lambda it: it.key):
            yield KeyEntries(
                name, list(islice(backend.uploads(bucket, name), PAGE + 1) if is_full and name == last else group)
            )
        if not is_full:
            return
        key = last + "\0"
