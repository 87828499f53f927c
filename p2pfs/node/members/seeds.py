"""Discovers members by contacting the seeds, and previously known addresses while no member is reachable.

While any member is dead, seeds at which no reachable member is known are retried. So after all addresses have changed,
configuring the new ones on a single node reunites the cluster.

A seed that was never met is retried in any case. New nodes that found each other while it was down would otherwise
remain a cluster of their own.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.core.swim.member import Member
from p2pfs.node.members.cluster_view import Cluster

log = logging.getLogger(__name__)

RETRY_S = 1.0
MAX_RETRY_S = 30.0
STAGGER_S = 0.5
"""Delay before the next address is tried in parallel, since a DNS lookup may hang or a machine may be off."""
ROUND_TIMEOUT_S = 60.0
"""Timeout of one round over all addresses."""


class SeedDiscovery:
    """Finds members that this node does not learn of through gossip."""

    def __init__(
        self, cluster: Cluster, seeds: tuple[str, ...], encode_table: Callable[[], bytes],
        receive_table: Callable[[bytes, str], Member]
    ) -> None:
        """`encode_table` builds a message with the full table. `receive_table` merges the response, given the sender's
        ID.
        """
        self._cluster = cluster
        self._seeds: tuple[str, ...] = seeds
        self._encode_table = encode_table
        self._receive_table = receive_table
        self._backoff_s = RETRY_S
        self._group = green.Group("discovery")
        self._id_by_address: dict[str, str] = {}
        """Maps each address to the ID of the node last found there."""
        self._met = set[str]()
        """The addresses that have answered since the start, or at which a member was listed."""

    def set_seeds(self, seeds: tuple[str, ...]) -> None:
        """Replace the seeds and reset the backoff."""
        self._seeds, self._backoff_s = seeds, RETRY_S

    def unmet_seeds(self) -> list[str]:
        """Return the seeds at which no member has been found, not even one that is dead or has left."""
        if not self._met.issuperset(self._seeds):
            self._met.update(address for it in self._cluster.membership.snapshot() for address in it.addresses)
        return [it for it in self._seeds if it not in self._met]

    def discover(self) -> float:
        """Contact the unmet seeds, or all if this node is alone or lacks a member. Returns the seconds to wait."""
        dead, is_alone = self._cluster.dead_members(), not self._cluster.live_peers()
        is_complete = not is_alone and not dead and self._cluster.size >= self._cluster.expected_size
        unmet = self.unmet_seeds()
        if is_complete and not unmet:
            self._backoff_s = RETRY_S
            return RETRY_S
        known = [address for member in dead for address in member.addresses] if is_alone else []
        attempts = [
            functools.partial(self._try_address, address, is_alone)
            for address in dict.fromkeys(unmet if is_complete else [*self._seeds, *known])
            if not self._is_known_at(address)
        ]
        try:
            self._push_pull(green.race(self._group, "seeds", iter(attempts), lambda: STAGGER_S, ROUND_TIMEOUT_S))
            self._backoff_s = RETRY_S
            return RETRY_S
        except errors.P2pfsError as error:
            log.debug("no seed: %s", error)
            self._cluster.has_no_seed_answered = True
        if attempts:
            self._backoff_s = min(2 * self._backoff_s, MAX_RETRY_S)
        return self._backoff_s

    def _is_known_at(self, address: str) -> bool:
        """Report whether this node or a reachable member is at the address, possibly under another name."""
        members = self._cluster.members()
        return any(
            it.is_reachable and (address in it.addresses or self._id_by_address.get(address) == it.id) for it in members
        )

    def _try_address(self, address: str, is_alone: bool) -> str:
        """Return the address if another member responds there; otherwise raise."""
        try:
            if self._cluster.peers.identify(address).id == self._cluster.id:
                self._met.add(address)
                raise errors.IdentityRefused(f"{address} is this node itself")
        except errors.P2pfsError as error:
            log.log(logging.WARNING if is_alone else logging.DEBUG, "seed %s: %s", address, error)
            raise
        return address

    def _push_pull(self, address: str) -> None:
        body = self._encode_table()
        connection, response = self._cluster.peers.dial(address)
        try:
            self._receive_table(connection.request("MEMBERS", body=body), response.id)
            self._id_by_address[address] = response.id
            self._met.add(address)
        finally:
            connection.close()
