"""Encryption metadata for the callers that still hold a row as a dictionary. New code uses `rows` and `encryption`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfs.core.buckets.encryption import SSE_KMS, SSE_S3, is_customer, is_managed, mode

__all__ = ["SSE_KMS", "SSE_S3", "is_customer", "is_managed", "mode", "plain_size", "requires_encryption"]


def plain_size(value: Mapping[str, Any]) -> int:
    """Like `Object.length`."""
    size: int = (value.get("seal") or value).get("size", 0)
    return size


def requires_encryption(settings: Mapping[str, Any]) -> bool:
    """Like `BucketInfo.requires_encryption`."""
    return "sse" in settings.get("encryption", ())
