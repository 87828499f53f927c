"""Discovers members by contacting the seeds, and previously known addresses while no member is reachable.

While any member is dead, seeds at which no reachable member is known are retried. So after all addresses have changed,
configuring the new ones on a single node reunites the cluster.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.core.swim.member import Member
from p2pfs.node.members.cluster import Cluster

log = logging.getLogger(__name__)

RETRY_S = 1.0
RETRY_MAX_S = 30.0
NEXT_S = 0.5
"""Delay before the next address is tried in parallel, since a DNS lookup may hang or a machine may be off."""
SEEK_S = 60.0
"""Timeout of one round over all addresses."""


class SeedDiscovery:
    """Finds members that this node does not learn of through gossip."""

    def __init__(
        self, cluster: Cluster, seeds: tuple[str, ...], say: Callable[[], bytes], hear: Callable[[bytes, str], Member]
    ) -> None:
        """`say` builds a message with the full table. `hear` merges the response, given the sender's ID."""
        self._cluster = cluster
        self._seeds: tuple[str, ...] = seeds
        self._say = say
        self._hear = hear
        self._pause_s = RETRY_S
        self._group = green.Group("seeking")
        self._found: dict[str, str] = {}
        """Maps each address to the ID of the node last found there."""

    def renew(self, seeds: tuple[str, ...]) -> None:
        """Replace the seeds and reset the backoff."""
        self._seeds, self._pause_s = seeds, RETRY_S

    def seek(self) -> float:
        """Contact the seeds if this node is alone or a member is dead. Returns the seconds until the next try."""
        absent, is_alone = self._cluster.absent(), not self._cluster.live_peers()
        if not is_alone and not absent:
            self._pause_s = RETRY_S
            return RETRY_S
        known = [address for member in absent for address in member.addresses] if is_alone else []
        asked = [
            functools.partial(self._try, address, is_alone)
            for address in dict.fromkeys([*self._seeds, *known]) if not self._is_known_at(address)
        ]
        try:
            self._exchange(green.race(self._group, "seeds", iter(asked), lambda: NEXT_S, SEEK_S))
            self._pause_s = RETRY_S
            return RETRY_S
        except errors.P2pfsError as error:
            log.debug("no seed: %s", error)
        if asked:
            self._pause_s = min(2 * self._pause_s, RETRY_MAX_S)
        return self._pause_s

    def _is_known_at(self, address: str) -> bool:
        """Report whether this node or a reachable member is at the address, possibly under another name."""
        members = self._cluster.members()
        return any(
            it.is_reachable and (address in it.addresses or self._found.get(address) == it.id) for it in members
        )

    def _try(self, address: str, is_alone: bool) -> str:
        """Return the address if another member responds there; otherwise raise."""
        try:
            if self._cluster.peers.meet(address).id == self._cluster.id:
                raise errors.IdentityRefused(f"{address} is this node itself")
        except errors.P2pfsError as error:
            log.log(logging.WARNING if is_alone else logging.DEBUG, "seed %s: %s", address, error)
            raise
        return address

    def _exchange(self, address: str) -> None:
        body = self._say()
        connection, answer = self._cluster.peers.dial(address)
        try:
            self._hear(connection.request("MEMBERS", body=body), answer.id)
            self._found[address] = answer.id
        finally:
            connection.close()
