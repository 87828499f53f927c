"""Implements `p2pfs-node join`, which uses an invitation token to set up a cluster member that is ready to start."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable

from p2pfs import errors, units
from p2pfs.config import ALL_OPTIONS, Config, is_loopback, split_address
from p2pfs.config.value_types import is_wildcard
from p2pfs.core.auth.invitation import InvitationToken, parse_token
from p2pfs.setup.addresses import with_port
from p2pfs.setup.join_request import LISTENERS, JoinResponse, request_join
from p2pfs.setup.node_files import LISTEN, NodeFiles, path_exists
from p2pfs.setup.questions import ask, is_terminal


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
    files = NodeFiles(path, [f"{LISTEN}={_listen_address(token)}", *options])
    if path_exists(files.secret_file):
        raise errors.Refused(
            f"{files.secret_file} already exists: is this machine a member? Move it away, or name a file in another "
            "folder with -c"
        )
    with files.locked():
        response = request_join(token, files.draft().node.name)
        seeds = f"cluster.seeds={','.join(response.seeds)}"
        shared = [f"{name}={ALL_OPTIONS[name].kind.show(value)}" for name, value in response.options.items()]
        proposed = proposed_listeners(response, files.draft(), options)
        is_taken = bool(proposed) and not response.has_https and (is_confirmed or _agrees(proposed))
        listeners = [f"{name}={address}" for name, address in proposed.items() if is_taken]
        config, identity = files.write(response.secrets, [seeds, *shared, *listeners])
    lines = [f"{config.node.name} {identity.id[:12]} is a node of the cluster {identity.clusters[0][:16]}:"]
    lines += files.summary(config)
    if is_taken:
        lines += ["", f"Like the inviting node, it serves {_describe(proposed)}, with plain HTTP."]
    elif proposed:
        lines += ["", f"The inviting node serves clients on other machines. For the same here, set in {files.file}:"]
        lines += [f"  [{name.replace('.', '] ')} = {address}" for name, address in proposed.items()]
        lines += ["  [gateway] tls_cert and tls_key, since it uses HTTPS"] * response.has_https
    if response.is_name_taken:
        lines += [
            "", f"Another member is called {config.node.name} too. Before you start this node, change [node] name in "
            f"{files.file};", "or, if it replaces that member, remove the old one with `p2pfs-cli forget`.",
        ]
    return lines


def proposed_listeners(response: JoinResponse, draft: Config, options: list[str]) -> dict[str, str]:
    """Return the addresses at which the node would serve like its inviter, by option, unless the operator chose any."""
    given = {it.partition("=")[0].strip() for it in options}
    own_host = split_address(draft.node.listen)[0]
    return {
        name: address if is_wildcard(address) else with_port(own_host, split_address(address)[1])
        for name, address in response.listeners.items()
        if not is_loopback(address) and name not in given and ALL_OPTIONS[name].variable not in os.environ
    }


def _agrees(proposed: dict[str, str]) -> bool:
    """A script gets no open port that it has not asked for."""
    question = f"The inviting node serves other machines. Serve {_describe(proposed)}, with plain HTTP? [Y/n] "
    return is_terminal() and (answer := ask(question)) is not None and answer.lower() in ("", "y", "yes")


def _describe(proposed: dict[str, str]) -> str:
    return " and ".join(f"{LISTENERS[name]} at {address}" for name, address in proposed.items())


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
