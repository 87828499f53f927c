"""Extracts bucket and key from path-style (`/bucket/key`) and virtual-hosted (`bucket.s3.example.com/key`) URLs."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import NamedTuple
from urllib.parse import unquote_plus, unquote_to_bytes

from p2pfs.s3_formats.checks import check_key
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument

VIRTUAL_HOST_HINT = (
    "If the client puts the bucket into the host name, add the rest of that name to [s3] domains, "
    "or set the client to path style (forcePathStyle)"
)


class S3Address(NamedTuple):
    """The bucket and key of a request. Each is empty if the request does not name it."""

    bucket: str = ""
    key: str = ""
    is_virtual_hosted: bool = False
    """Whether the request is virtual-hosted-style, with the bucket in the host name."""


def parse_address(path: str, host: str = "", domains: Collection[str] = ()) -> S3Address:
    """Parse the raw path, taking the bucket from the Host header if that is a subdomain of one of `domains`.

    Percent-escapes are decoded once. Raises S3Error InvalidURI or KeyTooLongError. Bucket names are validated only on
    creation (`check_bucket_name`); otherwise an invalid name is simply a bucket that does not exist.
    """
    name = host.lower().partition(":")[0].rstrip(".")
    # One domain may be below another. The longest counts, and it is no bucket of the other.
    domain = max((it for it in domains if f".{name}".endswith(f".{it.lower()}")), key=len, default=name)
    if len(name) > len(domain):
        return S3Address(name[: -len(domain) - 1], decode_key(path[1:]), True)
    bucket, _, key = path[1:].partition("/")
    return S3Address(_unquote(bucket), decode_key(key))


def decode_key(raw: str) -> str:
    """Percent-decode a key. Raises S3Error InvalidURI or KeyTooLongError."""
    return check_key(_unquote(raw))


def decode_source(text: str) -> str:
    """Return `BUCKET/KEY` of an `x-amz-copy-source`. As on Amazon S3, `+` is a space there. Raises S3Error."""
    with contextlib.suppress(UnicodeError):
        text = text.encode("latin-1").decode()  # header bytes arrive as Latin-1
    try:
        return unquote_plus(text.partition("?")[0], errors="strict").removeprefix("/")
    except UnicodeError:
        raise invalid_argument("x-amz-copy-source", "must be percent-encoded UTF-8") from None


def _unquote(raw: str) -> str:
    """Percent-decode a path as UTF-8. WSGI passes the path's bytes as Latin-1."""
    if raw.isascii() and "%" not in raw:
        return raw
    try:
        return unquote_to_bytes(raw.encode("latin-1")).decode()
    except UnicodeError:
        raise S3Error("InvalidURI", "The path is not UTF-8") from None
