"""Fetches directory blocks from a node in batches and verifies them.

A directory of 100,000 entries has 30,000 shard blocks, and a source tree has thousands of directories, so one request
per block would be too slow.
"""

import contextlib
import re
import threading
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import batched

from p2pfs import errors
from p2pfs.client.download import matching_ranges
from p2pfs.client.rpc.calls import Calls, Ended
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld import branch
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.pins.verbs import BLOCK, READS, ByCid
from p2pfs.protocol import block_batch

BATCH_SIZE = 64
"""Blocks per request. This many full shards fit into one message."""
MAX_CACHED_BLOCKS = 64
PREFETCH_BYTES = 8 << 20
"""So much is fetched ahead at once. Twice as much is kept; blocks that are never used are evicted oldest first."""
_BAD_BLOCK = (errors.NotFound, errors.Unavailable, errors.Corrupt)
_BYTES_PER_BLOCK = 200
"""What keeping a block takes beyond its length."""
_BRANCH_LINK = re.compile(rb"(?s)\x0a(?:.\x01\x70|\x22\x12\x20)")
"""The start of a link's dag-pb CID, of version 1 or 0. Most directories have none, and need not be parsed."""


class DirectoryBlocks:
    """Loads the blocks of a tree for a walk. It fetches what is below them ahead, a whole level in one round trip."""

    def __init__(self, calls: Calls, deadline: Deadline, is_local_file: Callable[[CID], bool]) -> None:
        """`is_local_file` says of an entry that it is probably up to date, so that the walk will not ask for it."""
        self._calls = calls
        self._deadline = deadline
        self._is_local_file = is_local_file
        self._load = matching_ranges.loader(calls, deadline)
        self._prefetched: OrderedDict[Multihash, bytes] = OrderedDict()
        self._bytes = 0
        self._lock = threading.Lock()

    def __call__(self, cid: CID, cached: Container[Multihash]) -> bytes:
        """Return a block, without prefetching those in `cached`. Raises what `matching_ranges.loader` raises."""
        if (block := self._take(cid.multihash)) is None:
            block = self._load(cid)
            self.prefetch(self._children(cid, block), cached)
        return block

    def prefetch(self, cids: Iterable[CID], cached: Container[Multihash]) -> None:
        """Fetch the branches among these that are not `cached`, and so on below those that are directories."""
        room = PREFETCH_BYTES
        with contextlib.suppress(*_BAD_BLOCK):  # loading them singly shows which one
            while level := {
                it.multihash: it for it in cids
                if it.codec == DAG_PB and not it.is_identity
                and it.multihash not in self._prefetched and it.multihash not in cached
            }:
                cids = below = list[CID]()
                for cid, block in self._fetch(level):
                    self._keep(cid.multihash, block)
                    below += self._children(cid, block)
                    if (room := room - len(block) - _BYTES_PER_BLOCK) <= 0:
                        return

    def _fetch(self, wanted: dict[Multihash, CID]) -> Iterator[tuple[CID, bytes]]:
        batches = map(_request_for, batched([*wanted.values()], BATCH_SIZE))
        for response in self._calls.pipeline(self._deadline, READS, batches):
            for name, block in _verified(response.result).items() if isinstance(response, Ended) else ():
                if name in wanted:
                    yield wanted.pop(name), block
        omitted = iter(wanted.values())  # as too large
        for response in self._calls.pipeline(self._deadline, BLOCK, map(ByCid, wanted.values())):
            if isinstance(response, Ended) and matches((cid := next(omitted)).multihash, response.result):
                yield cid, response.result

    def _children(self, cid: CID, block: bytes) -> list[CID]:
        """Return the branches that a directory or shard links to. The walk reports one that is malformed."""
        with contextlib.suppress(errors.Malformed):
            if _BRANCH_LINK.search(block):
                links, node = branch.parse(cid, block)
                if branch.kind(cid, node) == "directory":
                    children = (branch.child(cid, hash) for hash, _, _ in links)
                    return [it for it in children if it.codec == DAG_PB and not self._is_local_file(it)]
        return []

    def _keep(self, name: Multihash, block: bytes) -> None:
        with self._lock:
            self._bytes += (name not in self._prefetched) * (len(block) + _BYTES_PER_BLOCK)
            self._prefetched[name] = block
            while self._bytes > 2 * PREFETCH_BYTES:
                self._bytes -= len(self._prefetched.popitem(last=False)[1]) + _BYTES_PER_BLOCK

    def _take(self, name: Multihash) -> bytes | None:
        with self._lock:
            if (block := self._prefetched.pop(name, None)) is not None:
                self._bytes -= len(block) + _BYTES_PER_BLOCK
            return block


class RecentBlocks:
    """A `BlockLoader` that keeps the last blocks, and can fetch several in one request."""

    def __init__(self, calls: Calls, deadline: Deadline) -> None:
        self._calls = calls
        self._deadline = deadline
        self._load = matching_ranges.loader(calls, deadline)
        self._blocks: OrderedDict[Multihash, bytes] = OrderedDict()

    def __call__(self, cid: CID) -> bytes:
        """Return a verified block."""
        block = self._blocks.pop(cid.multihash, None) or self._load(cid)
        self._keep({cid.multihash: block})
        return block

    def prefetch(self, cids: list[CID]) -> None:
        """Fetch branches that are about to be loaded."""
        missing = [cid for cid in cids if cid.multihash not in self._blocks and not cid.is_identity]
        self._keep(fetch_batch(self._calls, self._deadline, missing))

    def _keep(self, blocks: dict[Multihash, bytes]) -> None:
        self._blocks.update(blocks)
        while len(self._blocks) > MAX_CACHED_BLOCKS:
            self._blocks.popitem(last=False)


def fetch_batch(calls: Calls, deadline: Deadline, cids: list[CID]) -> dict[Multihash, bytes]:
    """Fetch and verify several small blocks in one request. The caller loads those that are omitted singly."""
    if len(cids) >= 2:
        with contextlib.suppress(*_BAD_BLOCK):
            return _verified(calls.call(deadline, READS, _request_for(cids)))
    return {}


def _request_for(cids: Iterable[CID]) -> bytes:
    # READS returns small files as raw blocks, so request these as such.
    return block_batch.pack_cids(CID(RAW, cid.multihash) for cid in cids)


def _verified(response: bytes) -> dict[Multihash, bytes]:
    blocks = block_batch.unpack(memoryview(response))
    return {cid.multihash: bytes(it) for cid, it in blocks if matches(cid.multihash, it)}
