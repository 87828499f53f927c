"""Finds removed content that has to outlast `gc_grace`, because a live leaf still owes its safety to its stripes.

Content with parity may have a leaf outside its own stripes, such as a small object in a snapshot. That leaf has no
replicas while a stripe of other content contains it, and gets them only after a walk has seen that content removed.

After a loss of metadata, a record from before a conversion can come back. Its leaves then exist only as pieces, and no
record or tombstone names their map.
"""

import contextlib
import itertools
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from functools import partial

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.content.stripes.block_exchange import Located
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rules.placement import Topology
from p2pfs.content.stripes.rules.survival import Location
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.formats.ipld.cid import CID, DAG_JSON
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import copies_on_member
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.formats.stripes.stripe_map import cuts_in
from p2pfs.protocol.wire import MAX_SMALL

log = logging.getLogger(__name__)

PAGE = 250

Removed = Callable[[int, int], Iterable[list[Pin]]]
OfOthers = Callable[[Callable[[list[CID]], list[CID]]], Iterable[CID]]
LookUp = Callable[[Iterable[Multihash]], Mapping[Multihash, LiveBlock]]
JOB_BLOCKS = 256


class ExpiredMaps:
    """Reads the stripe maps that are about to be collected."""

    def __init__(
        self, stripes: StripeStore, removed: Removed, of_others: OfOthers, look_up: LookUp, orphans: OrphanedMaps
    ) -> None:
        """The functions are `GcRoots.removed`, `DroppedMaps.of_others` and `LiveSet.look_up`."""
        self._stripes, self._local = stripes, stripes.here.local
        self._removed, self._of_others = removed, of_others
        self._look_up = look_up
        self._orphans = orphans

    def still_needed(self, is_leaving: bool = False) -> list[Pin]:
        """Return tombstones for the maps that have to stay. Raises P2pfsError, OSError.

        A node that `is_leaving` takes the stripes of all removed maps with it, also those within `gc_grace`.
        """
        needed: list[Pin] = []
        for pins in self._removed_maps():
            needed += (pins[it] for it in self._local.run(self._going, list(pins), is_leaving) if self._is_needed(it))
        return needed

    def needed_orphans(self) -> list[CID]:
        """Like `still_needed`, for the maps that have no tombstone."""
        return [it for it in self._orphans.find() if self._is_needed(it)]

    def needed_elsewhere(self) -> list[CID]:
        """Like `still_needed`, for the maps that only other members have, or have seen go."""
        if not self._stripes.here.has_parity:
            return []
        pages = ({*pins}.difference(self._local.run(self._held, pins)) for pins in self._removed_maps())
        of_others = self._of_others(lambda page: self._local.run(self._held, page))
        needed: list[CID] = []
        for maps in itertools.batched(itertools.chain(itertools.chain.from_iterable(pages), of_others), PAGE):
            marked = self._local.run(self._look_up, [it.multihash for it in maps])
            needed += filter(self._is_needed, self._within_reach([it for it in maps if it.multihash not in marked]))
        return needed

    def _removed_maps(self) -> Iterator[dict[CID, Pin]]:
        for page in self._removed(0, PAGE) if self._stripes.here.has_parity else ():
            yield {pin.coding.map: pin._replace(cid=pin.coding.map) for pin in page if pin.coding and pin.coding.map}

    def _going(self, maps: list[CID], is_leaving: bool) -> list[CID]:
        marked = self._look_up(it.multihash for it in maps)
        staying = {block for block, it in marked.items() if it.is_live or not is_leaving}
        return self._held(it for it in maps if it.multihash not in staying)

    def _held(self, maps: Iterable[CID]) -> list[CID]:
        return [it for it in maps if self._stripes.here.is_indexed(it.multihash)]

    def _within_reach(self, maps: list[CID]) -> list[CID]:
        """Leave out the maps that all reachable members have collected. An absent one must not hold up the sweep."""
        exchange = self._stripes.exchange
        hosts = [id for id, it in exchange.topology().hosts.items() if it.is_reachable]
        located = exchange.ask(itertools.product(hosts, [it.multihash for it in maps]), "index")
        if located.unresponsive:
            raise errors.Unavailable(f"no answer from {exchange.cluster.name_of(min(located.unresponsive))}")
        return [it for it in maps if located.copies[it.multihash]]

    def _is_needed(self, root: CID) -> bool:
        load = partial(self._stripes.fetcher.branch, keep=False)  # or the members would give each other garbage back
        for _, content in stripe_map.walk(load, [root], self._skip_if_gone):
            live = self._local.run(self._look_up, [leaf for it in content.stripes for leaf in it.leaves])
            cut = {it.cut for it in content.stripes}
            leaves = {block: it for block, it in live.items() if it.replicas and (it.fallback or block in cut)}
            leaves |= self._in_lost_stripes([it for it in live.values() if it.block in cut and it.parity])
            stripes = [it for it in content.stripes if not leaves.keys().isdisjoint(it.leaves)]
            if stripes and self._protect_any(stripes, leaves):
                return True
        return False

    def _in_lost_stripes(self, leaves: list[LiveBlock]) -> dict[Multihash, LiveBlock]:
        """Return the leaves that no live stripe can rebuild, as when a record from before their cut has come back."""
        if not leaves:
            return {}
        index, exchange = self._stripes.here.index, self._stripes.exchange
        indexed = self._local.run(lambda: [it for leaf in leaves for it in index.containing(leaf.block)])
        live = {it.stripe for it in indexed if it.is_live}
        located = exchange.locate(exchange.topology(), live)
        safe = {leaf for it in live if sum(map(bool, located.of(it))) >= it.needed for leaf in it.leaves}
        return {it.block: it for it in leaves if it.block not in safe}

    def _skip_if_gone(self, cid: CID, error: errors.P2pfsError) -> None:
        """Raise the error if the block may still be read later. A silent member also causes NotFound."""
        if not isinstance(error, errors.Malformed):
            located = self._ask_all([cid.multihash])
            if located.unresponsive or located.copies[cid.multihash]:
                raise error
        log.info("the block %s of a removed stripe map is skipped: %s", cid, error)

    def _protect_any(self, stripes: list[Stripe], leaves: Mapping[Multihash, LiveBlock]) -> bool:
        """Return whether one of the stripes has a leaf that lacks replicas, and is not beyond repair itself."""
        topology = self._stripes.exchange.topology()
        located = self._ask_all({block for it in stripes for block in it.contents})
        short = {block for block, it in leaves.items() if _lacks_copies(topology, it, located.copies[block])}
        is_certain = not located.unresponsive and not topology.lacks_disk
        return any(
            not is_certain or sum(map(bool, located.of(it))) >= it.needed
            for it in stripes if not short.isdisjoint(it.leaves)
        )

    def _ask_all(self, blocks: Iterable[Multihash]) -> Located:
        hosts = self._stripes.exchange.topology().hosts
        away = {id for id, it in hosts.items() if not it.is_reachable}
        located = self._stripes.exchange.ask(itertools.product(hosts.keys() - away, blocks), "check")
        return located._replace(unresponsive=located.unresponsive | away)


def _lacks_copies(topology: Topology, leaf: LiveBlock, copies: Set[Location]) -> bool:
    """Expect no new copy on a full disk: it may get space only by this collection."""
    owners, possible = topology.owners(shard_of(leaf.block)), 0
    for rank, host in enumerate(owners[: leaf.replicas]):
        on_full = sum(it.member == host.id and (host.is_full or it.disk in host.full_disks) for it in copies)
        wanted = copies_on_member(leaf.replicas, [it.all_disks for it in owners], rank)
        possible += min(host.free_disks + on_full, wanted)
    return len(copies) < max(1, possible)


# --- orphaned maps -------------------------------------------------------------------------------------
# Finds the maps of cut leaves among the blocks that nothing refers to.

class OrphanedMaps:
    """A search reads every small block of this node that is not in the live set."""

    def __init__(self, stripes: StripeStore, live_in: Callable[[int], Mapping[Multihash, object]]) -> None:
        """`live_in` is `LiveSet.shard`."""
        self._stripes, self._here = stripes, stripes.here
        self._live_in = live_in
        self._preloaded: object = None

    def find(self) -> Iterator[CID]:
        """Yield the blocks of those maps. Raises P2pfsError, OSError."""
        for maps in self._here.local.steps(self._search()) if self._here.has_cuts else ():
            yield from maps

    def preload(self, version: object) -> bool:
        """Make their leaves readable, once for each version of the live set. Returns whether there were any."""
        count = 0
        if version != self._preloaded:
            for cid in self.find():
                self._stripes.preload(cid)
                count += 1
            self._preloaded = version
        return count > 0

    def _search(self) -> Iterator[list[CID]]:
        store = self._here.local.store
        for shard in sorted(store.occupied_shards()):
            blocks = sorted(store.indexed(shard))
            with contextlib.suppress(LiveIndexLost):  # before the first walk, any block may be one
                blocks = sorted(blocks - self._live_in(shard).keys())
            for first in range(0, len(blocks) + 1, JOB_BLOCKS):
                yield [CID(DAG_JSON, it) for it in blocks[first : first + JOB_BLOCKS] if self._has_cuts(it)]

    def _has_cuts(self, block: Multihash) -> bool:
        store = self._here.local.store
        if (info := store.stat_block(block)) and info.size <= MAX_SMALL:
            with contextlib.suppress(errors.NotFound, errors.Corrupt), self._here.buffers.borrowed() as buffer:
                return bool(cuts_in(CID(DAG_JSON, block), buffer[: store.read(block, buffer)]))
        return False
