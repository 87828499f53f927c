"""Handles ListMultipartUploads, which lists uploads that are neither completed nor aborted. A key may have several."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby, islice

from p2pfs.gateway.s3 import rows
from p2pfs.gateway.s3.acls import OWNER
from p2pfs.gateway.s3.backend import Backend
from p2pfs.gateway.s3.handlers.list_objects import PAGE, common_prefixes
from p2pfs.gateway.s3.handlers.multipart import upload_fields, upload_id, upload_number, whole
from p2pfs.gateway.s3.handlers.objects import answer, iso
from p2pfs.gateway.s3.paging import ListRequest, is_folded, page
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.version_paging import KeyEntries, cut
from p2pfs.gateway.s3.xml_documents import namer


def listing(request: S3Request) -> Response:
    """List one page of uploads, starting after `key-marker` and `upload-id-marker`."""
    backend, query = request.backend, request.query
    backend.bucket(request.bucket)
    name = namer(query.get("encoding-type", ""))
    most = min(whole(query.get("max-uploads") or str(PAGE), "max-uploads"), PAGE)
    wish = ListRequest(query.get("prefix", ""), query.get("delimiter", ""), query.get("key-marker", ""), most)
    marker, rest = query.get("upload-id-marker", ""), KeyEntries(wish.marker, [])
    if marker and wish.marker.startswith(wish.prefix) and not is_folded(wish.marker, wish):
        later = backend.uploads(request.bucket, wish.marker, upload_number(marker))
        rest = KeyEntries(wish.marker, list(islice(later, PAGE + 1)))
    found = page(lambda key, limit: list(islice(_keys_after(backend, request.bucket, key, limit), limit)), wish)
    shown, prefixes, last = cut(rest, found, most)
    return answer("ListMultipartUploadsResult", [
        ("Bucket", request.bucket), ("KeyMarker", name(wish.marker)), ("UploadIdMarker", marker),
        ("NextKeyMarker", name(last.key) if last else None),
        ("NextUploadIdMarker", upload_id(last.id) if last and last.id else None), ("Prefix", name(wish.prefix)),
        ("Delimiter", name(wish.delimiter) or None), ("MaxUploads", most), ("IsTruncated", last is not None),
        ("EncodingType", query.get("encoding-type") or None),
        *(("Upload", [
            ("Key", name(it.key)), ("UploadId", upload_id(it.id)), ("Initiator", OWNER), ("Owner", OWNER),
            *upload_fields(it), ("Initiated", iso(it.at)),
        ]) for it, _ in shown),
        *common_prefixes(prefixes, name),
    ])


def _keys_after(backend: Backend, bucket: str, key: str, at_once: int) -> Iterator[KeyEntries]:
    """Yield the keys after `key`, each with its uploads."""
    ask = backend.after(rows.UPLOAD, bucket)
    while found := ask(key, at_once):
        key, is_cut = found[-1].key, len(found) == at_once
        for name, some in groupby(found, lambda it: it.key):
            yield KeyEntries(
                name, list(islice(backend.uploads(bucket, name), PAGE + 1) if is_cut and name == key else some)
            )
        if not is_cut:
            return
