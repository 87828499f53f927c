"""The `seal` of an object row, which says how its content is encrypted. A row without one has plaintext content.

    SSE-C       {"salt": HEX, "check": HEX, "size": N}
    managed     {"sse": "AES256" or "aws:kms", "master": HEX, "wrapped": BASE64, "size": N}

`size` is that of the plaintext. The content is one encrypted stream for each part, all under one key. The row of a
multipart upload has no `size`, and those of its parts have no wrapped key. Version 0.1 takes every seal for SSE-C,
and so refuses to read a managed object.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

SSE_S3, SSE_KMS = "AES256", "aws:kms"


def is_managed(seal: Mapping[str, Any]) -> bool:
    """Return whether the cluster holds the key (SSE-S3, SSE-KMS)."""
    return "sse" in seal


def is_customer(seal: Mapping[str, Any]) -> bool:
    """Return whether only the client holds the key (SSE-C)."""
    return bool(seal) and "sse" not in seal


def plain_size(value: Mapping[str, Any]) -> int:
    """Return the size that clients see, given the value of an object row."""
    size: int = (value.get("seal") or value).get("size", 0)
    return size


def unpack_sizes(parts: Iterable[Any]) -> list[int]:
    """Decode a row's `parts`, whose items are sizes or [size, count] pairs."""
    return [size for it in parts for size in ([it] if isinstance(it, int) else [it[0]] * it[1])]


def requires_encryption(settings: Mapping[str, Any]) -> bool:
    """Return whether a bucket with these settings takes no new plaintext."""
    return "sse" in settings.get("encryption", ())


def mode(seal: Mapping[str, Any]) -> str:
    """Return the kind of encryption as users see it."""
    return str(seal.get("sse", "SSE-C"))
