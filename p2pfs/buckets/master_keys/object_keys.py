"""Encrypts objects that are written without the S3 gateway, and unwraps the keys of encrypted objects."""

import os
from typing import Any

from p2pfs.buckets import encryption
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY
from p2pfs.buckets.rows import BucketInfo, Object
from p2pfs.formats.crypt import segments
from p2pfs.formats.crypt.encrypted_content import EncryptedContent


def new_metadata(master_keys: MasterKeys, bucket: BucketInfo, key: bytes, size: int) -> dict[str, Any]:
    """Return the encryption metadata for `size` bytes under `key`, even if the bucket has just lost its default."""
    settings = encryption.choose(bucket.encryption, {}, DEFAULT_KEY) or {"sse": encryption.SSE_S3}
    return settings | master_keys.wrap(key, settings.get("kms", DEFAULT_KEY)) | {"size": size}


def encrypt_small(key: bytes, data: memoryview) -> memoryview:
    """Return the stream for content of one segment."""
    cipher = segments.Cipher(key, segments.new_header(os.urandom(segments.SALT_BYTES + segments.PREFIX_BYTES)))
    out = memoryview(bytearray(segments.ciphertext_size(len(data))))
    return cipher.encrypt(next(segments.segments(len(data))), data, out)


def content_of(master_keys: MasterKeys, obj: Object) -> EncryptedContent:
    """Return the content of an object whose key the cluster holds. Raises what `MasterKeys.unwrap` raises."""
    return EncryptedContent.of_row(obj.json_fields(), master_keys.unwrap(obj.encryption))
