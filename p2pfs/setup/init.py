"""Implements `p2pfs-node init`, which creates the first node of a cluster."""

import shlex

from p2pfs.access.invitations import DEFAULT_TTL_S, Invitations
from p2pfs.config import is_loopback, new_secret, split_address
from p2pfs.setup import listen_addresses
from p2pfs.setup.node_files import NodeFiles
from p2pfs.setup.service_user import is_service_config


def init(path: str, options: list[str], is_confirmed: bool = False) -> list[str]:
    """Create the first node's secret, identity and configuration. Return a summary and the next steps, as lines.

    `is_confirmed` opens the proposed ports for clients without asking. Raises ConfigError, and Refused if a node
    already exists.
    """
    files = NodeFiles(path, listen_addresses.with_https(options))
    with files.locked():
        draft = files.draft()
        proposed = listen_addresses.usual(draft, options)
        config, identity = files.write([new_secret()], listen_addresses.offer(proposed, draft, is_confirmed))
        address = config.node.advertise or config.node.listen
        lines = [f"{config.node.name} {identity.id[:12]} is the first node of the cluster {identity.clusters[0][:16]}:"]
        lines += [*files.summary(config), *listen_addresses.summary(config, proposed)]
        if split_address(address)[1] == 0:
            return lines  # the port is unknown until the node runs; use `p2pfs-cli invite` then
        token, _ = Invitations(config.node.data_dir).invite(address, identity.clusters[0], DEFAULT_TTL_S, is_once=False)
    command = ["p2pfs-node", "join"]
    if is_service_config(files.file):
        command += ["-c", str(files.file)]
    if config.gateway.auto_https == "off":
        command += ["-o", "gateway.auto_https=off"]
    lines += ["", "Then, within an hour, on each machine that is to join:", f"  {shlex.join(command)}"]
    lines += ["Paste this token when it asks:", f"  {token}"]
    lines += ["p2pfs-cli invite prints another token at any time. Keep tokens secret: anyone who has one can join."]
    if is_loopback(address):
        lines += [f"{address} can be reached from this machine only; for others, begin with --listen=HOST:PORT."]
    return lines
