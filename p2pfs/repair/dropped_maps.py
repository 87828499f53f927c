"""Asks the members for the stripe maps that have lost their records, since no tombstone spreads those.

**Race.** A pin gets another map, or an object is deleted, and then D joins. Until their next walk, the others take the
old map for live, and move its blocks to D. D has never seen it, and would collect them while a leaf needs them.
"""

import heapq
import itertools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from operator import itemgetter

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import BULK_TIMEOUT_S, PeerClient
from p2pfs.formats.ipld.cid import CID
from p2pfs.net.handler_session import Session, handles
from p2pfs.repair.gc_roots import GcRoots
from p2pfs.repair.verbs import DROPPEDMAPS, After, Maps

PAGE = 1000


@dataclass
class DroppedMaps:
    """Both ends of DROPPEDMAPS."""

    cluster: Cluster
    gc_roots: GcRoots

    @handles(DROPPEDMAPS)
    def list_maps(self, session: Session, request: After) -> Maps:
        """Return the next page."""
        return Maps(self._own_page(request.after))

    def of_others(self, examined: Callable[[list[CID]], list[CID]]) -> Iterator[CID]:
        """Yield the maps that a live member has noted, each once. Raises P2pfsError.

        Those are left out that `examined` returns for a page of this node's own notes.
        """
        peers = self.cluster.live_peers()
        own = ((cid, True) for page in _pages(self._own_page) for cid in examined(page))
        theirs = (((cid, False) for page in _pages(partial(_page_of, it)) for cid in page) for it in peers)
        notes = heapq.merge(own, *theirs, key=lambda it: str(it[0]))  # among equal ones, the own note comes first
        for cid, same in itertools.groupby(notes, key=itemgetter(0)):
            if not next(same)[1]:
                yield cid

    def _own_page(self, after: str) -> list[CID]:
        return self.gc_roots.dropped_maps(after, PAGE)


def _page_of(peer: PeerClient, after: str) -> list[CID]:
    return peer.call("bulk", lambda it: it.call(DROPPEDMAPS, After(after), BULK_TIMEOUT_S)).maps


def _pages(read_page: Callable[[str], list[CID]]) -> Iterator[list[CID]]:
    after = ""
    while page := read_page(after):
        yield page
        after = str(page[-1])
