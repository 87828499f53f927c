"""Finds removed content that has to outlast `gc_grace`, because a live leaf still owes its safety to its stripes.

Content with parity may have a leaf outside its own stripes, such as a small object in a snapshot. That leaf has no
replicas while a stripe of other content contains it, and gets them only after a walk has seen that content removed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.meta.pins import Pin
from p2pfs.core.placement import copies_on_member
from p2pfs.core.repair.block_decisions import LiveBlock
from p2pfs.core.stripes import stripe_map
from p2pfs.core.stripes.placement import Topology
from p2pfs.node.stripes.components import StripeStore

log = logging.getLogger(__name__)

PAGE = 250

Removed = Callable[[int, int], Iterable[list[Pin]]]
LookUp = Callable[[Iterable[Multihash]], Mapping[Multihash, LiveBlock]]


class ExpiredMaps:
    """Reads the stripe maps that are about to be collected."""

    def __init__(self, stripes: StripeStore, removed: Removed, look_up: LookUp) -> None:
        """The functions are `GcRoots.removed` and `LiveSet.look_up`."""
        self._stripes, self._local = stripes, stripes.here.local
        self._removed = removed
        self._look_up = look_up

    def still_needed(self) -> list[Pin]:
        """Return tombstones for the maps that have to stay. Raises P2pfsError, OSError."""
        needed: list[Pin] = []
        for page in self._removed(0, PAGE) if self._stripes.here.has_parity else ():
            pins = {pin.coding.map: pin._replace(cid=pin.coding.map) for pin in page if pin.coding and pin.coding.map}
            needed += (pins[it] for it in self._local.run(self._garbage_among, list(pins)) if self._is_needed(it))
        return needed

    def _garbage_among(self, maps: list[CID]) -> list[CID]:
        marked = self._look_up(it.multihash for it in maps)
        return [it for it in maps if it.multihash not in marked and self._stripes.here.is_indexed(it.multihash)]

    def _is_needed(self, root: CID) -> bool:
        for _, content in stripe_map.walk(self._stripes.fetcher.branch, [root], self._skip_if_gone):
            live = self._local.run(self._look_up, [leaf for it in content.stripes for leaf in it.leaves])
            leaves = [it for it in live.values() if it.fallback and it.replicas]
            if leaves and self._lack_copies(leaves):
                return True
        return False

    def _skip_if_gone(self, cid: CID, error: errors.P2pfsError) -> None:
        """Raise the error if the block may still be read later. A silent member also causes NotFound."""
        if not isinstance(error, errors.Malformed):
            exchange = self._stripes.exchange
            located = exchange.ask([(id, cid.multihash) for id in exchange.topology().hosts], "check")
            if located.unresponsive or located.copies[cid.multihash]:
                raise error
        log.info("the block %s of a removed stripe map is skipped: %s", cid, error)

    def _lack_copies(self, leaves: list[LiveBlock]) -> bool:
        topology = self._stripes.exchange.topology()
        copies = self._stripes.exchange.ask([(id, it.block) for it in leaves for id in topology.hosts], "check").copies
        return any(len(copies[it.block]) < _possible_copies(topology, it) for it in leaves)


def _possible_copies(topology: Topology, leaf: LiveBlock) -> int:
    """Leave out full disks: they may get space only by this collection."""
    owners = topology.owners(shard_of(leaf.block))
    return sum(
        min(it.free_disks, copies_on_member(leaf.fallback, len(owners), rank))
        for rank, it in enumerate(owners[: leaf.fallback])
    )
