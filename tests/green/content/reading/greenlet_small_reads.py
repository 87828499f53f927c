"""Tests batched reads and writes of small blocks against scripted peers."""

import random
from collections.abc import Iterator

import pytest

from p2pfs import errors, green
from p2pfs.content import fetch_block
from p2pfs.content.reading import small_reads
from p2pfs.content.reading.small_reads import SmallReader
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import IDENTITY, SHA2_256, multihash
from p2pfs.protocol import block_batch
from p2pfs.protocol.wire import MAX_SMALL
from tests.green.world import ScriptedCluster


@pytest.fixture
def world() -> Iterator[ScriptedCluster]:
    world = ScriptedCluster(4)
    yield world
    world.close()


@pytest.fixture
def reader(world: ScriptedCluster) -> SmallReader:
    return SmallReader(world.local, world.fetcher, world.buffers, lambda: 2)


def files(count: int, size: int = 100) -> dict[CID, bytes]:
    return {CID(RAW, multihash(SHA2_256, data)): data for data in (random.randbytes(size) for _ in range(count))}


def spread(world: ScriptedCluster, blocks: dict[CID, bytes]) -> None:
    """Put each block on its owners."""
    for cid, data in blocks.items():
        for id in world.owners(cid):
            if id == "me":
                world.local.put(cid.multihash, memoryview(data))
            else:
                world.peers[id].blocks[cid.multihash] = data


def owned_by(world: ScriptedCluster, owners: set[str], count: int) -> dict[CID, bytes]:
    blocks: dict[CID, bytes] = {}
    while len(blocks) < count:
        blocks |= {cid: data for cid, data in files(1).items() if set(world.owners(cid)) == owners}
    spread(world, blocks)
    return blocks


def read(world: ScriptedCluster, reader: SmallReader, cids: list[CID]) -> dict[CID, bytes]:
    with world.paced.buffer() as scratch:
        return dict(reader.read(cids, scratch))


def test_one_message_per_owner(world: ScriptedCluster, reader: SmallReader) -> None:
    blocks = files(block_batch.MAX_BLOCKS_PER_BATCH)
    spread(world, blocks)
    assert read(world, reader, list(blocks)) == blocks
    assert 1 <= sum(peer.messages for peer in world.peers.values()) <= len(world.peers)


@pytest.mark.parametrize(
    ("count", "messages"), [(fetch_block.MAX_UNSPREAD_BLOCKS, 1), (fetch_block.MAX_UNSPREAD_BLOCKS + 1, 2)]
)
def test_few_files_come_from_one_owner_and_more_from_both(
    world: ScriptedCluster, reader: SmallReader, count: int, messages: int
) -> None:
    blocks = owned_by(world, {"n0", "n1"}, count)
    assert read(world, reader, list(blocks)) == blocks
    assert sum(peer.messages for peer in world.peers.values()) == messages


@pytest.mark.parametrize("trouble", ["lies", "refuses", "empty", "hangs"])
def test_bad_owner_falls_back_to_hedged_read(
    world: ScriptedCluster, reader: SmallReader, trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(small_reads, "BATCH_TIMEOUT_S", 0.05)
    blocks = owned_by(world, {"n0", "n1"}, 2 * fetch_block.MAX_UNSPREAD_BLOCKS)
    bad = world.peers["n0"]
    bad.lies, bad.hangs = trouble == "lies", trouble == "hangs"
    bad.refuses = errors.Busy("no") if trouble == "refuses" else None
    if trouble == "empty":
        bad.blocks.clear()
    assert read(world, reader, list(blocks)) == blocks
    assert bad.is_avoided or trouble != "lies"


def test_missing_block_fails_and_large_ones_are_omitted(world: ScriptedCluster, reader: SmallReader) -> None:
    blocks, big, branch = files(3), files(2, MAX_SMALL + 1), CID(0x70, multihash(SHA2_256, b"branch"))
    spread(world, blocks | big)
    assert read(world, reader, [*big, *blocks, branch]) == blocks
    gone = files(1)
    with pytest.raises(errors.NotFound, match=str(next(iter(gone)))):
        read(world, reader, [*blocks, *gone])


def test_late_blocks_are_omitted(
    world: ScriptedCluster, reader: SmallReader, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(small_reads, "BATCH_TIMEOUT_S", 0.05)
    monkeypatch.setattr(small_reads, "READ_TIMEOUT_S", 0.05)
    local, remote = files(3), files(20)
    for data in local.values():
        world.local.put(multihash(SHA2_256, data), memoryview(data))
    for peer in world.peers.values():
        peer.blocks.update((cid.multihash, data) for cid, data in remote.items())
        peer.hangs = True
    with green.deadline(10, "reading small files"):
        assert read(world, reader, [*remote, *local]) == local
    assert world.buffers.in_use == 0


def test_identity_cids_need_no_request(world: ScriptedCluster, reader: SmallReader) -> None:
    blocks = {CID(RAW, multihash(IDENTITY, data)): data for data in (b"", b"1", bytes(128))}
    assert read(world, reader, list(blocks)) == blocks
    assert sum(peer.messages for peer in world.peers.values()) == 0


def test_response_fits_message_limit(world: ScriptedCluster, reader: SmallReader) -> None:
    blocks = files(40, MAX_SMALL)
    spread(world, blocks)
    result = read(world, reader, list(blocks))
    assert 0 < len(result) < 40
    assert len(block_batch.pack(result.items())) <= 1024 * 1024


def test_small_puts_are_batched(world: ScriptedCluster) -> None:
    blocks = files(200)
    written: list[tuple[CID, str, int]] = []
    group = green.Group("puts")
    for cid, data in blocks.items():
        group.spawn("put", world.replicator.put, cid, memoryview(data), 2, 2, lambda *row: written.append(row))
    assert group.join(30)
    holders = {cid: sum(cid.multihash in peer.blocks for peer in world.peers.values()) for cid in blocks}
    ours = sum(world.local.have([cid.multihash for cid in blocks]))
    assert sum(holders.values()) + ours == 400 == len(written)
    assert sum(peer.messages for peer in world.peers.values()) < 40
