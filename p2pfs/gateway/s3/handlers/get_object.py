"""The handlers for GetObject, HeadObject and GetObjectAttributes."""

import functools
import re
from collections.abc import Mapping
from itertools import islice
from posixpath import splitext
from typing import Any
from urllib.parse import unquote

from p2pfs.base.terminal import is_text
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.encrypted_content import content_of
from p2pfs.gateway.buckets.object_headers import validator_headers, validators
from p2pfs.gateway.buckets.preconditions import check_read
from p2pfs.gateway.buckets.sse_c import check_key, read_key
from p2pfs.gateway.http.conditional import ByteRange, Unsatisfiable, single_range
from p2pfs.gateway.http.streaming import RangeBody, Read
from p2pfs.gateway.s3 import authorization
from p2pfs.gateway.s3.paging import parse_count
from p2pfs.gateway.s3.request import S3Request, requested_version, require_content
from p2pfs.gateway.s3.response import S3Response, checksum_headers, expiration_header, version_header, xml_response
from p2pfs.s3_formats import object_lock_xml
from p2pfs.s3_formats.checksums import elements, elements_with_type
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.header_text import META, STORAGE_CLASS, STORED_HEADERS, check_value, encode_metadata, is_name
from p2pfs.s3_formats.xml_documents import MAX_PARTS

_OVERRIDES = {f"response-{lower}": name for lower, name in STORED_HEADERS.items()}
_FILE_NAME = re.compile(r"""; *(?:filename=(?:"([^"]*)"|([^\s";,]+))|filename\*=utf-8''([^\s";,]+))""", re.IGNORECASE)
_ATTACHMENT = re.compile(f" *attachment(?: *{_FILE_NAME.pattern})*[; ]*", re.IGNORECASE)


def get(request: S3Request) -> S3Response:
    """Handle GetObject and HeadObject."""
    query = request.query
    sse.reject_on_read(request.headers)
    overrides = _overrides(request) if query else {}
    if version_id := query.get("versionId", ""):
        obj, data = request.backend.object(request.bucket, request.key, version_id), None
    else:
        obj, data = request.backend.read(request.bucket, request.key, request.method == "GET")
    obj = authorization.redact(request, require_content(request, obj))
    customer = read_key(request.headers)
    check_key(obj.encryption, customer)
    check_read(request.headers, obj)
    headers = {
        "Content-Type": "binary/octet-stream", **obj.headers, **validator_headers(obj), "Accept-Ranges": "bytes",
        **version_header(obj), **expiration_header(request, obj),
    }
    if obj.encryption:
        headers |= sse.response_headers(obj.encryption, customer)
    if obj.lock:
        headers |= object_lock_xml.to_headers(obj.lock)
    if obj.meta:
        headers |= _metadata_headers(obj.meta)
    if obj.storage:
        headers[STORAGE_CLASS] = obj.storage
    if obj.tags:
        headers["x-amz-tagging-count"] = str(len(obj.tags))
    start, stop, status = select_range(request, obj, headers)
    if request.headers.get("x-amz-checksum-mode", "").upper() == "ENABLED":
        if "partNumber" in query:
            headers |= checksum_headers(obj.part_checksums(int(query["partNumber"])))
        elif status == 200:
            headers |= checksum_headers(obj.sums)
    headers |= overrides
    # HEAD needs no master key, so that clients can still look at and delete an object whose key is lost.
    key = sse.stored_key(request.node, obj, customer) if obj.encryption and request.method == "GET" else None
    if data is not None:
        data = data if key is None else content_of(obj, key.key).decrypt_all(data)
        return S3Response(data[start:stop], status, headers)
    return S3Response(RangeBody(reader(request, obj, key), start, stop - start), status, headers)


def _overrides(request: S3Request) -> dict[str, str]:
    """Return the headers that `response-*` parameters set. Without a signature, they could turn an image into a page.
    """
    headers = {_OVERRIDES[name]: check_value(name, it) for name, it in request.query.items() if name in _OVERRIDES}
    if not request.principal.access_key and not all(
        name == "Content-Disposition" and _is_download(value, request.key) for name, value in headers.items()
    ):
        raise S3Error("InvalidRequest", "Only a signed request may override response headers, except to ask for an "
                                        "attachment whose name has the extension of the key")
    return headers


def _is_download(disposition: str, key: str) -> bool:
    """Return whether this only saves the object. With another extension, an image could be saved as a program."""
    names = [unquote("".join(it)) for it in _FILE_NAME.findall(disposition)]
    return _ATTACHMENT.fullmatch(disposition) is not None and all(
        is_text(it) and not re.search(r"[/\\;]|\s\.", it) and splitext(it)[1].lower() == splitext(key)[1].lower()
        for it in names
    )


def _metadata_headers(meta: Mapping[str, str]) -> dict[str, str]:
    """Return the user metadata headers.

    Older releases stored names from forms that are invalid in a header. As in Amazon S3, those are only counted.
    """
    headers = {META + name: encode_metadata(value) for name, value in meta.items() if is_name(META + name)}
    if len(headers) < len(meta):
        headers["x-amz-missing-meta"] = str(len(meta) - len(headers))
    return headers


def reader(request: S3Request, obj: Object, key: sse.Key | None) -> Read:
    """Return a function that reads ranges of the object, decrypting them if there is a key."""
    if key is None:
        return functools.partial(request.backend.reads.content, obj.cid, obj.size)
    return functools.partial(request.node.read_plain, content_of(obj, key.key))


# --- ranges --------------------------------------------------------------------------------------------
# Selects the bytes of an object that a read returns, by `Range` or by `partNumber`.

def select_range(request: S3Request, obj: Object, headers: dict[str, str]) -> tuple[int, int, int]:
    """Return start, exclusive end and status, and add the range's response headers. Raises S3Error.

    Unlike in RFC 9110, ranges also apply to HEAD.
    """
    if "partNumber" in request.query:
        if "range" in request.headers:
            raise S3Error("InvalidRequest", "Cannot specify both Range header and partNumber query parameter")
        part: ByteRange | None = _part_range(request.query["partNumber"], obj)
        if obj.part_sizes:
            headers["x-amz-mp-parts-count"] = str(len(obj.part_sizes))
    elif "range" not in request.headers:
        part = None
    else:
        try:
            part = single_range(request.headers, validators(obj), obj.length)
        except Unsatisfiable:
            raise S3Error("InvalidRange", headers={"Content-Range": f"bytes */{obj.length}"},
                          ActualObjectSize=str(obj.length), RangeRequested=request.headers["range"]) from None
    if part is None:
        return 0, obj.length, 200
    if part.start == part.stop:  # Content-Range cannot express an empty part
        return *part, 200
    headers["Content-Range"] = part.content_range(obj.length)
    return *part, 206


def _part_range(text: str, obj: Object) -> ByteRange:
    if not re.fullmatch("[0-9]{1,20}", text) or not 1 <= int(text) <= MAX_PARTS:
        raise invalid_argument("partNumber", f"must be a whole number from 1 to {MAX_PARTS}")
    number, sizes = int(text), obj.part_sizes or [obj.length]
    if number > len(sizes):
        raise S3Error("InvalidPartNumber")
    start = sum(sizes[: number - 1])
    return ByteRange(start, start + sizes[number - 1])


# --- attributes -----------------------------------------------------------------------------------------

ATTRIBUTES_HEADER = "x-amz-object-attributes"
MAX_LISTED_PARTS = 1000


def attributes(request: S3Request) -> S3Response:
    """Handle GetObjectAttributes: return as XML what the `x-amz-object-attributes` header selects."""
    sse.reject_on_read(request.headers)
    obj = requested_version(request)
    check_key(obj.encryption, read_key(request.headers))
    available: dict[str, object] = {
        "ETag": obj.etag, "Checksum": elements_with_type(obj.sums) or None,
        "ObjectParts": _parts_elements(request, obj), "StorageClass": obj.storage_class, "ObjectSize": obj.length,
    }
    requested = {name.strip() for name in request.headers.get(ATTRIBUTES_HEADER, "").split(",")}
    if not requested <= available.keys():
        raise invalid_argument(ATTRIBUTES_HEADER, f"must name any of {', '.join(available)}")
    headers = {"Last-Modified": validator_headers(obj)["Last-Modified"], **version_header(obj)}
    return xml_response(
        "GetObjectAttributesResponse", [(name, available[name]) for name in available if name in requested], headers
    )


def _parts_elements(request: S3Request, obj: Object) -> list[tuple[str, Any]] | None:
    after, limit = (
        parse_count(request.headers.get(name) or str(default), name)
        for name, default in (("x-amz-part-number-marker", 0), ("x-amz-max-parts", MAX_LISTED_PARTS))
    )
    if not (sizes := obj.part_sizes):
        return None
    listed = list(islice(enumerate(sizes, 1), after, after + min(limit, MAX_LISTED_PARTS)))
    last = listed[-1][0] if listed else after
    return [
        ("PartsCount", len(sizes)), ("PartNumberMarker", after), ("NextPartNumberMarker", last),
        ("MaxParts", limit), ("IsTruncated", last < len(sizes)),
        *(("Part", [("PartNumber", number), ("Size", size), *elements(obj.part_checksums(number))])
          for number, size in listed),
    ]
