"""Has small blocks fetched in the order of another member's packs (docs/internals/PACKS.md).

The audit finds them by shard, and in that order each costs the member's hard disk a seek. This only saves time.
"""

import time
from collections.abc import Callable, Sequence

from p2pfs import errors, green
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.buffers import SMALL
from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_index import LiveIndexLost
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import IDENTITY, Multihash, shard_of
from p2pfs.repair.resync_queue import ResyncQueue

MIN_MISSING = 256
BLOCKS_PER_SEEK = 30
"""If fewer than one in so many are missing, looking them up takes longer than seeking."""
PAUSE_BATCHES = 64
"""So many are then fetched by shard, which keeps the cost of a repair in step with what is missing."""
RETRY_S = 600.0
"""All workers wait for an answer, so a member that gave none is left alone for this long."""


class ResyncOrder:
    """Moves to the front of the queue what lies behind its first block in a pack."""

    def __init__(self, cluster: Cluster, missing_among: Callable[[Sequence[Multihash]], list[LiveBlock]]) -> None:
        """`missing_among` returns those blocks that this node should fetch, in order. It may raise LiveIndexLost."""
        self._cluster, self._missing_among = cluster, missing_among
        self._asking = green.Semaphore()
        self._cursor: tuple[PeerClient, CID] | None = None
        """The last block that a member has listed, while its pack is worth following."""
        self._last_promoted: Multihash = b""
        self._to_skip = 0
        self._retry_at: dict[str, float] = {}

    def arrange(self, queue: ResyncQueue) -> None:
        """Call this before each batch is taken."""
        with self._asking:
            if queue.missing.blocks < MIN_MISSING or queue.is_waiting(self._last_promoted):
                return
            if self._to_skip:
                self._to_skip -= 1
                return
            cursor, self._cursor = self._cursor, None
            is_dense = (cursor is not None and self._promote(queue, *cursor)) or self._begin(queue)
            self._to_skip = 0 if is_dense else PAUSE_BATCHES

    def _begin(self, queue: ResyncQueue) -> bool:
        if (first := queue.first) is None or first.size > SMALL:
            return first is None
        owners = self._cluster.owner_peers(shard_of(first.block), max(2, first.replicas))
        peer = next(filter(self._may_ask, owners), None)
        return peer is not None and self._promote(queue, peer, CID(RAW, first.block))

    def _may_ask(self, peer: PeerClient) -> bool:
        member = peer.member
        is_well = not peer.is_avoided and time.monotonic() >= self._retry_at.get(member.id, 0.0)
        return is_well and bool(member.disks)

    def _promote(self, queue: ResyncQueue, peer: PeerClient, cid: CID) -> bool:
        try:
            listed = peer.blocks_behind(cid)
        except errors.P2pfsError:
            self._retry_at[peer.member.id] = time.monotonic() + RETRY_S
            return False
        try:
            blocks = [it.multihash for it in listed if it.multihash[0] != IDENTITY]
            promoted = queue.promote(self._missing_among(blocks))
        except errors.P2pfsError, LiveIndexLost, OSError:
            return False
        if not promoted or len(promoted) * BLOCKS_PER_SEEK < len(listed):
            return False
        self._cursor, self._last_promoted = (peer, listed[-1]), promoted[-1]
        return True
