"""The blocks of directories, asked of a node and verified here.

A directory of 100,000 names has 30,000 blocks, its shards, and a tree of source code thousands of folders: blocks come
some at a time, not each by a question.
"""

from __future__ import annotations

import contextlib
from collections.abc import Container

from p2pfs import errors
from p2pfs.client.download import resume
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.ipld import branch
from p2pfs.core.ipld.cid import CID, DAG_PB, RAW
from p2pfs.core.ipld.multihash import Multihash, matches
from p2pfs.core.protocol import block_batch

TOGETHER = 32
"""Blocks that are asked for at once: of full shards, so many fit into a message."""
MAX_AHEAD = 8 * TOGETHER
"""What came along and is not asked for, as of a file that is there already, gives way to what comes later."""


class DirectoryBlocks:
    """Gives a block, and has some that its parent links to behind it come along: they are wanted next."""

    def __init__(self, calls: Calls, deadline: Deadline) -> None:
        self._calls = calls
        self._deadline = deadline
        self._load = resume.loader(calls, deadline)
        self._ahead: dict[Multihash, bytes] = {}
        """What came along."""
        self._last = b""
        """The block that was given last: who goes through a tree wants its first child then."""
        self._rows: dict[Multihash, tuple[list[CID], int]] = {}
        """Where a block stands among its parent's."""

    def __call__(self, cid: CID, known: Container[Multihash]) -> bytes:
        """`known`: blocks that need not come. Raises what `resume.loader` raises."""
        if cid.multihash not in self._rows and cid.encode() in self._last:
            children = [branch.child(cid, hash) for hash, _, _ in branch.links_of(cid, self._last)]
            row = [child for child in children if child.codec == DAG_PB and not child.is_identity]
            self._rows.update((child.multihash, (row, number)) for number, child in enumerate(row))
        row, at = self._rows.pop(cid.multihash, ([cid], 0))
        if cid.multihash not in self._ahead:
            self._fetch([it for it in row[at : at + TOGETHER] if it.multihash not in known])
        self._last = self._ahead.pop(cid.multihash, b"") or self._load(cid)
        return self._last

    def _fetch(self, cids: list[CID]) -> None:
        if len(cids) < 2:
            return
        # Who asks for a small file gets its block as it is, and these are small, too. What is left out is asked for.
        body = block_batch.pack_cids(CID(RAW, cid.multihash) for cid in cids)
        with contextlib.suppress(errors.NotFound, errors.Corrupt, errors.UnknownVerb):
            found = block_batch.unpack(memoryview(self._calls.body(self._deadline, "READS", body)))
            self._ahead.update((cid.multihash, bytes(it)) for cid, it in found if matches(cid.multihash, it))
        while len(self._ahead) > MAX_AHEAD:
            del self._ahead[next(iter(self._ahead))]
