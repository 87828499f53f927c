"""Follows the address of a machine that gets a new one now and then, as a laptop does."""

import contextlib
import logging
from collections.abc import Callable, Iterable

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config, split_address, value_types
from p2pfs.net.listen import host_towards
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

INTERVAL_S = 2.0


def follows_address(config: Config) -> bool:
    """Return whether the node listens on every interface, and has to find out itself what to advertise."""
    return value_types.is_wildcard(config.node.listen) and not config.node.advertise


def address_towards(peers: Iterable[str], own: str) -> str:
    """Return the address at which the first of the peers with a route reaches this node, or else `own`."""
    for peer in peers:
        with contextlib.suppress(OSError, UnicodeError):
            return f"{host_towards(peer)}:{split_address(own)[1]}"
    return own


class AddressFollower(Worker):
    """Tells the members when this node's address has changed."""

    def __init__(self, cluster: Cluster, config: Callable[[], Config]) -> None:
        super().__init__("address")
        self._cluster, self._config = cluster, config
        self._add_loop("follow", self._follow)

    def _follow(self) -> float:
        cluster, (old,) = self._cluster, self._cluster.membership.me.addresses
        peers = [address for it in cluster.essential_members() if it.id != cluster.id for address in it.addresses]
        if (new := address_towards([*peers, *self._config().cluster.seeds], old)) != old:
            log.info("the address of this node is now %s", new)
            cluster.membership.update_self(addresses=(new,))
        return INTERVAL_S
