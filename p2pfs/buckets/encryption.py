"""Chooses an object's server-side encryption, and interprets its encryption metadata (`Object.encryption`).

    SSE-C       {"salt": HEX, "check": HEX, "size": N}
    managed     {"sse": "AES256" or "aws:kms", "master": HEX, "wrapped": BASE64, "size": N}

`size` is that of the plaintext. The content is one encrypted stream for each part, all under one key. The row of a
multipart upload has no `size`, and those of its parts have no wrapped key. Version 0.1 takes all metadata for SSE-C,
and so refuses to read a managed object.

A multipart object may also have `binding` and `mac` (`formats/crypt/part_binding.py`). Its upload then has `binding`,
and with SSE-C `mac_key`.

All fields of a bucket's default (`BucketInfo.encryption`) are optional:

    sse             AES256 or aws:kms, for new objects whose request names no encryption
    key, key_id     the name of the master key for aws:kms, and the ID as it was given if that differs
    bucket_key      whether objects report a bucket key. It saves Amazon calls to KMS, and none are made here
    blocks_sse_c    whether new objects with SSE-C are refused
"""

from collections.abc import Mapping
from typing import Any

SSE_S3, SSE_KMS = "AES256", "aws:kms"

Metadata = Mapping[str, Any]
Settings = dict[str, Any]
"""The fields of managed metadata that the client or the bucket chooses: `sse`, `kms`, `kms_id`, `context`,
`bucket_key`.
"""


def choose(default: Mapping[str, Any], requested: Mapping[str, Any], default_key: str) -> Settings:
    """Return the managed encryption of a new object, which is empty for plaintext.

    `requested` has the fields of a bucket's `default`, and `context`. If it names an algorithm, the bucket's master key
    does not apply: without a key of its own it gets `default_key`.
    """
    source = requested if "sse" in requested else default
    if source.get("sse") != SSE_KMS:  # as at Amazon, a bucket key concerns only SSE-KMS
        return {"sse": source["sse"]} if source.get("sse") else {}
    name = source.get("key") or default_key
    settings = {
        "sse": SSE_KMS, "kms": name, "kms_id": source.get("key_id") != name and source.get("key_id"),
        "context": requested.get("context"), "bucket_key": requested.get("bucket_key", default.get("bucket_key")),
    }
    return {field: value for field, value in settings.items() if value}


def is_managed(metadata: Metadata) -> bool:
    """Return whether the cluster holds the key (SSE-S3, SSE-KMS)."""
    return "sse" in metadata


def is_customer(metadata: Metadata) -> bool:
    """Return whether only the client holds the key (SSE-C)."""
    return bool(metadata) and "sse" not in metadata


def mode(metadata: Metadata) -> str:
    """Return the kind of encryption as users see it."""
    return str(metadata.get("sse", "SSE-C"))
