"""Implements SSE-C: the gateway encrypts content with a key that the client sends and that is never stored.

The ETag is computed over the ciphertext and no plaintext checksum is stored, because either would let someone who knows
a file confirm that it is here. Until an upload is completed, the checksums of its parts are stored encrypted.
"""

import base64
import hashlib
import hmac
import os
from collections.abc import Mapping
from typing import Any, NamedTuple

from p2pfs.buckets import encryption
from p2pfs.formats.crypt.segments import KEY_BYTES, hkdf
from p2pfs.s3_formats.error_codes import S3Error

HEADER_PREFIX = "x-amz-server-side-encryption-customer-"
SOURCE_PREFIX = "x-amz-copy-source-server-side-encryption-customer-"
"""The header prefix for the key of a copy's source."""
_CHECK = b"p2pfs 1 s3 customer key"
_MASK = b"p2pfs 1 s3 part checksum "
_CHECK_BYTES = 16


class CustomerKey(NamedTuple):
    """The SSE-C key of a request."""

    key: bytes
    md5: str
    """The key's MD5 in base64, as the client sent it."""
    binding: str = ""
    """The binding of the upload whose parts it encrypts (`formats/crypt/part_binding.py`)."""

    def headers(self) -> dict[str, str]:
        """Return the SSE-C response headers."""
        return {f"{HEADER_PREFIX}algorithm": "AES256", f"{HEADER_PREFIX}key-md5": self.md5}

    def new_verifier(self) -> dict[str, Any]:
        """Return a random salt and a check value to store. They verify the key but do not reveal it."""
        salt = os.urandom(_CHECK_BYTES)
        return {"salt": salt.hex(), "check": self._check(salt)}

    def matches(self, verifier: Mapping[str, Any]) -> bool:
        """Return whether the stored salt and check value match this key."""
        return hmac.compare_digest(self._check(bytes.fromhex(verifier["salt"])), verifier["check"])

    def mask(self, verifier: Mapping[str, Any], sums: Mapping[str, str]) -> dict[str, str]:
        """Encrypt or decrypt a part's checksums. Its `verifier` has a random salt, so no keystream is reused."""
        def masked(name: str, digest: bytes) -> str:
            stream = hkdf(self.key, len(digest), bytes.fromhex(verifier["salt"]), _MASK + name.encode())
            return base64.b64encode(bytes(a ^ b for a, b in zip(digest, stream, strict=True))).decode()

        return {name: masked(name, base64.b64decode(value)) for name, value in sums.items()}

    def _check(self, salt: bytes) -> str:
        return hkdf(self.key, _CHECK_BYTES, salt, _CHECK).hex()


def read_key(headers: Mapping[str, str], prefix: str = HEADER_PREFIX) -> CustomerKey | None:
    """Return the request's SSE-C key, or None if it has none. Raises S3Error InvalidArgument."""
    algorithm, text, md5 = map(headers.get, (f"{prefix}algorithm", f"{prefix}key", f"{prefix}key-md5"))
    if algorithm is None and text is None and md5 is None:
        return None
    try:
        key = base64.b64decode(text or "", validate=True)
    except ValueError:
        key = b""
    expected = base64.b64encode(hashlib.md5(key, usedforsecurity=False).digest()).decode()
    if algorithm != "AES256" or len(key) != KEY_BYTES or md5 != expected:
        raise S3Error("InvalidArgument", f"{prefix}algorithm is AES256, {prefix}key has 32 bytes in base64, and "
                                         f"{prefix}key-md5 their MD5", ArgumentName=f"{prefix}key")
    return CustomerKey(key, expected)


def check_key(verifier: Mapping[str, Any], key: CustomerKey | None) -> None:
    """Raise S3Error InvalidRequest unless the key matches the stored check value, or both are absent."""
    if encryption.is_customer(verifier) != (key is not None):
        raise S3Error("InvalidRequest", "The object was stored with SSE-C: the request must include its key"
                      if key is None else "The object was stored without SSE-C")
    if key is not None and not key.matches(verifier):
        raise S3Error("InvalidRequest", "The object was stored with a different key")
