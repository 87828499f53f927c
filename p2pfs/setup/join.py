"""Implements `p2pfs-node join`, which uses an invitation token to set up a cluster member that is ready to start."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable

from p2pfs import errors, units
from p2pfs.config import ALL_OPTIONS, is_loopback, split_address
from p2pfs.core.auth.invitation import InvitationToken, parse_token
from p2pfs.setup import client_ports
from p2pfs.setup.join_request import JoinResponse, request_join
from p2pfs.setup.node_files import LISTEN, NodeFiles, path_exists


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
    files = NodeFiles(path, [f"{LISTEN}={_listen_address(token)}", *client_ports.with_https(options)])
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
        proposed = client_ports.like(response.listeners, draft, options) if is_serving else client_ports.usual(
            draft, options
        )
        # --yes follows the inviting node, which may have been kept closed on purpose.
        listeners = client_ports.offer(proposed, draft, is_confirmed) if is_serving or not is_confirmed else []
        config, identity = files.write(response.secrets, [seeds, *shared, *listeners])
    lines = [f"{config.node.name} {identity.id[:12]} is a node of the cluster {identity.clusters[0][:16]}:"]
    lines += [*files.summary(config), *client_ports.summary(config, proposed)]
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


def _listen_address(token: InvitationToken) -> str:
    """Return the listen address from the environment, or the default port on our address towards the inviter."""
    if variable := os.environ.get(ALL_OPTIONS[LISTEN].variable):
        return variable
    host, port = split_address(token.address)
    default = split_address(ALL_OPTIONS[LISTEN].default_text(os.environ))[1]
    try:
        family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)[0]
        with socket.socket(family, kind) as probe:
            probe.connect(address)  # connecting a UDP socket sends nothing
            local_ip = probe.getsockname()[0]
    except OSError as error:
        raise errors.Unreachable(f"{token.address} cannot be reached: {error.strerror or error}") from None
    return f"[{local_ip}]:{default}" if ":" in local_ip else f"{local_ip}:{default}"
