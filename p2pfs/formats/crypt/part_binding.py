"""Binds the parts of an encrypted multipart object to their positions (docs/internals/CIPHERS.md).

The object's row has a MAC of its CID and part sizes, and the CID fixes every byte of the ciphertext. So that the MAC
cannot be stripped, each part's salt begins with a marker and the upload's random ID, its *binding*. A part does not
decrypt with another salt, and remains an ordinary stream for readers that know nothing of this.
"""

import hmac
import os
import re
from collections.abc import Iterable, Mapping
from typing import Any

from p2pfs import errors
from p2pfs.formats.crypt import segments

MARKER = b"p2pfs1mp"
BINDING_BYTES = 8
BINDING = re.compile("(?:[0-9a-f]{16})?")
"""A binding is hexadecimal, or empty for content that has none."""
FIELDS = ("binding", "mac")
"""The fields that it adds to an object's encryption metadata."""


def new_binding() -> str:
    """Return the binding for a new upload."""
    return os.urandom(BINDING_BYTES).hex()


def binding_of(metadata: Mapping[str, Any]) -> str:
    """Return the binding in encryption metadata, without verifying it. Raises Corrupt."""
    binding = metadata.get("binding", "")
    if not isinstance(binding, str) or not BINDING.fullmatch(binding):
        raise errors.Corrupt("the binding in the row of an encrypted object is malformed")
    return binding


def new_header(binding: str) -> bytes:
    """Return a header for a new stream. With a binding, 16 bytes of the salt and the nonce prefix remain random."""
    fixed = MARKER + bytes.fromhex(binding) if binding else b""
    return segments.new_header(fixed + os.urandom(segments.SALT_BYTES + segments.PREFIX_BYTES - len(fixed)))


def binding_in(header: bytes) -> str:
    """Return the binding that a stream demands, if any."""
    return header[1 + len(MARKER) :][:BINDING_BYTES].hex() if header.startswith(MARKER, 1) else ""


def check_header(header: bytes, binding: str) -> None:
    """Raise Corrupt if a stream demands a binding other than the one that was verified."""
    if binding_in(header) not in ("", binding):
        raise errors.Corrupt("the row of an encrypted multipart object lacks the MAC of its parts")


def mac_key(key: bytes, binding: str) -> bytes:
    """Derive the key for the MAC of one upload. It decrypts nothing."""
    return segments.hkdf(key, segments.KEY_BYTES, bytes.fromhex(binding), b"p2pfs 1 s3 parts")


def mac(derived_key: bytes, cid: str, runs: Iterable[tuple[int, int]]) -> str:
    """Return the MAC of content under its `mac_key`. `runs` are as in `EncryptedContent`."""
    text = " ".join([cid, *(f"{size}*{count}" for size, count in runs)])
    return hmac.digest(derived_key, text.encode(), "sha256").hex()


def stored_mac_key(metadata: Mapping[str, Any]) -> bytes:
    """Return the `mac_key` in the encryption metadata of an upload with SSE-C. Raises Corrupt."""
    if not re.fullmatch("[0-9a-f]{64}", text := str(metadata.get("mac_key"))):
        raise errors.Corrupt("the row has no key for the MAC of its parts")
    return bytes.fromhex(text)


def with_mac(
    metadata: Mapping[str, Any], binding: str, derived_key: bytes, cid: str, runs: Iterable[tuple[int, int]]
) -> dict[str, object]:
    """Return the encryption metadata of a complete object."""
    kept = {name: value for name, value in metadata.items() if name != "mac_key"}
    return kept | {"binding": binding, "mac": mac(derived_key, cid, runs)}


def verify(metadata: Mapping[str, Any], key: bytes, cid: str, runs: Iterable[tuple[int, int]]) -> str:
    """Return the binding in an object's encryption metadata. Raises Corrupt if there is one without the right MAC."""
    if binding := binding_of(metadata):
        stored = str(metadata.get("mac"))
        if not (stored.isascii() and hmac.compare_digest(stored, mac(mac_key(key, binding), cid, runs))):
            raise errors.Corrupt(f"the parts of the encrypted object {cid} are not those with which it was completed")
    return binding
