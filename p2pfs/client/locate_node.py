"""Chooses the node that a client connects to. Arguments override the environment, which overrides client.ini."""

from __future__ import annotations

import os
from collections.abc import Callable

from p2pfs import errors
from p2pfs.client.rpc.connection_pool import default_address, is_socket_path
from p2pfs.client.settings import NodeLocation, Settings, settings_path


def find(given: NodeLocation, cluster: str | None, read: Callable[[], Settings]) -> NodeLocation:
    """Take the node and the TLS directory each from the first source that sets it. `read` loads client.ini on demand.

    Raises UsageError if the cluster is not in client.ini, or one source sets both a node and a cluster. Also raises
    ConfigError.
    """
    def from_environment() -> NodeLocation:
        node, tls_dir, cluster = (
            os.environ.get(f"P2PFS_{name}", "").strip() for name in ("NODE", "TLS_DIR", "CLUSTER")
        )
        return _resolve_source(
            NodeLocation(node, tls_dir or None), cluster, ("$P2PFS_NODE", "$P2PFS_CLUSTER"), read
        )

    def from_settings() -> NodeLocation:
        # An unreadable file belongs to another user (sudo keeps HOME), so ignore it.
        return read().client if os.access(settings_path(), os.R_OK) else NodeLocation()

    location = _resolve_source(given, cluster, ("--node", "--cluster"), read)
    for source in (from_environment, from_settings, lambda: NodeLocation(default_address())):
        if location.node and (location.tls_dir or is_socket_path(location.node)):
            break
        fallback = source()
        location = NodeLocation(location.node or fallback.node, location.tls_dir or fallback.tls_dir)
    return location


def _resolve_source(
    given: NodeLocation, cluster: str | None, names: tuple[str, str], read: Callable[[], Settings]
) -> NodeLocation:
    """Resolve one source, which gives either a node or a cluster name."""
    if not cluster:
        return given
    if given.node:
        raise errors.UsageError(f"{names[0]} and {names[1]} both select a node; give only one")
    clusters = read().clusters
    if cluster not in clusters:
        from p2pfs.base import ini

        hint = ini.did_you_mean(cluster, clusters) if clusters else ", nor any other"
        raise errors.UsageError(f"{names[1]}: {settings_path()} has no [cluster {cluster}]{hint}")
    location = clusters[cluster]
    if not location.node:  # falling back to the next source would select another cluster
        raise errors.ConfigError(f"{settings_path()}: [cluster {cluster}] does not set node")
    return NodeLocation(location.node, given.tls_dir or location.tls_dir)
