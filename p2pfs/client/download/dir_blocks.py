"""Fetches directory blocks from a node in batches and verifies them.

A directory of 100,000 entries has 30,000 shard blocks, and a source tree has thousands of directories, so one request
per block would be too slow.
"""

from __future__ import annotations

import contextlib
from collections.abc import Container

from p2pfs import errors
from p2pfs.client.download import matching_ranges
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld import branch
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.protocol import block_batch

BATCH_SIZE = 32
"""Blocks per request. This many full shards fit into one message."""
MAX_PREFETCHED = 8 * BATCH_SIZE
"""Maximum number of prefetched blocks. Unused ones, such as those of up-to-date files, are evicted oldest first."""


class DirectoryBlocks:
    """Loads a block and prefetches its following siblings, which a tree walk needs next."""

    def __init__(self, calls: Calls, deadline: Deadline) -> None:
        self._calls = calls
        self._deadline = deadline
        self._load = matching_ranges.loader(calls, deadline)
        self._prefetched: dict[Multihash, bytes] = {}
        self._last = b""
        """The block returned last. A tree walk asks for its first child next."""
        self._siblings: dict[Multihash, tuple[list[CID], int]] = {}
        """Each block's siblings and its position among them."""

    def __call__(self, cid: CID, cached: Container[Multihash]) -> bytes:
        """Return a block, without prefetching those in `cached`. Raises what `matching_ranges.loader` raises."""
        if cid.multihash not in self._siblings and cid.encode() in self._last:
            children = [branch.child(cid, hash) for hash, _, _ in branch.links_of(cid, self._last)]
            siblings = [child for child in children if child.codec == DAG_PB and not child.is_identity]
            self._siblings.update((child.multihash, (siblings, number)) for number, child in enumerate(siblings))
        siblings, position = self._siblings.pop(cid.multihash, ([cid], 0))
        if cid.multihash not in self._prefetched:
            self._fetch([it for it in siblings[position : position + BATCH_SIZE] if it.multihash not in cached])
        self._last = self._prefetched.pop(cid.multihash, b"") or self._load(cid)
        return self._last

    def _fetch(self, cids: list[CID]) -> None:
        self._prefetched.update(fetch_batch(self._calls, self._deadline, cids))
        while len(self._prefetched) > MAX_PREFETCHED:
            del self._prefetched[next(iter(self._prefetched))]


def fetch_batch(calls: Calls, deadline: Deadline, cids: list[CID]) -> dict[Multihash, bytes]:
    """Fetch and verify several small blocks in one request. The caller loads those that are omitted singly."""
    if len(cids) >= 2:
        # READS returns small files as raw blocks, so request these as such.
        body = block_batch.pack_cids(CID(RAW, cid.multihash) for cid in cids)
        with contextlib.suppress(errors.NotFound, errors.Unavailable, errors.Corrupt):
            blocks = block_batch.unpack(memoryview(calls.request(deadline, "READS", body=body)))
            return {cid.multihash: bytes(it) for cid, it in blocks if matches(cid.multihash, it)}
    return {}
