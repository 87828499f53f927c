"""Encrypts the objects that are written without the S3 gateway into a bucket with default encryption."""

from __future__ import annotations

import os
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets import seals
from p2pfs.core.buckets.names import SCHEME
from p2pfs.core.ipld.cid import CID
from p2pfs.core.master_keys.wrapping import DEFAULT_KEY
from p2pfs.core.meta.ledger import Row, value_of
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.crypt import segments
from p2pfs.crypt.encrypted_content import EncryptedContent
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.read_encrypted import plaintext
from p2pfs.node.handlers.read_requests import objects
from p2pfs.node.handlers.services import Services


def bucket_encrypts(services: Services, session: Session, line: Line) -> None:
    """ENCRYPTS: return whether a bucket takes only encrypted objects. Raises NotFound, also for its master key."""
    bucket = objects(services).bucket(line.args[0])
    if encrypts := seals.requires_encryption(value_of(bucket)):
        new_seal(services, bucket, os.urandom(segments.KEY_BYTES), 0)  # fail before the upload, not after it
    session.reply(wire.dump_json({"encrypts": encrypts}))


def check_pin_name(services: Services, name: str) -> None:
    """Raise Refused for a pin that is named like an object which would be encrypted, because a pin is not."""
    bucket = name.removeprefix(SCHEME).partition("/")[0]
    if name.startswith(SCHEME) and objects(services).encrypts(bucket):
        raise errors.Refused(
            f"the bucket {bucket} takes only encrypted objects, and this would be an unencrypted pin; use an S3 "
            "client, p2pfs-cli store, or PUT /api/v1/content"
        )


def new_seal(services: Services, bucket: Row, key: bytes, size: int) -> dict[str, Any]:
    """Return the seal for `size` bytes under `key`. The bucket's default may have been removed during the upload."""
    default = value_of(bucket).get("encryption", {})
    name, settings = default.get("key") or DEFAULT_KEY, {"sse": default.get("sse", seals.SSE_S3)}
    if settings["sse"] == seals.SSE_KMS:
        settings |= {"kms": name, "kms_id": default.get("key_id"), "bucket_key": default.get("bucket_key")}
    return {field: it for field, it in settings.items() if it} | services.master_keys.wrap(key, name) | {"size": size}


def encrypt_small(key: bytes, data: memoryview) -> memoryview:
    """Return the stream for content of one segment."""
    cipher = segments.Cipher(key, segments.new_header(os.urandom(segments.SALT_BYTES + segments.PREFIX_BYTES)))
    out = memoryview(bytearray(segments.ciphertext_size(len(data))))
    return cipher.encrypt(next(segments.segments(len(data))), data, out)


def check_key(services: Services, session: Session, cid: CID, stored_size: int, key: bytes) -> int:
    """Return the plaintext size of a stream that a client encrypted. Raises Refused unless its end decrypts."""
    try:
        size = segments.plaintext_size(stored_size)
        list(plaintext(services, session, EncryptedContent.of(cid, [size], key), size, size))
    except errors.Corrupt as error:
        raise errors.Refused(f"{cid} is not encrypted with the given key: {error}") from None
    return size
