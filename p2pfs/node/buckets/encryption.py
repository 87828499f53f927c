"""Encrypts objects that are written without the S3 gateway, and unwraps the keys of encrypted objects."""

from __future__ import annotations

import os
from typing import Any

from p2pfs.core.buckets import seals
from p2pfs.core.master_keys.wrapping import DEFAULT_KEY
from p2pfs.core.meta.ledger import Row, value_of
from p2pfs.crypt import segments
from p2pfs.crypt.encrypted_content import EncryptedContent
from p2pfs.node.keys.master_keys import MasterKeys


def new_seal(master_keys: MasterKeys, bucket: Row, key: bytes, size: int) -> dict[str, Any]:
    """Return the seal for `size` bytes under `key`. The bucket's default may have been removed during the upload."""
    default = value_of(bucket).get("encryption", {})
    name, settings = default.get("key") or DEFAULT_KEY, {"sse": default.get("sse", seals.SSE_S3)}
    if settings["sse"] == seals.SSE_KMS:
        settings |= {"kms": name, "kms_id": default.get("key_id"), "bucket_key": default.get("bucket_key")}
    return {field: it for field, it in settings.items() if it} | master_keys.wrap(key, name) | {"size": size}


def encrypt_small(key: bytes, data: memoryview) -> memoryview:
    """Return the stream for content of one segment."""
    cipher = segments.Cipher(key, segments.new_header(os.urandom(segments.SALT_BYTES + segments.PREFIX_BYTES)))
    out = memoryview(bytearray(segments.ciphertext_size(len(data))))
    return cipher.encrypt(next(segments.segments(len(data))), data, out)


def content_of(master_keys: MasterKeys, value: dict[str, Any]) -> EncryptedContent:
    """Return the content of a row whose key the cluster holds. Raises what `MasterKeys.unwrap` raises."""
    return EncryptedContent.of_row(value, master_keys.unwrap(value["seal"]))
