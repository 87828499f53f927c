"""Tests hedged reads against members that hang or lie."""

import random
import statistics
import time

import pytest

from p2pfs import errors, green
from p2pfs.content import hedged_read
from p2pfs.disks.buffers import BufferPool
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.net.timeouts import TimeLimits
from p2pfs.protocol.wire import MAX_BLOCK
from tests.green.world import ScriptedCluster, ScriptedPeer, block_owned_by_others

SOON_S = 10


def non_owners(world: ScriptedCluster, cid: CID) -> list[ScriptedPeer]:
    """Return the members that do not own the block."""
    return [peer for id, peer in world.peers.items() if id not in world.owners(cid)]


def timed_fetch(world: ScriptedCluster, cid: CID) -> tuple[bytes, float]:
    begin = time.monotonic()
    data = world.fetch(cid)
    return data, time.monotonic() - begin


def test_false_have_is_bypassed_and_reported() -> None:
    world = ScriptedCluster(6)
    cid, data = block_owned_by_others(world)
    liar, honest, _ = non_owners(world, cid)
    honest.blocks[cid.multihash] = data
    liar.have = lambda mode, cids: [True] * len(cids)  # type: ignore[method-assign]
    liar.mean_transfer_s = 0.0001  # it would be the first choice
    assert world.fetch(cid) == data
    assert liar.is_avoided
    assert f"claimed to have {cid}" in liar.last_error
    assert not honest.is_avoided
    world.close()


@pytest.mark.parametrize("to_this_node", [False, True])
def test_block_that_moves_during_the_search_is_found(to_this_node: bool) -> None:
    world = ScriptedCluster(6)
    cid, data = block_owned_by_others(world)

    def move_then_deny(mode: str, cids: list[CID]) -> list[bool]:
        if to_this_node:
            world.local.put(cid.multihash, memoryview(data))
        else:
            world.peers[world.owners(cid)[0]].blocks[cid.multihash] = data
        return [False]

    non_owners(world, cid)[0].have = move_then_deny
    assert world.fetch(cid) == data
    world.close()


def test_block_timeout_covers_slow_body() -> None:
    assert TimeLimits().whole_body_s(MAX_BLOCK) <= hedged_read.BLOCK_TIMEOUT_S


def test_hung_non_owner_does_not_delay_search() -> None:
    world = ScriptedCluster(6)
    cid, data = block_owned_by_others(world)
    first, second, third = non_owners(world, cid)
    first.hangs = second.hangs = True
    third.blocks[cid.multihash] = data
    fetched, took_s = timed_fetch(world, cid)
    assert fetched == data
    assert took_s < SOON_S
    world.close()


def test_hung_owner_is_avoided_after_lost_hedges(monkeypatch) -> None:
    def start_late(self, buffer, peer):  # as on a busy machine, while the timer for the hedge is running
        green.sleep(0.05 * peer.hangs)
        return attempt(self, buffer, peer)

    attempt = hedged_read.HedgedRead._attempt
    monkeypatch.setattr(hedged_read.HedgedRead, "_attempt", start_late)
    world = ScriptedCluster(6)
    blocks = []
    while len(blocks) < 8:
        data = random.randbytes(1000)
        cid = CID(RAW, multihash(SHA2_256, data))
        owners = world.owners(cid)
        if "n0" in owners and "me" not in owners:
            blocks.append((cid, data))
            for id in owners:
                world.peers[id].blocks[cid.multihash] = data
    hanging = world.peers["n0"]
    hanging.hangs, hanging.mean_transfer_s = True, 0.0001
    spent_s = []
    for number, (cid, data) in enumerate(blocks):
        if number == 3:
            hanging.was_called.clear()
        fetched, took_s = timed_fetch(world, cid)
        assert fetched == data
        spent_s.append(took_s)
    assert all(took_s >= 0.2 for took_s in spent_s[:3])
    assert not hanging.was_called.is_set()
    assert statistics.median(spent_s[3:]) < 0.2
    assert "sent none of the last 3 blocks in time" in hanging.last_error
    world.close()


def test_corrupt_block_is_reported_on_single_node() -> None:
    world = ScriptedCluster(1)
    data = random.randbytes(1000)
    cid = CID(RAW, multihash(SHA2_256, data))
    world.local.put(cid.multihash, memoryview(data))
    world.local.store._blocks[cid.multihash] = b"other bytes", 1  # type: ignore[attr-defined]
    with pytest.raises(errors.Corrupt, match="damaged replicas on: me"):
        world.fetch(cid)
    world.close()


def test_member_that_seems_unreachable_is_asked_too(monkeypatch: pytest.MonkeyPatch) -> None:
    world = ScriptedCluster(3)
    cid, data = block_owned_by_others(world)
    restarted = world.peers[world.owners(cid)[0]]
    restarted.blocks[cid.multihash] = data
    monkeypatch.setattr(world.cluster.membership, "unreached", lambda: [restarted.member])
    world.cluster.changed()
    assert world.fetch(cid) == data
    world.close()


def test_search_covers_all_members() -> None:
    world = ScriptedCluster(60)
    cid, data = block_owned_by_others(world)
    holder = non_owners(world, cid)[-1]
    holder.blocks[cid.multihash] = data
    assert world.fetch(cid) == data
    holder.blocks.clear()
    with pytest.raises(errors.NotFound, match="this node and 59 of 59 other members do not have it"):
        world.fetch(cid)
    world.close()


def test_a_member_may_be_asked_twice_at_once() -> None:
    """This happens when it is chosen by its rank and also found by the search."""
    world = ScriptedCluster(3)
    cid, data = block_owned_by_others(world)
    peer = next(iter(world.peers.values()))
    peer.blocks[cid.multihash] = data
    give = peer.get_block

    def later(cid: CID, into: memoryview) -> int:
        green.sleep(0.01)
        return give(cid, into)

    peer.get_block = later  # type: ignore[method-assign]
    hedged = hedged_read.HedgedRead(world.local, world.cluster, BufferPool("test", MAX_BLOCK), 1, cid)
    group = green.Group("test")
    both = [group.spawn("get", hedged._get, peer, memoryview(bytearray(MAX_BLOCK))) for _ in range(2)]
    assert group.join(30)
    assert [one.value for one in both] == [len(data)] * 2
    world.close()
