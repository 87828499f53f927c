"""Handles ListMultipartUploads, which lists uploads that are neither completed nor aborted. A key may have several."""

from __future__ import annotations

from p2pfs.core.buckets.rows import UPLOAD, to_objects, upload_id, upload_number
from p2pfs.core.meta.ledger import RowKey
from p2pfs.gateway.buckets.backend import Listed
from p2pfs.gateway.s3.auth.authorization import narrow_listing
from p2pfs.gateway.s3.handlers.list_objects import PAGE, common_prefixes
from p2pfs.gateway.s3.handlers.multipart import parse_count, upload_fields
from p2pfs.gateway.s3.paging import ListRequest
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.gateway.s3.version_paging import Marker, list_entries
from p2pfs.s3_formats.access.acls import OWNER
from p2pfs.s3_formats.xml_documents import iso_time, key_encoder


def listing(request: S3Request) -> S3Response:
    """List one page of uploads, starting after `key-marker` and `upload-id-marker`."""
    query = request.query
    request.backend.bucket(request.bucket)
    encode = key_encoder(query.get("encoding-type", ""))
    max_uploads = min(parse_count(query.get("max-uploads") or str(PAGE), "max-uploads"), PAGE)
    params = ListRequest(query.get("prefix", ""), query.get("delimiter", ""), query.get("key-marker", ""), max_uploads)
    params = narrow_listing(request, "ListBucketMultipartUploads", params)
    marker = query.get("upload-id-marker", "")

    def fetch(start: Marker, limit: int, until: str | None) -> Listed:
        page = request.node.ledger.rows_after(RowKey(UPLOAD, request.bucket, start.key, start.id or 0), limit, until)
        return Listed([(upload, False) for upload in to_objects(page)], len(page) == limit)

    listed, prefixes, last = list_entries(fetch, params, upload_number(marker) if marker else None)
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
