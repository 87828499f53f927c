"""Sends the JOIN request with which an invited machine (a guest) obtains the cluster's secrets, seeds and options."""

from __future__ import annotations

import contextlib
import datetime
import ssl
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.config import ROWS, SHARED, kinds
from p2pfs.core.auth.invitation import CLUSTER_DIGITS, InvitationToken, format_token, server_name
from p2pfs.core.protocol import wire
from p2pfs.net import certificates, tls
from p2pfs.net.certificates import Authority
from p2pfs.net.connection import connect

CONNECT_S = 10.0
GUEST = "guest"
"""Common name of a guest's certificate."""


class Welcome(NamedTuple):
    """The response to JOIN: the settings that a new member needs."""

    secrets: list[str]
    """The cluster's secrets. The first is current, and the others are also accepted."""
    seeds: list[str]
    options: dict[str, Any]
    """The parsed cluster-wide options, by `section.key`."""

    def __repr__(self) -> str:
        return f"Welcome(from {self.seeds})"


def ask(token: InvitationToken, name: str) -> Welcome:
    """Redeem an invitation under the given node name.

    Both sides prove over TLS that they know the token. The returned secrets are checked against the token's cluster
    fingerprint, so another holder of the token cannot substitute its own cluster. Raises Refused if the invitation is
    used up, expired or unknown to the node, and IdentityRefused, Unreachable or DeadlinePassed.
    """
    authority = certificates.derive_authority(format_token(token), certificates.INVITATION)
    try:
        connection = connect(
            token.address, _context(authority), CONNECT_S, None, name=server_name(authority.id)
        )
    except errors.NotFound:
        raise errors.Refused(
            f"{token.address} does not know this invitation: it has expired by that node's clock, was withdrawn, is "
            "of a secret that was replaced since, or another node made it; p2pfs-cli invite prints another one"
        ) from None
    with contextlib.closing(connection):
        welcome = parse_welcome(connection.request("JOIN", wire.VERSION, name))
    found = [certificates.derive_authority(secret).fingerprint[:CLUSTER_DIGITS] for secret in welcome.secrets]
    if token.cluster not in found:
        raise errors.IdentityRefused(f"{token.address} belongs to a different cluster than the invitation")
    return welcome


def _context(authority: Authority) -> ssl.SSLContext:
    key = certificates.new_key()
    now = datetime.datetime.now(datetime.UTC)
    certificate = certificates.issue(authority, certificates.load_key(key), GUEST, now)
    with tempfile.TemporaryDirectory(prefix="p2pfs-join-") as folder:  # `ssl` only reads files
        cert_file, key_file = Path(folder) / "cert.pem", Path(folder) / "key.pem"
        cert_file.write_bytes(certificate)
        key_file.write_bytes(key)
        return tls.client_context(authority.pem.decode("ascii"), str(cert_file), str(key_file))


def parse_welcome(body: bytes) -> Welcome:
    """Parse and validate a JOIN response, ignoring options that this version does not know. Raises ProtocolError."""
    answer = wire.parse_json(body, dict)
    secrets, seeds = _texts(answer, "secrets", 8), _texts(answer, "seeds", 16)
    given = answer.get("options")
    if not isinstance(given, dict):
        raise errors.ProtocolError("its answer to JOIN has no options")
    try:
        return Welcome(
            [kinds.SECRET.parse(secret).reveal() for secret in secrets], [kinds.ADDRESS.parse(seed) for seed in seeds],
            {name: ROWS[name].kind.parse(str(given[name])) for name in SHARED if name in given},
        )
    except errors.UsageError as error:
        raise errors.ProtocolError(f"its answer to JOIN cannot be used: {error}") from None


def _texts(answer: dict[str, Any], field: str, most: int) -> list[str]:
    value = answer.get(field)
    if not isinstance(value, list) or not 1 <= len(value) <= most or not all(isinstance(one, str) for one in value):
        raise errors.ProtocolError(f"its answer to JOIN has no {field}")
    return value
