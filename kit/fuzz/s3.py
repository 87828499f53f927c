"""Targets: what S3 clients send. A request's head is written as `METHOD TARGET`, then `name: value` lines."""

from __future__ import annotations

import base64
import io
from collections.abc import Callable
from datetime import UTC, datetime

from p2pfs.doors.s3 import (
    copying,
    cors,
    documents,
    forms,
    inputs,
    lifecycle,
    locking,
    naming,
    policies,
    posting,
    signing,
)
from p2pfs.doors.s3.bodies import Payload
from p2pfs.doors.s3.refusals import S3Error

NOW = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
KEY = signing.SigningKey(b"key", "20260102T030405Z", "20260102/p2pfs/s3/aws4_request", "0" * 64)
"""Of the signed bodies in the corpus."""
READERS: dict[bytes, Callable[[bytes], object]] = {
    b"<Delete": documents.read_delete,
    b"<Complete": documents.read_complete,
    b"<Create": documents.read_bucket_configuration,
    b"<Versioning": documents.read_versioning,
    b"<Tagging": documents.read_tagging,
    b"<Lifecycle": lifecycle.read_rules,
    b"<CORS": cors.read_rules,
    b"<ObjectLock": locking.read_configuration,
    b"<Retention": lambda body: locking.read_retention(body, 0),
    b"<LegalHold": locking.read_hold,
}


def parse_request(data: bytes) -> signing.Claim | None:
    """What a request names, and who says to have signed it."""
    first, *rest = data.decode("latin-1").split("\n")
    method, _, target = first.partition(" ")
    path, _, query = target.partition("?")
    headers = _headers(rest)
    naming.locate(path, headers.get("host", ""), ["s3.example"])
    if copying.SOURCE in headers:
        copying.parse_source(headers[copying.SOURCE])
    inputs.from_query(method, query, headers)
    return signing.read_claim(method, path, query, headers, NOW)


def check_claim(claim: signing.Claim | None) -> None:
    """It is right or wrong, and an answer can say so."""
    try:
        if claim is not None:
            claim.check("secret")
    except S3Error as error:
        documents.refusal(error, "/", "1")


def parse_body(data: bytes) -> tuple[Payload, int]:
    """The content of a body that stands behind its headers and an empty line, and how long it is."""
    head, _, body = data.partition(b"\n\n")
    payload = Payload(io.BytesIO(body), _headers(head.decode("latin-1").split("\n")), KEY, ["MD5"])
    return payload, sum(len(piece) for piece in iter(lambda: payload.read(1000), b""))


def check_body(found: tuple[Payload, int]) -> None:
    """It has the length that was announced."""
    payload, size = found
    assert payload.size in (None, size)


def parse_document(data: bytes) -> object:
    """A document, by the first name in it that is known."""
    first = min(READERS, key=lambda name: data.find(name) % (len(data) + 1))
    return READERS[first](data)


def parse_form(data: bytes) -> int:
    """The fields of a form with the boundary `x`, its policy, and the length of its file."""
    form = forms.Form(io.BytesIO(data), "multipart/form-data; boundary=x")
    if "policy" in form.fields:
        posting.check_policy(form.fields["policy"], form.fields, NOW)
    return sum(len(piece) for piece in iter(lambda: form.read(1000), b""))


def parse_policy(data: bytes) -> object:
    """What a form's policy allows."""
    return posting.check_policy(base64.b64encode(data).decode(), {"key": "a", "bucket": "b"}, NOW)


def parse_bucket_policy(data: bytes) -> object:
    """What a bucket's policy says of a request."""
    text = data.decode(errors="replace")
    decision = policies.decide(text, "key", "GetObject", "b/a", {"s3:prefix": "a"}.get)
    policies.validate(text, "b", {"key": "store"}.get)
    return decision


def _headers(lines: list[str]) -> dict[str, str]:
    fields = (line.partition(":") for line in lines)
    return {name.strip().lower(): value.strip() for name, _, value in fields}
