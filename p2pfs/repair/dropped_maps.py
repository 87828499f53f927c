"""Asks the members for the stripe maps that have lost their records, since no tombstone spreads those.

**Race.** A pin gets another map, or an object is deleted, and then D joins. Until their next walk, the others take the
old map for live, and move its blocks to D. D has never seen it, and would collect them while a leaf needs them.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.features import Feature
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

    def of_others(self) -> Iterator[CID]:
        """Yield the maps that a live member has noted and this node has not, each once. Raises P2pfsError."""
        seen = set[CID]()
        for peer in self.cluster.live_peers():
            if not Feature.DROPPED_MAPS.is_in(peer.member.version):
                continue
            own = map(str, _all(self._own_page))
            next_own: str | None = ""
            for cid in _all(partial(_page_of, peer)):  # both are sorted
                while next_own is not None and next_own < str(cid):
                    next_own = next(own, None)
                if next_own != str(cid) and cid not in seen:
                    seen.add(cid)
                    yield cid

    def _own_page(self, after: str) -> list[CID]:
        return self.gc_roots.dropped_maps(after, PAGE)


def _page_of(peer: PeerClient, after: str) -> list[CID]:
    return peer.call("bulk", lambda it: it.call(DROPPEDMAPS, After(after), BULK_TIMEOUT_S)).maps


def _all(read_page: Callable[[str], list[CID]]) -> Iterator[CID]:
    after = ""
    while page := read_page(after):
        yield from page
        after = str(page[-1])
