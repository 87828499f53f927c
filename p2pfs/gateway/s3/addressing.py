"""What a request names: bucket and key, from its path (`/bucket/key`) or its host (`bucket.s3.example.com/key`)."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from p2pfs.gateway.s3.error_codes import S3Error

MAX_KEY_BYTES = 1024
VIRTUAL_HOST_HINT = (
    "If the client puts the bucket into the host name, add the rest of that name to [s3] domains, "
    "or set the client to path style (forcePathStyle)"
)
_LABEL = "[a-z0-9](?:[a-z0-9-]*[a-z0-9])?"
_BUCKET = re.compile(rf"(?=.{{3,63}}\Z){_LABEL}(?:\.{_LABEL})*")
_IPV4 = re.compile(r"[0-9]+(?:\.[0-9]+){3}")


class Address(NamedTuple):
    """A bucket and a key in it; empty: none is named."""

    bucket: str = ""
    key: str = ""
    is_by_host: bool = False
    """The bucket is in the host, and not in the path."""


def locate(path: str, host: str = "", domains: Collection[str] = ()) -> Address:
    """What a raw path names, and the header Host, where it is a name below one of `domains`.

    Escapes are taken off once. Raises S3Error: InvalidURI, KeyTooLongError. Whether a bucket may be called so is asked
    when one is made (`check_bucket`): any other name is one that does not exist.
    """
    name = host.lower().partition(":")[0].rstrip(".")
    for domain in domains:
        if name.endswith("." + domain.lower()):
            return Address(name[: -len(domain) - 1], _key(path[1:]), True)
    bucket, _, key = path[1:].partition("/")
    return Address(_decoded(bucket), _key(key))


def check_bucket(name: str) -> None:
    """Go on only if a bucket may have this name. Raises S3Error InvalidBucketName."""
    if not _BUCKET.fullmatch(name) or _IPV4.fullmatch(name):
        raise S3Error("InvalidBucketName", BucketName=name)


def _key(raw: str) -> str:
    return check_key(_decoded(raw))


def check_key(key: str) -> str:
    """The same key. Raises S3Error KeyTooLongError."""
    if len(key.encode()) > MAX_KEY_BYTES:
        raise S3Error("KeyTooLongError", Size=str(len(key.encode())), MaxSizeAllowed=str(MAX_KEY_BYTES))
    return key


def _decoded(raw: str) -> str:
    """Servers give the bytes of a path as Latin-1."""
    if raw.isascii() and "%" not in raw:
        return raw
    try:
        return unquote_to_bytes(raw.encode("latin-1")).decode()
    except UnicodeError:
        raise S3Error("InvalidURI", "The path is no UTF-8") from None
