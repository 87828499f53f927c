"""Lets one member decide the conditional writes of a name (docs/internals/CATALOG.md#conditional-writes).

**Invariant.** Of two conditional writes with the same base that reach the same decider, it accepts one. It checks and
merges in one step and holds no lock for a writer, so a writer that freezes holds nobody up.

**Race.** A and B cannot reach the same members, so each asks another decider. Both writes succeed. Neither replaces the
other, and their bases show the fork.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field

import xxhash

from p2pfs import errors
from p2pfs.base.name_locks import NameLocks
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.history import NO_VERSION
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import PUSH_S, ReplicatedCatalog
from p2pfs.catalog.verbs import DECIDE, Decision, Proposal
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.features import Feature
from p2pfs.net.client_connection import Connection
from p2pfs.net.handler_session import Session, handles

log = logging.getLogger(__name__)


def changed_meanwhile(name: str, base: int | None) -> errors.Changed:
    """Return the error for a write whose condition does not hold."""
    if base == NO_VERSION:
        return errors.Changed(f"{name[:200]!r} already exists, so nothing was stored")
    return errors.Changed(f"{name[:200]!r} is not at the version that this write was made for, so nothing was stored")


@dataclass
class Decider:
    """Asks the decider of a name, and is that of others."""

    cluster: Cluster
    catalog: ReplicatedCatalog
    freshness: Freshness
    _locks: NameLocks = field(default_factory=NameLocks)

    def propose(self, record: Pin, base: int) -> None:
        """Have the record merged at its name's decider. Raises Changed unless the newest version there is at `base`."""
        self.catalog.on_publish([record])
        asked: set[str] = set()
        may_be_accepted = False
        for id in self._deciders(record.name):
            try:
                rivals = self._ask(id, Proposal(record, base), asked.add).rivals
            except errors.P2pfsError as error:
                if id == self.cluster.id:
                    raise
                log.warning("%s did not decide a conditional write: %s", self.cluster.name_of(id), error)
                may_be_accepted |= id in asked and error.is_fatal
                continue
            self.catalog.merge(rivals)
            if rivals and may_be_accepted:  # the caller's next try could then store the same thing twice
                raise errors.DeadlinePassed(
                    f"a member failed while it decided on this version of {record.name[:200]!r}, which may or may not "
                    "be stored; check that first"
                )
            if rivals:
                raise changed_meanwhile(record.name, base)
            return

    def _deciders(self, name: str) -> list[str]:
        """Return the reachable members in an order on which all nodes agree. Those that are always on come first."""
        cluster, reachable = self.cluster, self.cluster.reachable_ids()
        ranked = sorted(
            (cluster.is_optional(member), xxhash.xxh3_64_intdigest(f"{member.id} {name}".encode()), member.id)
            for member in cluster.members() if member.id in reachable and Feature.HISTORY.is_in(member.version)
        )
        return [*(id for *_, id in ranked), cluster.id]

    def _ask(self, id: str, proposal: Proposal, on_connected: Callable[[str], None]) -> Decision:
        def ask(connection: Connection) -> Decision:
            on_connected(id)
            return connection.call(DECIDE, proposal)

        return self._decide(proposal) if id == self.cluster.id else self.cluster.peer(id).call("catalog", ask, PUSH_S)

    @handles(DECIDE)
    def _decide_for_member(self, session: Session, proposal: Proposal) -> Decision:
        return self._decide(proposal)

    def _decide(self, proposal: Proposal) -> Decision:
        record, catalog = proposal.record, self.catalog
        self.freshness.catch_up()  # another member has decided while this one was away
        with self._locks.hold([record.name]):
            if rivals := catalog.run(self._rivals, proposal):
                return Decision(rivals)
            catalog.merge([record])
        if catalog.run(catalog.catalog.record, record.key) is None:
            raise errors.Refused("this node's catalog is full, or the clock of the writer's node is a day ahead")
        return Decision([])

    def _rivals(self, proposal: Proposal) -> list[Pin]:
        """A base that this node lacks is no conflict: its push is still on the way."""
        (record, base), catalog = proposal, self.catalog.catalog
        if record.serial and record.position != base and catalog.record(record.key) is not None:
            return []  # an earlier decider has accepted it
        newest = catalog.find_name(record.name)
        rivals = [newest] if newest is not None and newest.position > base else []
        removed_base = None if base == NO_VERSION else catalog.at_position(record.name, base, is_removed=True)
        if removed_base is not None:
            rivals.append(removed_base)
        return rivals
