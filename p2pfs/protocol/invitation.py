"""Invitation tokens, which tell a new machine where to join and authenticate both ends.

The invitation's certificate authority is derived from the whole token (`net/certificates.py`), so any alteration yields
an authority that no node knows. The checksum catches typing errors before a connection is made.
"""

import base64
import binascii
import hashlib
import re
from typing import NamedTuple

from p2pfs import errors
from p2pfs.protocol.arguments import ADDRESS

PREFIX = "p2pfs-join-"
VERSION = 1
SECRET_BYTES = 16
CLUSTER_DIGITS = 32
"""Hex digits of the cluster's fingerprint: enough that no other cluster can be made to match."""
DOMAIN = ".join.p2pfs.invalid"
"""Follows the invitation's id in the TLS server name (SNI) that a joining machine sends. RFC 2606 reserves `.invalid`.
"""
_EXPIRES_BYTES = 5
_CHECKSUM_BYTES = 4
_FIXED_BYTES = 1 + _EXPIRES_BYTES + CLUSTER_DIGITS // 2 + SECRET_BYTES + _CHECKSUM_BYTES
_MAX_ADDRESS = 320
MAX_TEXT = len(PREFIX) + (_FIXED_BYTES + _MAX_ADDRESS) * 8 // 5 + 1
_SERVER_NAME = re.compile(r"([a-z2-7]{32})" + re.escape(DOMAIN))


class InvitationToken(NamedTuple):
    """The fields of an invitation token."""

    address: str
    """HOST:PORT of the inviting node."""
    cluster: str
    """The leading digits of the fingerprint of the cluster's certificate authority."""
    expires: int
    """Unix time in seconds."""
    secret: bytes

    def __repr__(self) -> str:
        return f"Token(of {self.cluster} at {self.address})"  # The rest is secret.


def format_token(token: InvitationToken) -> str:
    """Encode the fields and a checksum as one word of base32, which is case-insensitive."""
    body = b"".join((
        bytes([VERSION]), token.expires.to_bytes(_EXPIRES_BYTES, "big"), bytes.fromhex(token.cluster), token.secret,
        token.address.encode("ascii"),
    ))
    return PREFIX + base64.b32encode(body + _checksum(body)).decode("ascii").rstrip("=").lower()


def parse_token(text: str) -> InvitationToken:
    """Parse a token, ignoring whitespace and surrounding text. Raises Refused, without quoting the token."""
    token_match = re.search(re.escape(PREFIX) + "[a-z2-7]*", "".join(text.split()).lower())
    if token_match is None:
        raise errors.Refused(f"not an invitation: it must begin with {PREFIX}; run p2pfs-cli invite on a member")
    body = _decode(token_match[0])
    if body is None:
        raise errors.Refused("the invitation is damaged: characters are missing or wrong; copy it again")
    if body[0] != VERSION:
        raise errors.Refused(f"the invitation has format {body[0]}, not {VERSION}; install the inviting node's version")
    cluster_end = 1 + _EXPIRES_BYTES + CLUSTER_DIGITS // 2
    secret_end = cluster_end + SECRET_BYTES
    address = body[secret_end:].decode("latin-1")
    match = ADDRESS.fullmatch(address)
    if match is None or not 1 <= int(match[1]) <= 65535:
        raise errors.Refused("the invitation contains no usable address")
    return InvitationToken(
        address, body[1 + _EXPIRES_BYTES : cluster_end].hex(), int.from_bytes(body[1 : 1 + _EXPIRES_BYTES], "big"),
        body[cluster_end:secret_end],
    )


def _decode(word: str) -> bytes | None:
    """Return the bytes before the checksum, or None if it does not match or the encoding is not canonical."""
    if len(word) > MAX_TEXT:
        return None
    digits = word.removeprefix(PREFIX).upper()
    try:
        data = base64.b32decode(digits + "=" * (-len(digits) % 8))
    except (binascii.Error, ValueError):
        return None
    body, checksum = data[:-_CHECKSUM_BYTES], data[-_CHECKSUM_BYTES:]
    is_canonical = base64.b32encode(data).decode("ascii").rstrip("=") == digits
    return body if is_canonical and len(data) > _FIXED_BYTES and checksum == _checksum(body) else None


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(b"p2pfs invitation" + body).digest()[:_CHECKSUM_BYTES]


def server_name(id: str) -> str:
    """Return the TLS server name that makes a node present this invitation's certificate authority."""
    return id + DOMAIN


def id_of_server_name(name: str) -> str | None:
    """Return the invitation id in a TLS server name, or None if it has none."""
    match = _SERVER_NAME.fullmatch(name)
    return match[1] if match else None
