"""Fuzz targets for S3 requests. A request head is written as `METHOD TARGET`, followed by `name: value` lines."""

import base64
from collections.abc import Callable
from datetime import UTC, datetime

from devtools.harness.arrived_body import ArrivedBody
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.s3 import form_parser, inputs, request, signing
from p2pfs.gateway.s3.handlers import copy_object, post_object
from p2pfs.gateway.s3.payload import Payload, take_arrived
from p2pfs.s3_formats import (
    cors_rules,
    encryption_config,
    lifecycle_xml,
    notification_xml,
    object_lock_xml,
    xml_documents,
)
from p2pfs.s3_formats.access import policies
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.website_config import read_website

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
KEY = signing.SigningKey(b"key", "20260102T030405Z", "20260102/p2pfs/s3/aws4_request", "0" * 64)
"""The key of the signed bodies in the corpus."""
READERS: dict[bytes, Callable[[bytes], object]] = {
    b"<Delete": xml_documents.read_delete,
    b"<Complete": xml_documents.read_complete,
    b"<Create": xml_documents.read_bucket_configuration,
    b"<Versioning": xml_documents.read_versioning,
    b"<Tagging": xml_documents.read_tagging,
    b"<Lifecycle": lifecycle_xml.read_rules,
    b"<ServerSide": encryption_config.from_xml,
    b"<CORS": cors_rules.read_rules,
    b"<Notification": notification_xml.read_rules,
    b"<Website": read_website,
    b"<ObjectLock": object_lock_xml.read_configuration,
    b"<Retention": lambda body: object_lock_xml.read_retention(body, 0),
    b"<LegalHold": object_lock_xml.read_hold,
}


def parse_request(data: bytes) -> signing.SignatureClaim | None:
    """Parse a request's target and parameters, and return its signature claim."""
    first, *rest = data.decode("latin-1").split("\n")
    method, _, target = first.partition(" ")
    path, _, query = target.partition("?")
    headers = _headers(rest)
    request.parse_address(path, headers.get("host", ""), ["s3.example"])
    if copy_object.SOURCE in headers:
        copy_object.parse_source(headers[copy_object.SOURCE])
    sse.requested_settings(inputs.from_query(method, query, headers)[1], {})
    return signing.parse_signature(method, path, query, headers, NOW)


def check_claim(claim: signing.SignatureClaim | None) -> None:
    """Check that the signature is either accepted or rejected with an error that can be serialized."""
    try:
        if claim is not None:
            claim.check("secret")
    except S3Error as error:
        xml_documents.error_document(error, "/", "1")


def parse_body(data: bytes) -> tuple[Payload, int]:
    """Decode a body that follows its headers and an empty line. Return the payload and its length."""
    head, _, body = data.partition(b"\n\n")
    payload = Payload(ArrivedBody(body), _headers(head.decode("latin-1").split("\n")), KEY, ["MD5"])
    return payload, sum(len(piece) for piece in iter(lambda: take_arrived(payload, 1000), b""))


def check_body(parsed: tuple[Payload, int]) -> None:
    """Check that the body has its declared length."""
    payload, size = parsed
    assert payload.size in (None, size)


def parse_document(data: bytes) -> object:
    """Parse an XML document, choosing the reader by the first known tag."""
    first = min(READERS, key=lambda name: data.find(name) % (len(data) + 1))
    return READERS[first](data)


def parse_form(data: bytes) -> int:
    """The fields of a form with the boundary `x`, its policy, and the length of its file."""
    form = form_parser.Form(ArrivedBody(data), "multipart/form-data; boundary=x")
    if "policy" in form.fields:
        post_object.check_policy(form.fields["policy"], form.fields, NOW)
    return sum(len(piece) for piece in iter(lambda: take_arrived(form, 1000), b""))


def parse_policy(data: bytes) -> object:
    """Check a POST form's policy."""
    return post_object.check_policy(base64.b64encode(data).decode(), {"key": "a", "bucket": "b"}, NOW)


def parse_bucket_policy(data: bytes) -> object:
    """Evaluate a bucket policy for one request, and validate it."""
    text = data.decode(errors="replace")
    decision = policies.decide(text, "key", "GetObject", "b/a", {"s3:prefix": "a"}.get)
    policies.validate(text, "b", {"key": "store"}.get)
    return decision


def _headers(lines: list[str]) -> dict[str, str]:
    fields = (line.partition(":") for line in lines)
    return {name.strip().lower(): value.strip() for name, _, value in fields}
