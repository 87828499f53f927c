"""Detects a second node with this node's identity, as after copying a data directory. The later one gives way."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from p2pfs import errors, green
from p2pfs.core.swim.member import Member
from p2pfs.node.members.cluster import Cluster

log = logging.getLogger(__name__)

CONCURRENT_CHECKS = 4
"""Maximum number of concurrent checks."""


class DuplicateIdCheck:
    """Probes the foreign addresses at which other members list this node's ID."""

    def __init__(
        self, cluster: Cluster, group: green.Group, on_clash: Callable[[errors.IdentityRefused], None]
    ) -> None:
        """`on_clash` is called if a duplicate is found that started before this node."""
        self._cluster = cluster
        self._group = group
        self._on_clash = on_clash
        self._looking: set[tuple[str, ...]] = set()

    def watch(self, rows: Iterable[Member]) -> None:
        """Check rows that list our ID at another address: each is either stale or a second node with our key."""
        me = self._cluster.membership.me
        for row in rows:
            is_news = row.id == me.id and row.addresses != me.addresses and row.addresses not in self._looking
            if is_news and len(self._looking) < CONCURRENT_CHECKS:
                self._looking.add(row.addresses)
                self._group.spawn("identity", self._look, row.addresses)

    def _look(self, addresses: tuple[str, ...]) -> None:
        try:
            for address in addresses:
                self._meet(address)
        finally:
            self._looking.discard(addresses)

    def _meet(self, address: str) -> None:
        try:
            answer = self._cluster.peers.meet(address)
        except errors.P2pfsError as error:
            log.info("no second node with our identity at %s: %s", address, error)
            return
        # The instance ID begins with the start time, so the later node gives way, whichever one notices.
        if answer.id == self._cluster.id and answer.instance < self._cluster.peers.caller.instance:
            self._on_clash(errors.IdentityRefused(
                f"{address} has this node's identity (id {self._cluster.id}) and was there first; "
                "was the data directory copied? Remove identity.pem from one of the copies"
            ))
