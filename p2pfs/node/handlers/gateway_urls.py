"""Tells clients where this node's gateways can be reached."""

from __future__ import annotations

from p2pfs.config.value_types import is_wildcard
from p2pfs.net.client_connection import split_address
from p2pfs.node.gateway_process import GatewaySupervisor
from p2pfs.node.handlers.services import Services


def gateway_url(services: Services, gateway: GatewaySupervisor, is_local: bool = False) -> str:
    """Return a gateway's URL, or "" if it is not running. A wildcard address is replaced with the node's host."""
    scheme, _, address = gateway.url.rstrip("/").partition("://")
    if not address or not is_wildcard(address):
        return gateway.url
    host = "127.0.0.1" if is_local else services.cluster.membership.me.addresses[0].rpartition(":")[0]
    return f"{scheme}://{host}:{split_address(address)[1]}/"
