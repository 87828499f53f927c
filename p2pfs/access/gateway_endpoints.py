"""Says where and how clients reach this node's gateways, which is what a new credential comes with."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from p2pfs.access import auto_https
from p2pfs.access.node_identity import Identity
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.config.value_types import is_wildcard
from p2pfs.net.client_connection import split_address


class Gateway(Protocol):
    """A gateway process, as its supervisor knows it."""

    name: str
    url: str
    """Empty if it is not running."""
    closed_reason: str

    @property
    def has_auto_https(self) -> bool:
        """Whether it serves the node's own certificates."""

    @property
    def is_down(self) -> bool:
        """Whether it is configured, and would not serve a new client."""


@dataclass
class Provisioning:
    """The time in which `p2pfs-node s3` has yet to create its key and buckets. Health checks fail until it has."""

    is_key_replaced: Callable[[Config, str, str], bool] | None = None
    """Whether it is going to remove an access key with this name and secret. None once it is done."""

    @property
    def is_pending(self) -> bool:
        """Whether that time lasts."""
        return self.is_key_replaced is not None


@dataclass
class Gateways:
    """The node's gateways."""

    config: Callable[[], Config]
    identity: Identity
    cluster: Cluster
    http: Gateway
    s3: Gateway
    share: Gateway
    website: Gateway

    def url_of(self, gateway: Gateway, is_local: bool = False) -> str:
        """Return a gateway's URL, or "" if it is not running. A wildcard address is replaced with the node's host."""
        scheme, _, address = gateway.url.rstrip("/").partition("://")
        if not address or not is_wildcard(address):
            return gateway.url
        if is_local and gateway.has_auto_https:
            scheme = "http"  # so that a browser on this machine needs no authority
        host = "127.0.0.1" if is_local else self.cluster.membership.me.addresses[0].rpartition(":")[0]
        return f"{scheme}://{host}:{split_address(address)[1]}/"

    def authorities_for(self, gateway: Gateway) -> str:
        """Return the certificates that a gateway's clients must trust, or "" if they are not the node's own."""
        return auto_https.authorities(self.config(), self.identity.https_roots) if gateway.has_auto_https else ""

    def unserved(self) -> list[str]:
        """Return the names of the gateways that are configured, and would not serve a new client."""
        return [it.name for it in (self.website, self.share, self.s3, self.http) if it.is_down]
