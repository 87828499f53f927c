"""Handles PostObject: an upload from an HTML form, limited by a POST policy that an access key has signed.

Source: "Browser-based uploads using POST" and "POST policy" in Amazon S3's documentation.
"""

import base64
import json
import string
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.object_headers import validator_headers
from p2pfs.gateway.s3 import inputs, signing
from p2pfs.gateway.s3.form_parser import Form
from p2pfs.gateway.s3.handlers.put_object import MAX_BYTES, chosen_checksum, new_key, parse_metadata
from p2pfs.gateway.s3.payload import Payload
from p2pfs.gateway.s3.request import SESSION_TOKEN, S3Request
from p2pfs.gateway.s3.response import S3Response, expiration_header, version_header
from p2pfs.s3_formats.checks import check_key
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.header_text import check_value
from p2pfs.s3_formats.xml_documents import document

EXEMPT_FIELDS = frozenset(("awsaccesskeyid", "file", "policy", "signature", "x-amz-signature"))
"""Fields that a policy need not cover. The same goes for checksums and fields that start with `x-ignore-`."""
CHECKSUM = "x-amz-checksum-"
SIGNATURE_FIELDS = EXEMPT_FIELDS - {"file"}
"""A form with none of these fields is anonymous, so the bucket must allow public writes."""


class SizeLimits(NamedTuple):
    """The allowed size range of the file, in bytes."""

    min_bytes: int = 0
    max_bytes: int = MAX_BYTES


def read_form(request: S3Request) -> None:
    """Read the fields before the file, verify their signature, and make them the request's inputs. Raises S3Error."""
    form = Form(request.body, request.headers.get("content-type", ""))
    if not SIGNATURE_FIELDS.isdisjoint(form.fields):
        request.authenticate(signing.parse_form_signature(form.fields), form.fields.get(SESSION_TOKEN, ""))
        _reject_unsigned(request.headers, form)
    key = form.fields.get("key", "").replace("${filename}", form.filename)
    if not key:
        raise S3Error("InvalidArgument", "Bucket POST must contain a field named 'key'", ArgumentName="key")
    request.adopt_form(form, check_key(key))


def _reject_unsigned(headers: Mapping[str, str], form: Form) -> None:
    """Reject inputs in headers or the query. The policy covers only fields, but they would get the signer's rights."""
    covered = {*inputs.from_form(form.fields), *inputs.SIGNATURE, "x-amz-user-agent"}
    if unsigned := [name for name in headers if name.startswith("x-amz-") and name not in covered]:
        raise S3Error("AccessDenied", f"With a signed form, {min(unsigned)} must be a field that its policy names",
                      HeadersNotSigned=", ".join(sorted(unsigned)))


def post(request: S3Request) -> S3Response:
    """Handle PostObject. `read_form` must have been called first."""
    assert request.form is not None
    fields, limits = request.form.fields, SizeLimits()
    if not SIGNATURE_FIELDS.isdisjoint(fields):
        limits = check_policy(
            fields["policy"], {**fields, "bucket": request.bucket, "key": request.key}, datetime.now(UTC)
        )
    if fields.get("bucket", request.bucket) != request.bucket:
        raise S3Error("InvalidArgument", "The form names a different bucket than its URL", ArgumentName="bucket")
    redirect = check_value("redirect", fields.get("success_action_redirect") or fields.get("redirect", ""))
    template, key = parse_metadata(request, request.headers), new_key(request)
    sums = {name: value for name, value in request.headers.items() if name.startswith((CHECKSUM, "content-md5"))}
    payload = Payload(_LimitedReader(request.form, limits), sums, None, ("MD5",))
    with request.backend.open_upload(request.bucket) as upload:
        obj = upload.write_body(request.body, payload, template, key)
        request.confirm_caller()
        obj = obj.replace(key=request.key, at=request.node.ledger.stamp_ms(), sums=chosen_checksum(payload, key))
        written = request.backend.committing(upload).put(request.bucket, obj, lambda latest: None)
    return _respond(request, written, key, redirect, fields.get("success_action_status", ""))


class _LimitedReader:
    """Reads the form's file and enforces its size limits."""

    def __init__(self, form: Form, limits: SizeLimits) -> None:
        self._form = form
        self._limits = limits
        self._size = 0

    def read_arrived(self, view: memoryview) -> int:
        count = self._form.read_arrived(view)
        self._size += count
        if self._size > self._limits.max_bytes:
            raise S3Error("EntityTooLarge", MaxSizeAllowed=str(self._limits.max_bytes))
        if not count and self._size < self._limits.min_bytes:
            raise S3Error("EntityTooSmall", f"The file has {self._size} bytes; the minimum is {self._limits.min_bytes}",
                          MinSizeAllowed=str(self._limits.min_bytes))
        return count


def check_policy(text: str, fields: Mapping[str, str], now: datetime) -> SizeLimits:
    """Check that the policy covers every field and that its conditions hold. Return the size limits. Raises S3Error."""
    try:
        policy = json.loads(base64.b64decode(text, validate=True))
        expires = datetime.strptime(policy["expiration"].partition(".")[0].rstrip("Z"), "%Y-%m-%dT%H:%M:%S")
        conditions = [_parse_condition(it) for it in policy["conditions"]]
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        raise S3Error("InvalidPolicyDocument", "The policy must be base64 JSON, with an expiration such as "
                      "2030-01-31T12:00:00Z and conditions: eq, starts-with, content-length-range") from None
    if now > expires.replace(tzinfo=UTC):
        raise S3Error("AccessDenied", "Invalid according to Policy: Policy expired.")
    limits, covered = SizeLimits(), set(EXEMPT_FIELDS)
    for kind, name, value in conditions:
        if kind == "content-length-range":
            limits = SizeLimits(max(limits.min_bytes, name), min(limits.max_bytes, value))
            continue
        covered.add(name)
        actual = fields.get(name, "")
        # Browsers use the last of several content types, so each has to match.
        items = [it.strip() for it in actual.split(",")] if name == "content-type" else [actual]
        if not (all(it.startswith(value) for it in items) if kind == "starts-with" else actual == value):
            raise S3Error("AccessDenied", f"Invalid according to Policy: Policy Condition failed: {name}")
    if extra := [name for name in fields if name not in covered and not name.startswith(("x-ignore-", CHECKSUM))]:
        raise S3Error("AccessDenied", f"Invalid according to Policy: Extra input fields: {min(extra)}")
    return limits


def _parse_condition(item: Any) -> tuple[str, Any, Any]:
    """Return (operator, field, value) or ("content-length-range", min, max). Raises ValueError or TypeError."""
    if isinstance(item, dict):
        (name, value), = item.items()
        kind, name = "eq", f"${name}"
    else:
        kind, name, value = item
        kind = kind.lower()
    if kind == "content-length-range":
        return kind, int(name), int(value)
    if kind not in ("eq", "starts-with") or not name.startswith("$") or not isinstance(value, str):
        raise ValueError(f"{kind!r} is not a valid condition")
    return kind, name[1:].lower(), value


def _respond(request: S3Request, written: Object, key: sse.Key | None, redirect: str, status: str) -> S3Response:
    bucket_url = f"{request.wsgi.scheme}://{request.headers.get('host', '')}{request.path.rstrip('/')}"
    etag, location = validator_headers(written)["ETag"], f"{bucket_url}/{quote(request.key)}"
    headers = {"ETag": etag, "Location": location, **version_header(written)}
    headers |= sse.response_headers(written.encryption, key)
    headers |= expiration_header(request, written)
    if redirect:
        url, hash, fragment = quote(redirect, safe=string.punctuation).partition("#")
        query = urlencode({"bucket": request.bucket, "key": request.key, "etag": etag})
        location = f"{url}{'&' if '?' in url else '?'}{query}{hash}{fragment}"
        return S3Response(status=303, headers={**headers, "Location": location})
    if status == "201":
        result = [("Location", location), ("Bucket", request.bucket), ("Key", request.key), ("ETag", etag)]
        return S3Response(document("PostResponse", result, namespace=""), 201, headers, content_type="application/xml")
    return S3Response(status=200 if status == "200" else 204, headers=headers)
