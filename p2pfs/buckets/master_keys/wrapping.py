"""Wraps an object's key with a master key (RFC 3394), and names master keys and their versions.

The result is two fields of the object's encryption metadata: `master`, the version's fingerprint, and `wrapped`.
"""

import base64
import hmac
import re
from collections.abc import Mapping
from typing import Any

lazy from cryptography.hazmat.primitives import keywrap

from p2pfs import errors

DEFAULT_KEY = "default"
"""The key that is used unless a request or a bucket names another. It is created on first use."""
KEY_BYTES = 32
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,127}")
FINGERPRINT = re.compile(r"[0-9a-f]{32}")
FIELDS = ("master", "wrapped")
_KEY_ID = re.compile(r"(?:arn:aws:kms:(?:[^:]*:[^:]*:(?:key/)?)?)?(?:alias/)?(.*)", re.DOTALL)


def key_name(key_id: str) -> str:
    """Return the name in a key id, which may be an alias, or an ARN of Amazon or MinIO. Raises UsageError."""
    match = _KEY_ID.fullmatch(key_id)
    if match is None or not NAME.fullmatch(match[1]) or match[1].startswith("alias/"):
        raise errors.UsageError(
            f"{key_id[:140]!a} is not the name of a master key: use up to 128 letters, digits and . _ - /, "
            "and begin with a letter or digit"
        )
    return DEFAULT_KEY if match[1] == "aws/s3" else match[1]


def fingerprint_of(material: bytes) -> str:
    """Return what identifies a version of a master key in every cluster. It does not reveal the key."""
    return hmac.digest(material, b"p2pfs 1 master key fingerprint", "sha256")[:16].hex()


def master_of(metadata: Mapping[str, Any]) -> str:
    """Return the fingerprint of the master key that encryption metadata names. Raises Corrupt."""
    fingerprint = metadata.get("master")
    if not isinstance(fingerprint, str) or not FINGERPRINT.fullmatch(fingerprint):
        raise errors.Corrupt("the object's row does not name a valid master key")
    return fingerprint


def wrap(material: bytes, object_key: bytes) -> dict[str, str]:
    """Return the fields of encryption metadata that hold `object_key`."""
    return {
        "master": fingerprint_of(material),
        "wrapped": base64.b64encode(keywrap.aes_key_wrap(material, object_key)).decode(),
    }


def unwrap(material: bytes, metadata: Mapping[str, Any]) -> bytes:
    """Return the object's key. Raises Corrupt."""
    try:
        return keywrap.aes_key_unwrap(material, base64.b64decode(metadata["wrapped"], validate=True))
    except (keywrap.InvalidUnwrap, KeyError, TypeError, ValueError):
        raise errors.Corrupt("the object's wrapped key is damaged") from None
