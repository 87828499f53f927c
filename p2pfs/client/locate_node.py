"""Chooses the node that a client connects to. Arguments override the environment, which overrides client.ini."""

from __future__ import annotations

import os
from collections.abc import Callable

from p2pfs import errors
from p2pfs.client.rpc.pool import default_address, is_socket_path
from p2pfs.client.settings import NodeLocation, Settings, settings_path


def find(given: NodeLocation, cluster: str | None, read: Callable[[], Settings]) -> NodeLocation:
    """Take the node and the TLS directory each from the first source that sets it. `read` loads client.ini on demand.

    Raises UsageError if the cluster is not in client.ini, or one source sets both a node and a cluster. Also raises
    ConfigError.
    """
    def of_environment() -> NodeLocation:
        node, tls_dir, cluster = (os.environ.get(f"P2PFS_{name}") for name in ("NODE", "TLS_DIR", "CLUSTER"))
        return _either(NodeLocation(node or "", tls_dir or None), cluster, ("$P2PFS_NODE", "$P2PFS_CLUSTER"), read)

    def of_settings() -> NodeLocation:
        # An unreadable file belongs to another user (sudo keeps HOME), so ignore it.
        return read().client if os.access(settings_path(), os.R_OK) else NodeLocation()

    found = _either(given, cluster, ("--node", "--cluster"), read)
    for ask in (of_environment, of_settings, lambda: NodeLocation(default_address())):
        if found.node and (found.tls_dir or is_socket_path(found.node)):
            break
        lower = ask()
        found = NodeLocation(found.node or lower.node, found.tls_dir or lower.tls_dir)
    return found


def _either(
    given: NodeLocation, cluster: str | None, names: tuple[str, str], read: Callable[[], Settings]
) -> NodeLocation:
    """Resolve one source, which gives either a node or a cluster name."""
    if not cluster:
        return given
    if given.node:
        raise errors.UsageError(f"{names[0]} and {names[1]} both select a node; give only one")
    clusters = read().clusters
    if cluster not in clusters:
        from p2pfs import ini

        hint = ini.nearest(cluster, clusters) if clusters else ", nor any other"
        raise errors.UsageError(f"{names[1]}: {settings_path()} has no [cluster {cluster}]{hint}")
    place = clusters[cluster]
    if not place.node:  # falling back to the next source would select another cluster
        raise errors.ConfigError(f"{settings_path()}: [cluster {cluster}] does not set node")
    return NodeLocation(place.node, given.tls_dir or place.tls_dir)
