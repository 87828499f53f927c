"""Tests replication when some nodes hang: the store continues, and a hung node delays it once, not for every block."""

import random
import statistics
import time
from collections.abc import Iterator

import pytest

from p2pfs import errors, green
from p2pfs.content import replicate
from p2pfs.disks.buffers import SMALL
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from tests.green.world import ScriptedCluster, ScriptedPeer, block_owned_by_others, ignore_token

NOT_HUNG_S = 10
"""Far below the minute for which a scripted peer hangs, and far above any scheduling delay."""


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the timeouts from seconds to tenths of a second."""
    monkeypatch.setattr(replicate, "GRACE_S", 0.2)
    monkeypatch.setattr(replicate, "HEDGE_AFTER_S", 0.3)


@pytest.fixture
def world() -> Iterator[ScriptedCluster]:
    world = ScriptedCluster(5)
    yield world
    world.close()


def put(world: ScriptedCluster, replicas: int, quorum: int, cid: CID, data: bytes) -> tuple[set[str], float]:
    """Replicate a block; return its holders and the elapsed seconds. Checks that the buffer is no longer in use."""
    view = memoryview(bytearray(data))
    begin = time.monotonic()
    copies = world.replicator.put(cid, view, replicas, quorum, ignore_token)
    took_s = time.monotonic() - begin
    view.release()  # raises if the buffer is still exported
    return set(copies.holders), took_s


def new_block(size: int = 1000) -> tuple[CID, bytes]:
    """Return a random block with any owners."""
    data = random.randbytes(size)
    return CID(RAW, multihash(SHA2_256, data)), data


def hang(world: ScriptedCluster, *ids: str) -> list[ScriptedPeer]:
    """Make these peers stop responding."""
    peers = [world.peers[id] for id in ids]
    for peer in peers:
        peer.hangs = True
    return peers


def test_next_rank_replaces_hung_owner(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    first, second, third = world.owners(cid, 3)
    [hanging] = hang(world, second)
    holders, took_s = put(world, 2, 1, cid, data)
    assert holders == {first, third}
    assert 0.2 <= took_s < NOT_HUNG_S
    assert hanging.is_avoided
    assert "did not take a block within" in hanging.last_error


def test_hung_peer_delays_only_first_block() -> None:
    world = ScriptedCluster(3)
    hang(world, "n0")
    spent_s = []
    for _ in range(10):
        cid, data = new_block()
        holders, took_s = put(world, 3, 2, cid, data)
        assert holders == {"me", "n1"}
        spent_s.append(took_s)
    assert spent_s[0] >= 0.2
    assert statistics.median(spent_s[1:]) < 0.2
    world.close()


def test_write_is_hedged_below_quorum(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    owners = world.owners(cid, 4)
    hanging = hang(world, *owners[:2])
    holders, took_s = put(world, 2, 2, cid, data)
    assert holders == set(owners[2:])
    assert 0.3 <= took_s < NOT_HUNG_S
    assert all(peer.is_avoided for peer in hanging)


def test_slow_peer_is_used_as_last_resort(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ScriptedCluster(3)
    monkeypatch.setattr(world.peers["n0"], "_respond", lambda: green.sleep(0.3))  # HAVE and PUT: 0.6 s
    world.peers["n1"].refuses = errors.NoSpace("full")
    cid, data = new_block()
    holders, took_s = put(world, 2, 2, cid, data)
    assert holders == {"me", "n0"}
    assert took_s >= 0.6
    world.close()


def test_timeout_scales_with_peer_latency(world: ScriptedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cid, data = block_owned_by_others(world)
    first, second = world.owners(cid)
    slow = world.peers[second]
    slow.mean_transfer_s = 0.1
    monkeypatch.setattr(slow, "_respond", lambda: green.sleep(0.2))  # HAVE and PUT: 0.4 s
    holders, _ = put(world, 2, 1, cid, data)
    assert holders == {first, second}


def test_an_avoided_node_is_asked_when_the_quorum_needs_it() -> None:
    world = ScriptedCluster(2)
    world.peers["n0"].avoid("it was late")
    cid, data = new_block()
    holders, _ = put(world, 2, 2, cid, data)
    assert holders == {"me", "n0"}
    world.close()


def test_avoidance_backs_off_and_resets_on_success(world: ScriptedCluster) -> None:
    peer = world.peers["n0"]
    spans_s = []
    for _ in range(6):
        peer.avoid_until = 0.0
        peer.avoid("late")
        peer.avoid("late again, in the same time")
        spans_s.append(round(peer.avoid_until - time.monotonic()))
    assert spans_s == [5, 10, 20, 40, 60, 60]
    peer.avoid_until = 0.0
    cid, data = block_owned_by_others(world)
    peer.blocks[cid.multihash] = data
    peer.get_block(cid, memoryview(bytearray(len(data))))
    peer.avoid("late")
    assert round(peer.avoid_until - time.monotonic()) == 5


def test_when_everybody_hangs_the_error_names_them(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    for peer in world.peers.values():
        peer.refuses = errors.DeadlinePassed("no answer")
    with pytest.raises(errors.TooFewNodes, match="no answer"):
        put(world, 3, 2, cid, data)


def test_the_error_names_members_behind_a_firewall(world: ScriptedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cid, data = block_owned_by_others(world)
    monkeypatch.setattr(world.cluster.membership, "unreached", lambda: [it.member for it in world.peers.values()])
    world.cluster.changed()
    with pytest.raises(errors.TooFewNodes, match=f"unreachable: {world.cluster.names(world.peers)}"):
        put(world, 3, 2, cid, data)


def place_all(world: ScriptedCluster, blocks: list[tuple[CID, bytes]]) -> tuple[int, int]:
    """Replicate the blocks as one store; return the number of HAVE queries and of blocks sent."""
    expected = replicate.DedupPredictor()
    for peer in world.peers.values():
        peer.have_queries = peer.puts = 0
    for cid, data in blocks:
        world.replicator.put(cid, memoryview(data), 1, 1, ignore_token, predictor=expected)
    return sum(peer.have_queries for peer in world.peers.values()), sum(peer.puts for peer in world.peers.values())


def test_have_queries_adapt_to_hit_rate() -> None:
    world = ScriptedCluster(2)
    blocks = []
    while len(blocks) < 40:
        cid, data = new_block(SMALL + 1)
        if world.owners(cid, 1) == ["n0"]:
            blocks.append((cid, data))
    old, new = blocks[:20], blocks[20:]
    assert place_all(world, old) == (replicate.MAX_HAVE_MISSES, 20), "new: asked about the first few only"
    assert place_all(world, old) == (20, 0), "the same again: asked about each, nothing is sent"
    assert place_all(world, old[:10] + new + old[10:]) == (10 + replicate.MAX_HAVE_MISSES + 9, 20 + 1), (
        "resumed, then known again: the first block that was there brings the questions back"
    )
    world.close()


def put_batch(world: ScriptedCluster, count: int = 40) -> tuple[list[replicate.Replicas | errors.P2pfsError], float]:
    """Store small blocks with two replicas each; return their outcomes and the elapsed seconds."""
    blocks = [(cid, memoryview(data)) for cid, data in (new_block() for _ in range(count))]
    begin = time.monotonic()
    return world.replicator.put_small(blocks, 2, 2), time.monotonic() - begin


def test_small_blocks_take_one_message_to_each_member(world: ScriptedCluster) -> None:
    outcomes, _ = put_batch(world)
    assert all(isinstance(it, replicate.Replicas) and len(it.holders) == 2 and it.is_new for it in outcomes)
    assert all(peer.messages <= 1 for peer in world.peers.values())


@pytest.mark.parametrize("trouble", ["hangs", "is full"])
def test_small_blocks_bypass_failing_peer(world: ScriptedCluster, trouble: str) -> None:
    peer = world.peers["n0"]
    if trouble == "hangs":
        peer.hangs = True
    else:
        peer.refuses = errors.NoSpace("full")
    outcomes, took_s = put_batch(world)
    assert all(
        isinstance(it, replicate.Replicas) and len(it.holders) == 2 and "n0" not in it.holders for it in outcomes
    )
    assert took_s < NOT_HUNG_S


def test_small_blocks_roll_back_without_quorum(world: ScriptedCluster) -> None:
    for peer in world.peers.values():
        peer.refuses = errors.NoSpace("full")
    outcomes, _ = put_batch(world)
    assert all(isinstance(it, errors.NoSpace) for it in outcomes)
    assert world.local.usage().blocks == 0
