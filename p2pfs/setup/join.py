"""Implements `p2pfs-node join`: an invited machine (a guest) obtains the cluster's secret, and sets up a member."""

import contextlib
import datetime
import os
import ssl
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from p2pfs import errors, units
from p2pfs.access.verbs import JOIN, JoinRequest, JoinResponse
from p2pfs.cluster.features import too_old_message
from p2pfs.config import ALL_OPTIONS, CLUSTER_WIDE, is_loopback, split_address, value_types
from p2pfs.net import certificates, tls
from p2pfs.net.certificates import Authority
from p2pfs.net.client_connection import connect
from p2pfs.net.listen import host_towards
from p2pfs.protocol import wire
from p2pfs.protocol.invitation import CLUSTER_DIGITS, InvitationToken, format_token, parse_token, server_name
from p2pfs.setup import listen_addresses
from p2pfs.setup.listen_addresses import LISTENERS
from p2pfs.setup.node_files import LISTEN, NodeFiles, path_exists

CONNECT_TIMEOUT_S = 10.0
GUEST = "guest"
"""Common name of a guest's certificate."""
PART_TIME = "node.always_on=no"


def join(
    text: str, path: str, options: list[str], now: Callable[[], float] = time.time, is_confirmed: bool = False
) -> list[str]:
    """Fetch the cluster's settings from the inviting node and write the node's files. Return the lines to print.

    `is_confirmed` takes the proposed addresses for clients without asking.

    All local checks run before the token is used. Raises Refused if the token is invalid or expired or if a node
    already exists, and propagates the errors of `request_join`.
    """
    token = parse_token(text)
    expired_s = now() - token.expires
    if expired_s >= 0:
        raise errors.Refused(
            f"the invitation has expired, {units.format_duration(expired_s)} ago by this machine's clock; "
            "p2pfs-cli invite prints another one"
        )
    is_part_time = PART_TIME in options
    files = NodeFiles(path, [f"{LISTEN}={_listen_address(token, is_part_time)}", *listen_addresses.with_https(options)])
    if path_exists(files.secret_file):
        raise errors.Refused(
            f"{files.secret_file} already exists: is this machine a member? Move it away, or name a file in another "
            "folder with -c"
        )
    with files.locked():
        response = request_join(token, files.draft().node.name)
        seeds = f"cluster.seeds={','.join(response.seeds)}"
        shared = [f"{name}={ALL_OPTIONS[name].kind.show(value)}" for name, value in response.options.items()]
        draft = files.draft()
        is_serving = not all(map(is_loopback, response.listeners.values()))
        if is_part_time:  # clients should not depend on it
            proposed = {}
        elif is_serving:
            proposed = listen_addresses.like(response.listeners, draft, options)
        else:
            proposed = listen_addresses.usual(draft, options)
        # --yes follows the inviting node, which may have been kept closed on purpose.
        listeners = listen_addresses.offer(proposed, draft, is_confirmed) if is_serving or not is_confirmed else []
        config, identity = files.write(response.secrets, [seeds, *shared, *listeners])
    lines = [f"{config.node.name} {identity.id[:12]} is a node of the cluster {identity.clusters[0][:16]}:"]
    lines += [*files.summary(config), *listen_addresses.summary(config, proposed)]
    if is_serving and any(map(config.has_auto_https, config.http_addresses)):
        lines += _differences(response)
    if response.is_name_taken:
        lines += [
            "", f"Another member is called {config.node.name} too. Before you start this node, change [node] name in "
            f"{files.file};", "or, if it replaces that member, remove the old one with `p2pfs-cli forget`.",
        ]
    return lines


def _differences(response: JoinResponse) -> list[str]:
    """Clients of a load balancer would fail on one of the two nodes."""
    if response.has_https:
        return ["The inviting node has a certificate of yours. For the same here, set [gateway] tls_cert and tls_key."]
    if not response.has_auto_https:
        return [
            "The inviting node serves plain HTTP. Run `p2pfs-cli https on` there or, behind a proxy or in a VPN, set "
            "[gateway] auto_https = off here."
        ]
    return []


def _listen_address(token: InvitationToken, is_part_time: bool) -> str:
    """Return the listen address from the environment, or the default port on our address towards the inviter.

    A part-time member may get another address, so it listens on all.
    """
    if variable := os.environ.get(ALL_OPTIONS[LISTEN].variable):
        return variable
    port = split_address(ALL_OPTIONS[LISTEN].default_text(os.environ))[1]
    try:
        address = f"{host_towards(token.address)}:{port}"
    except OSError as error:
        raise errors.Unreachable(f"{token.address} cannot be reached: {error.strerror or error}") from None
    if is_part_time and not is_loopback(address):
        return f"[::]:{port}" if address.startswith("[") else f"0.0.0.0:{port}"
    return address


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
        sent = connection.call(JOIN, JoinRequest(wire.VERSION, name))
    response = checked_response(sent)
    if sent.has_auto_https is None:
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


def checked_response(sent: JoinResponse) -> JoinResponse:
    """Validate a JOIN response, ignoring options that this version does not know. Raises ProtocolError."""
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
