"""Tests that directory blocks are fetched in batches and verified, even if the node omits or corrupts some."""

from __future__ import annotations

from typing import Any, cast

import pytest

from p2pfs.client.download.dir_blocks import BATCH_SIZE, MAX_PREFETCHED, DirectoryBlocks
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld import dagpb
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash
from p2pfs.protocol import block_batch

COUNT = 3 * BATCH_SIZE


def block_cid(block: bytes) -> CID:
    return CID(DAG_PB, multihash(SHA2_256, block))


LEAVES = [b"leaf %d" % number for number in range(COUNT)]
ROOT = dagpb.encode([(block_cid(leaf).encode(), b"%03d" % number, 1) for number, leaf in enumerate(LEAVES)], b"")
BLOCKS: dict[Multihash, bytes] = {block_cid(block).multihash: block for block in (ROOT, *LEAVES)}


class BlockServer:
    """Serves BLOCK and READS like a real node, and records the requests."""

    def __init__(self, omitted: set[bytes], corrupt: set[bytes]) -> None:
        self.omitted, self.corrupt = omitted, corrupt
        self.requests: list[str] = []

    def request(self, deadline: Deadline, verb: str, *cids: CID, body: bytes = b"") -> bytes:
        self.requests.append(verb)
        if verb == "BLOCK":
            return BLOCKS[cids[0].multihash]
        blocks = [
            (cid, BLOCKS[cid.multihash]) for cid in block_batch.unpack_cids(body, block_batch.MAX_BLOCKS_PER_BATCH)
        ]
        return block_batch.pack(
            (cid, b"other" if block in self.corrupt else block) for cid, block in blocks if block not in self.omitted
        )


def read(node: Any, known: set[Multihash]) -> list[bytes]:
    load = DirectoryBlocks(cast(Calls, node), Deadline(None))
    return [load(block_cid(block), known) for block in (ROOT, *LEAVES) if block_cid(block).multihash not in known]


def test_children_are_fetched_in_batches() -> None:
    node = BlockServer(set(), set())
    assert read(node, set()) == [ROOT, *LEAVES]
    assert node.requests == ["BLOCK", *["READS"] * 3]


def test_known_blocks_are_not_fetched() -> None:
    node = BlockServer(set(LEAVES[1:]), set())  # These blocks must not be requested.
    assert read(node, {block_cid(leaf).multihash for leaf in LEAVES[1:]}) == [ROOT, LEAVES[0]]
    assert node.requests == ["BLOCK", "BLOCK"]


@pytest.mark.parametrize("node", [
    BlockServer({LEAVES[0], LEAVES[5]}, set()), BlockServer(set(), {LEAVES[0], LEAVES[5]}),
], ids=["left out", "wrong"])
def test_blocks_missing_from_batch_are_fetched_singly(node: BlockServer) -> None:
    assert read(node, set()) == [ROOT, *LEAVES]
    assert node.requests.count("BLOCK") == 1 + 2


def test_prefetch_buffer_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    load = DirectoryBlocks(cast(Calls, BlockServer(set(), set())), Deadline(None))
    for number in range(2 * MAX_PREFETCHED // BATCH_SIZE):
        leaves = [b"%d of %d" % (leaf, number) for leaf in range(BATCH_SIZE)]
        root = dagpb.encode([(block_cid(leaf).encode(), b"%03d" % at, 1) for at, leaf in enumerate(leaves)], b"")
        for block in (root, *leaves):
            monkeypatch.setitem(BLOCKS, block_cid(block).multihash, block)
        assert [load(block_cid(block), set()) for block in (root, leaves[0])] == [root, leaves[0]]
    assert len(load._prefetched) <= MAX_PREFETCHED
