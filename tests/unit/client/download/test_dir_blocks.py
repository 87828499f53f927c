"""Tests that directory blocks are fetched in batches and verified, even if the node omits or corrupts some."""

from collections.abc import Iterable, Iterator
from typing import Any, cast

import pytest

from p2pfs.client.download import dir_blocks
from p2pfs.client.download.dir_blocks import BATCH_SIZE, DirectoryBlocks
from p2pfs.client.rpc.calls import Calls, Ended
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld import dagpb
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash
from p2pfs.protocol import block_batch

COUNT = 3 * BATCH_SIZE
DIRECTORY, FILE = b"\x08\x01", b"\x08\x02"
BLOCKS: dict[Multihash, bytes] = {}


def block_cid(block: bytes) -> CID:
    return CID(DAG_PB, multihash(SHA2_256, block))


def parent(children: list[bytes], kind: bytes = DIRECTORY) -> bytes:
    block = dagpb.encode([(block_cid(it).encode(), b"%03d" % number, 1) for number, it in enumerate(children)], kind)
    BLOCKS.update((block_cid(it).multihash, it) for it in (block, *children))
    return block


LEAVES = [b"leaf %d" % number for number in range(COUNT)]
ROOT = parent(LEAVES)


class BlockServer:
    """Serves BLOCK and READS like a real node, and records the requests of each round trip."""

    def __init__(self, omitted: Iterable[bytes] = (), corrupt: Iterable[bytes] = ()) -> None:
        self.omitted, self.corrupt = set(omitted), set(corrupt)
        self.round_trips: list[list[str]] = []

    def call(self, deadline: Deadline, verb: Any, body: Any) -> bytes:
        return next(self.pipeline(deadline, verb, [body])).result

    def pipeline(self, deadline: Deadline, verb: Any, bodies: Iterable[Any]) -> Iterator[Ended[bytes]]:
        if bodies := list(bodies):
            self.round_trips.append([verb.name] * len(bodies))
        return (Ended(BLOCKS[it.cid.multihash] if verb.name == "BLOCK" else self._batch(it)) for it in bodies)

    def _batch(self, body: bytes) -> bytes:
        blocks = [
            (cid, BLOCKS[cid.multihash]) for cid in block_batch.unpack_cids(body, block_batch.MAX_BLOCKS_PER_BATCH)
        ]
        return block_batch.pack(
            (cid, b"other" if block in self.corrupt else block) for cid, block in blocks if block not in self.omitted
        )


def read(node: Any, blocks: list[bytes], cached: Iterable[bytes] = (), local: Iterable[bytes] = ()) -> DirectoryBlocks:
    load = DirectoryBlocks(cast(Calls, node), Deadline(None), set(map(block_cid, local)).__contains__)
    names = {block_cid(it).multihash for it in cached}
    assert [load(block_cid(block), names) for block in blocks] == blocks
    return load


def test_each_level_takes_one_round_trip() -> None:
    folders = [parent([leaf]) for leaf in LEAVES]
    read(node := BlockServer(), [parent(folders), *(it for pair in zip(folders, LEAVES, strict=True) for it in pair)])
    assert node.round_trips == [["BLOCK"], ["READS"] * 3, ["READS"] * 3]


def test_known_blocks_are_not_fetched() -> None:
    node = BlockServer(omitted=LEAVES[1:])  # These blocks must not be requested.
    read(node, [ROOT, LEAVES[0]], cached=LEAVES[1:100], local=LEAVES[100:])
    assert node.round_trips == [["BLOCK"], ["READS"]]


def test_the_content_of_a_file_is_not_fetched() -> None:
    read(node := BlockServer(), [parent(LEAVES, FILE)])
    assert node.round_trips == [["BLOCK"]]


@pytest.mark.parametrize("fault", ["omitted", "corrupt"])
def test_blocks_missing_from_batch_are_fetched_singly(fault: str) -> None:
    read(node := BlockServer(**{fault: [LEAVES[0], LEAVES[5]]}), [ROOT, *LEAVES])
    assert node.round_trips == [["BLOCK"], ["READS"] * 3, ["BLOCK"] * 2]


def test_prefetch_buffer_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dir_blocks, "PREFETCH_BYTES", 10_000)
    roots = [parent([b"%1000d" % (100 * number + leaf) for leaf in range(100)]) for number in range(5)]
    assert 0 < sum(map(len, read(BlockServer(), roots[:1])._prefetched.values())) <= 10_000
    assert sum(map(len, read(BlockServer(), roots)._prefetched.values())) <= 20_000
