"""Reads small files in batches: one local disk job, one request per owner, and hedged reads for the rest.

There is deliberately no verb for a whole directory: its reader would have to spool the data between small files.
"""

from __future__ import annotations

import collections
import logging
import time
from collections.abc import Callable, Iterable

from p2pfs import errors, green, metrics
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import digest_of, matches
from p2pfs.core.protocol import block_batch, wire
from p2pfs.node.members.cluster import Cluster
from p2pfs.node.members.peer import Peer
from p2pfs.node.transfer.buffers import BufferPool
from p2pfs.node.transfer.fetch import Fetcher
from p2pfs.node.transfer.local_store import LocalStore

log = logging.getLogger(__name__)

LATE_S = 1.5
"""Timeout for a batch request to an owner. After it, each block is fetched by a hedged read."""
READ_TIMEOUT_S = 10.0
"""Blocks not found within this time are omitted, because the client is waiting. It then reads them individually."""
CONCURRENT_READS = 8
"""Concurrent hedged reads for one request."""
FEW = 32
"""Up to this many blocks, as few owners as possible are asked, to save messages. Larger batches are spread."""

Found = dict[CID, bytes]


class SmallReader:
    """Reads files that consist of one small leaf."""

    def __init__(
        self, local: LocalStore, cluster: Cluster, fetcher: Fetcher, buffers: BufferPool, copies: Callable[[], int]
    ) -> None:
        self._local = local
        self._cluster = cluster
        self._fetcher = fetcher
        self._buffers = buffers
        self._copies = copies
        self._group = green.Group("small")

    def read(self, cids: list[CID], scratch: memoryview, is_patient: bool = True) -> list[tuple[CID, bytes]]:
        """Return the verified content of up to `block_batch.MAX_BLOCKS_PER_BATCH` files, in order. `scratch` is a read
        buffer.

        Omits files that are not small leaves, no longer fit in the message, or take too long to find. Unless
        `is_patient`, it also omits those that the first owner asked does not have. Raises NotFound, Corrupt,
        DeadlinePassed.
        """
        wanted = [cid for cid in dict.fromkeys(cids) if cid.codec == RAW]
        found: Found = {cid: digest_of(cid.multihash) for cid in wanted if cid.is_identity}
        missing = self._read_here([cid for cid in wanted if not cid.is_identity], found, scratch)
        self._ask_owners(missing, found)
        if is_patient:
            self._hedged_read([cid for cid in missing if cid not in found], found)
        return _fitting((cid, found[cid]) for cid in wanted if cid in found)

    def _read_here(self, cids: list[CID], found: Found, scratch: memoryview) -> list[CID]:
        """Read local blocks into `found`, and return the CIDs that must be fetched from peers."""
        missing: list[CID] = []
        for cid, outcome in zip(cids, self._local.read_small([cid.multihash for cid in cids], scratch), strict=True):
            if isinstance(outcome, bytes):
                found[cid] = outcome
            elif not isinstance(outcome, errors.TooBig):
                missing.append(cid)
        return missing

    # --- owners --------------------------------------------------------------------------------------

    def _ask_owners(self, cids: list[CID], found: Found) -> None:
        questions: dict[Peer, list[CID]] = collections.defaultdict(list)

        def cost(peer: Peer) -> tuple[bool, float]:
            asked = len(questions[peer])
            return len(cids) <= FEW and not asked, peer.cost * (1 + asked)

        for cid in cids:
            owners = self._cluster.owner_peers(cid.shard, self._copies())
            if willing := [peer for peer in owners if not peer.is_avoided]:
                questions[min(willing, key=cost)].append(cid)
        green.wait([
            self._group.spawn(f"gets-{peer.member.name}", self._ask, peer, asked, found)
            for peer, asked in questions.items() if asked
        ])

    def _ask(self, peer: Peer, cids: list[CID], found: Found) -> None:
        try:
            with green.deadline(LATE_S, f"small blocks of {peer.member.name}"):
                blocks = peer.get_blocks(cids)
        except errors.DeadlinePassed:
            peer.avoid(f"did not send small blocks in time ({LATE_S} s)")
            return
        except errors.P2pfsError as error:
            log.info("no small blocks from %s: %s", peer.member.name, error)
            return
        is_little = sum(map(len, blocks.values())) <= wire.MAX_SMALL  # hashing this is faster than starting a job
        right = _verified(cids, blocks) if is_little else self._local.run(_verified, cids, blocks)
        if len(right) < len(blocks):
            metrics.BLOCKS_CORRUPT.inc()
            peer.accuse("sent wrong bytes for a small block, or blocks that were not requested")
        found.update(right)

    # --- hedged reads --------------------------------------------------------------------------------

    def _hedged_read(self, cids: list[CID], found: Found) -> None:
        failures: list[errors.P2pfsError] = []

        def hunt(cid: CID) -> None:
            try:
                with self._buffers.buffer() as view:
                    length = self._fetcher.block(cid, view)
                    if length <= wire.MAX_SMALL:
                        found[cid] = bytes(view[:length])
            except errors.P2pfsError as error:
                failures.append(error)

        end, group = time.monotonic() + READ_TIMEOUT_S, green.Group("hunts")
        try:
            for start in range(0, len(cids), CONCURRENT_READS):
                for cid in cids[start : start + CONCURRENT_READS]:
                    group.spawn("hunt", hunt, cid)
                is_done = group.join(max(0.0, end - time.monotonic()))
                if failures:
                    raise failures[0]
                if not is_done:
                    return
        finally:
            group.close()

    def close(self) -> None:
        """Cancel all running requests to owners."""
        self._group.close()


def _verified(cids: list[CID], blocks: dict[CID, memoryview]) -> Found:
    """Return the blocks that were requested and match their hashes."""
    asked = set(cids)
    return {cid: bytes(data) for cid, data in blocks.items() if cid in asked and matches(cid.multihash, data)}


def _fitting(files: Iterable[tuple[CID, bytes]]) -> list[tuple[CID, bytes]]:
    """Return the leading files that fit into one message."""
    left = wire.MAX_MESSAGE
    fitting: list[tuple[CID, bytes]] = []
    for cid, data in files:
        left -= block_batch.weight(len(data))
        if left < 0:
            break
        fitting.append((cid, data))
    return fitting
