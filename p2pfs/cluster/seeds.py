"""Discovers members by contacting the seeds, and previously known addresses while no member is reachable.

While any member is dead, seeds at which no reachable member is known are retried. So after all addresses have changed,
configuring the new ones on a single node reunites the cluster.

A seed that was never met is retried in any case. New nodes that found each other while it was down would otherwise
remain a cluster of their own.
"""

import functools
import logging
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.verbs import MEMBERS, Table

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
        self, cluster: Cluster, seeds: tuple[str, ...], own_table: Callable[[], Table],
        receive_table: Callable[[Table, str], None],
    ) -> None:
        """`receive_table` merges the response to `own_table`, given the sender's ID."""
        self._cluster = cluster
        self._seeds: tuple[str, ...] = seeds
        self._own_table = own_table
        self._receive_table = receive_table
        self._backoff_s = RETRY_S
        self._group = green.Group("discovery")
        self._id_by_address: dict[str, str] = {}
        """Maps each address to the ID of the node last found there."""
        self._met = set[str]()
        """The addresses that have answered since the start, or at which a member was listed."""
        self._unmet_due = self._retry_at = 0.0
        self._has_new_seeds = False
        self.new_seeds = green.Signal()

    def set_seeds(self, seeds: tuple[str, ...]) -> None:
        """Replace the seeds. The next round resets the backoff, since one that is running would set it again."""
        self._seeds, self._has_new_seeds = seeds, True
        self.new_seeds.notify()

    def discover(self) -> green.Pause:
        """Contact the unmet seeds, or all if this node is alone or lacks a member."""
        if self._has_new_seeds:
            self._has_new_seeds, self._backoff_s = False, RETRY_S
            self._unmet_due = self._retry_at = 0.0
        dead, is_alone = self._cluster.dead_members(), not self._cluster.live_peers()
        if not is_alone and not self._cluster.missing_members() and self._cluster.size >= self._cluster.expected_size:
            self._backoff_s = RETRY_S
            self._retry_unmet()
            return green.Idle(RETRY_S) if self._met.issuperset(self._seeds) else RETRY_S
        if (left_s := self._retry_at - time.monotonic()) > 0:
            return green.Idle(max_s=left_s)
        known = [address for member in dead for address in member.addresses] if is_alone else []
        addresses = [it for it in dict.fromkeys([*self._seeds, *known]) if not self._is_known_at(it)]
        if self._contact(addresses, is_alone):
            self._backoff_s = RETRY_S
        elif addresses:
            self._backoff_s = min(2 * self._backoff_s, MAX_RETRY_S)
        if not addresses:
            return green.Idle(RETRY_S)
        self._retry_at = time.monotonic() + self._backoff_s
        return green.Idle(max_s=self._backoff_s)

    def _retry_unmet(self) -> None:
        """These have their own timer, so that a stale seed does not delay the search for a member that dies."""
        if self._met.issuperset(self._seeds) or time.monotonic() < self._unmet_due:
            return
        self._met.update(address for it in self._cluster.membership.snapshot() for address in it.addresses)
        unmet = [it for it in self._seeds if it not in self._met]
        if unmet and not self._contact(unmet, is_alone=False):
            self._unmet_due = time.monotonic() + MAX_RETRY_S

    def _contact(self, addresses: list[str], is_alone: bool) -> bool:
        """Exchange tables with the first of these that answers. Return whether one did."""
        attempts = (functools.partial(self._try_address, it, is_alone) for it in addresses)
        try:
            self._push_pull(green.race(self._group, "seeds", attempts, lambda: STAGGER_S, ROUND_TIMEOUT_S))
        except errors.P2pfsError as error:
            log.debug("no seed: %s", error)
            self._cluster.has_no_seed_answered = True
            return False
        return True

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
        connection, response = self._cluster.peers.dial(address)
        try:
            self._receive_table(connection.call(MEMBERS, self._own_table()), response.id)
            self._id_by_address[address] = response.id
            self._met.add(address)
        finally:
            connection.close()
