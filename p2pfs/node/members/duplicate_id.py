"""Detects a second node with this node's identity, as after copying a data directory. The later one gives way."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from p2pfs import errors, green
from p2pfs.core.swim.member import Member
from p2pfs.node.members.cluster_view import Cluster

log = logging.getLogger(__name__)

CONCURRENT_CHECKS = 4
"""Maximum number of concurrent checks."""


class DuplicateIdCheck:
    """Probes the foreign addresses at which other members list this node's ID."""

    def __init__(
        self, cluster: Cluster, group: green.Group, on_duplicate: Callable[[errors.IdentityRefused], None]
    ) -> None:
        """`on_duplicate` is called if a duplicate is found that started before this node."""
        self._cluster = cluster
        self._group = group
        self._on_duplicate = on_duplicate
        self._checking: set[tuple[str, ...]] = set()

    def check_rows(self, rows: Iterable[Member]) -> None:
        """Check rows that list our ID at another address: each is either stale or a second node with our key."""
        me = self._cluster.membership.me
        for row in rows:
            is_new = row.id == me.id and row.addresses != me.addresses and row.addresses not in self._checking
            if is_new and len(self._checking) < CONCURRENT_CHECKS:
                self._checking.add(row.addresses)
                self._group.spawn("identity", self._check_all, row.addresses)

    def _check_all(self, addresses: tuple[str, ...]) -> None:
        try:
            for address in addresses:
                self._check_address(address)
        finally:
            self._checking.discard(addresses)

    def _check_address(self, address: str) -> None:
        try:
            response = self._cluster.peers.identify(address)
        except errors.P2pfsError as error:
            log.info("no second node with our identity at %s: %s", address, error)
            return
        # The instance ID begins with the start time, so the later node gives way, whichever one notices.
        if response.id == self._cluster.id and response.instance < self._cluster.peers.caller.instance:
            self._on_duplicate(errors.IdentityRefused(
                f"{address} has this node's identity (id {self._cluster.id}) and was there first; "
                "was the data directory copied? Run only the copy with the newer data, or move identity.pem out of the "
                "other one to make it a new node, which needs disks of its own if it has [storage] disks"
            ))
