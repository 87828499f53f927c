"""Tests that directory blocks are fetched in batches and verified, even if the node omits or corrupts some."""

from __future__ import annotations

from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.client.download.dir_blocks import MAX_AHEAD, TOGETHER, DirectoryBlocks
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core.ipld import dagpb
from p2pfs.core.ipld.cid import CID, DAG_PB
from p2pfs.core.ipld.multihash import SHA2_256, Multihash, multihash
from p2pfs.core.protocol import block_batch

COUNT = 3 * TOGETHER


def name(block: bytes) -> CID:
    return CID(DAG_PB, multihash(SHA2_256, block))


LEAVES = [b"leaf %d" % number for number in range(COUNT)]
ROOT = dagpb.encode([(name(leaf).encode(), b"%03d" % number, 1) for number, leaf in enumerate(LEAVES)], b"")
BLOCKS: dict[Multihash, bytes] = {name(block).multihash: block for block in (ROOT, *LEAVES)}


class Node:
    """Serves BLOCK and READS like a real node, and records the requests."""

    def __init__(self, left_out: set[bytes], wrong: set[bytes], is_old: bool = False) -> None:
        self.left_out, self.wrong, self.is_old = left_out, wrong, is_old
        self.asked: list[str] = []
        self.pool = self

    def connection(self, deadline: Deadline) -> Node:
        return self

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def request(self, verb: str, cid: CID) -> bytes:
        self.asked.append(verb)
        return BLOCKS[cid.multihash]

    def body(self, deadline: Deadline, verb: str, body: bytes) -> bytes:
        self.asked.append(verb)
        if self.is_old:
            raise errors.UnknownVerb("READS")
        found = [
            (cid, BLOCKS[cid.multihash]) for cid in block_batch.unpack_cids(body, block_batch.MAX_BLOCKS_PER_BATCH)
        ]
        return block_batch.pack(
            (cid, b"other" if block in self.wrong else block) for cid, block in found if block not in self.left_out
        )


def read(node: Any, known: set[Multihash]) -> list[bytes]:
    load = DirectoryBlocks(cast(Calls, node), Deadline(None))
    return [load(name(block), known) for block in (ROOT, *LEAVES) if name(block).multihash not in known]


def test_the_children_of_a_directory_come_some_at_a_time() -> None:
    node = Node(set(), set())
    assert read(node, set()) == [ROOT, *LEAVES]
    assert node.asked == ["BLOCK", *["READS"] * 3]


def test_what_is_known_does_not_come() -> None:
    node = Node(set(LEAVES[1:]), set())  # These blocks must not be requested.
    assert read(node, {name(leaf).multihash for leaf in LEAVES[1:]}) == [ROOT, LEAVES[0]]
    assert node.asked == ["BLOCK", "BLOCK"]


@pytest.mark.parametrize("node", [
    Node({LEAVES[0], LEAVES[5]}, set()), Node(set(), {LEAVES[0], LEAVES[5]}), Node(set(), set(), is_old=True),
], ids=["left out", "wrong", "old"])
def test_what_does_not_come_along_is_asked_for_by_itself(node: Node) -> None:
    assert read(node, set()) == [ROOT, *LEAVES]
    assert node.asked.count("BLOCK") == 1 + (COUNT if node.is_old else 2)


def test_what_nobody_asks_for_is_not_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    load = DirectoryBlocks(cast(Calls, Node(set(), set())), Deadline(None))
    for number in range(2 * MAX_AHEAD // TOGETHER):
        leaves = [b"%d of %d" % (leaf, number) for leaf in range(TOGETHER)]
        root = dagpb.encode([(name(leaf).encode(), b"%03d" % at, 1) for at, leaf in enumerate(leaves)], b"")
        for block in (root, *leaves):
            monkeypatch.setitem(BLOCKS, name(block).multihash, block)
        assert [load(name(block), set()) for block in (root, leaves[0])] == [root, leaves[0]]
    assert len(load._ahead) <= MAX_AHEAD
