"""Reads small files in batches: one local disk job, one request per owner, and hedged reads for the rest.

There is deliberately no verb for a whole directory: its reader would have to spool the data between small files.
"""

import time
from collections.abc import Callable, Iterable

from p2pfs import errors, green
from p2pfs.content.fetch_block import Fetcher
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.local_store import LocalStore
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import digest_of
from p2pfs.protocol import block_batch, wire

BATCH_TIMEOUT_S = 1.5
"""Timeout for a batch request to an owner. After it, each block is fetched by a hedged read."""
READ_TIMEOUT_S = 10.0
"""Blocks not found within this time are omitted, because the client is waiting. It then reads them individually."""
CONCURRENT_READS = 8
"""Concurrent hedged reads for one request."""

BlockMap = dict[CID, bytes]


class SmallReader:
    """Reads files that consist of one small leaf."""

    def __init__(self, local: LocalStore, fetcher: Fetcher, buffers: BufferPool, replicas: Callable[[], int]) -> None:
        self._local = local
        self._fetcher = fetcher
        self._buffers = buffers
        self._replicas = replicas

    def read(self, cids: list[CID], scratch: memoryview, search: bool = True) -> list[tuple[CID, bytes]]:
        """Return the verified content of up to `block_batch.MAX_BLOCKS_PER_BATCH` files, in order. `scratch` is a read
        buffer.

        Omits files that are not small leaves, no longer fit in the message, or take too long to find. Unless
        `search`, it also omits those that the first owner asked does not have. Raises NotFound, Corrupt,
        DeadlinePassed.
        """
        leaves = [cid for cid in dict.fromkeys(cids) if cid.codec == RAW]
        results: BlockMap = {cid: digest_of(cid.multihash) for cid in leaves if cid.is_identity}
        missing = self._read_local([cid for cid in leaves if not cid.is_identity], results, scratch)
        results |= self._fetcher.small_blocks(dict.fromkeys(missing, self._replicas()), BATCH_TIMEOUT_S)
        if search:
            self._hedged_read([cid for cid in missing if cid not in results], results)
        return _fit_message((cid, results[cid]) for cid in leaves if cid in results)

    def _read_local(self, cids: list[CID], results: BlockMap, scratch: memoryview) -> list[CID]:
        """Read local blocks into `results`, and return the CIDs that must be fetched from peers."""
        missing: list[CID] = []
        for cid, outcome in zip(cids, self._local.read_small([cid.multihash for cid in cids], scratch), strict=True):
            if isinstance(outcome, bytes):
                results[cid] = outcome
            elif not isinstance(outcome, errors.TooBig):
                missing.append(cid)
        return missing

    def _hedged_read(self, cids: list[CID], results: BlockMap) -> None:
        failures: list[errors.P2pfsError] = []

        def read_one(cid: CID) -> None:
            try:
                with self._buffers.buffer() as view:
                    length = self._fetcher.block(cid, view)
                    if length <= wire.MAX_SMALL:
                        results[cid] = bytes(view[:length])
            except errors.P2pfsError as error:
                failures.append(error)

        deadline, group = time.monotonic() + READ_TIMEOUT_S, green.Group("hedged-reads")
        try:
            for start in range(0, len(cids), CONCURRENT_READS):
                for cid in cids[start : start + CONCURRENT_READS]:
                    group.spawn("read", read_one, cid)
                is_done = group.join(max(0.0, deadline - time.monotonic()))
                if failures:
                    raise failures[0]
                if not is_done:
                    return
        finally:
            group.close()


def _fit_message(files: Iterable[tuple[CID, bytes]]) -> list[tuple[CID, bytes]]:
    """Return the leading files that fit into one message."""
    left = wire.MAX_MESSAGE
    selected: list[tuple[CID, bytes]] = []
    for cid, data in files:
        left -= block_batch.weight(len(data))
        if left < 0:
            break
        selected.append((cid, data))
    return selected
