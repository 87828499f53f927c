"""Sends the JOIN request with which an invited machine (a guest) obtains the cluster's secrets, seeds and options."""

from __future__ import annotations

import contextlib
import datetime
import ssl
import tempfile
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from p2pfs import errors
from p2pfs.config import ALL_OPTIONS, CLUSTER_WIDE, value_types
from p2pfs.core.auth.invitation import CLUSTER_DIGITS, InvitationToken, format_token, server_name
from p2pfs.core.json_records import NOT_EMPTY, at_most
from p2pfs.core.oldest_release import too_old_message
from p2pfs.core.protocol import wire
from p2pfs.net import certificates, tls
from p2pfs.net.certificates import Authority
from p2pfs.net.client_connection import connect
from p2pfs.setup.client_ports import LISTENERS

CONNECT_TIMEOUT_S = 10.0
GUEST = "guest"
"""Common name of a guest's certificate."""


class JoinResponse(NamedTuple):
    """The response to JOIN: the settings that a new member needs."""

    secrets: Annotated[list[str], NOT_EMPTY, at_most(8)]
    """The cluster's secrets. The first is current, and the others are also accepted."""
    seeds: Annotated[list[str], NOT_EMPTY, at_most(16)]
    options: dict[str, Any]
    """The parsed cluster-wide options, by `section.key`."""
    is_name_taken: bool = False
    """Whether a member has the new node's name already."""
    listeners: dict[str, str] = {}  # noqa: RUF012 - never changed
    """Where the inviting node serves clients, by the options in LISTENERS."""
    has_https: bool = False
    """Whether it has `[gateway] tls_cert`."""
    has_auto_https: bool = False

    def __repr__(self) -> str:
        return f"Welcome(from {self.seeds})"


def request_join(token: InvitationToken, name: str) -> JoinResponse:
    """Redeem an invitation under the given node name.

    Both sides prove over TLS that they know the token. The returned secrets are checked against the token's cluster
    fingerprint, so another holder of the token cannot substitute its own cluster. Raises Refused if the invitation is
    used up, expired or unknown to the node, or the node is too old; and IdentityRefused, Unreachable or DeadlinePassed.
    """
    authority = certificates.derive_authority(format_token(token), certificates.INVITATION)
    try:
        connection = connect(
            token.address, _context(authority), CONNECT_TIMEOUT_S, None, name=server_name(authority.id)
        )
    except errors.NotFound:
        raise errors.Refused(
            f"{token.address} does not know this invitation: it has expired by that node's clock, was withdrawn, is "
            "for a secret that has since been replaced, or was issued by another node; p2pfs-cli invite prints "
            "another one"
        ) from None
    with contextlib.closing(connection):
        body = connection.request("JOIN", wire.VERSION, name)
    response = parse_join_response(body)
    if "listeners" not in wire.parse_json(body, dict):  # a guest may not send HELLO, and this field came after `runs`
        raise errors.Refused(too_old_message(token.address))
    fingerprints = [certificates.derive_authority(secret).fingerprint[:CLUSTER_DIGITS] for secret in response.secrets]
    if token.cluster not in fingerprints:
        raise errors.IdentityRefused(f"{token.address} belongs to a different cluster than the invitation")
    return response


def _context(authority: Authority) -> ssl.SSLContext:
    key = certificates.new_key()
    now = datetime.datetime.now(datetime.UTC)
    certificate = certificates.issue(authority, certificates.load_key(key), GUEST, now)
    with tempfile.TemporaryDirectory(prefix="p2pfs-join-") as folder:  # `ssl` only reads files
        cert_file, key_file = Path(folder) / "cert.pem", Path(folder) / "key.pem"
        cert_file.write_bytes(certificate)
        key_file.write_bytes(key)
        return tls.client_context(authority.pem.decode("ascii"), str(cert_file), str(key_file))


def parse_join_response(body: bytes) -> JoinResponse:
    """Parse and validate a JOIN response, ignoring options that this version does not know. Raises ProtocolError."""
    sent = wire.decode_body(JoinResponse, body)
    try:
        return JoinResponse(
            [value_types.SECRET.parse(secret).reveal() for secret in sent.secrets],
            [value_types.ADDRESS.parse(seed) for seed in sent.seeds],
            {it: ALL_OPTIONS[it].kind.parse(str(sent.options[it])) for it in CLUSTER_WIDE if it in sent.options},
            sent.is_name_taken,
            {it: address for it in LISTENERS if (address := ALL_OPTIONS[it].kind.parse(sent.listeners.get(it, "")))},
            sent.has_https, sent.has_auto_https,
        )
    except errors.UsageError as error:
        raise errors.ProtocolError(f"invalid JOIN response: {error}") from None
