"""Tests that a long store renews the leases of its blocks, and notices when one is gone."""

import random
import time
from collections.abc import Iterator

import pytest

from p2pfs import errors, green
from p2pfs.content import block_leases
from p2pfs.content.block_leases import LeaseRenewal
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash
from tests.green.world import ScriptedCluster, ScriptedPeer

DEADLINE_S = 30.0


class RecordingPeer(ScriptedPeer):
    """A peer that records its HAVE requests and renewed blocks."""

    def __init__(self, peer: ScriptedPeer) -> None:
        super().__init__(peer.member)
        self.renewed: list[Multihash] = []
        self.have_calls = 0

    def have(self, mode: str, cids: list[CID]) -> list[bool]:
        assert mode == "renew"
        self.have_calls += 1
        found = super().have(mode, cids)
        self.renewed += [cid.multihash for cid, is_here in zip(cids, found, strict=True) if is_here]
        return found


@pytest.fixture
def world() -> Iterator[ScriptedCluster]:
    world = ScriptedCluster(5)
    world.peers = {id: RecordingPeer(peer) for id, peer in world.peers.items()}
    world.cluster.peers._peers.update(world.peers)
    yield world
    world.close()


def recording_peer(world: ScriptedCluster, id: str) -> RecordingPeer:
    peer = world.peers[id]
    assert isinstance(peer, RecordingPeer)
    return peer


def new_block(codec: int = RAW) -> CID:
    return CID(codec, multihash(SHA2_256, random.randbytes(100)))


def put_on(world: ScriptedCluster, cid: CID, *ids: str) -> None:
    """Put the block on these nodes."""
    for id in ids:
        if id == "me":
            world.local.store._blocks[cid.multihash] = b""  # type: ignore[attr-defined]
        else:
            world.peers[id].blocks[cid.multihash] = b""


def renewal(world: ScriptedCluster, every_s: float, failures: list[BaseException]) -> LeaseRenewal:
    return LeaseRenewal(world.local, world.cluster, 2, lambda: every_s, lambda name, error: failures.append(error))


def never(cid: CID) -> None:
    raise AssertionError(f"{cid} has its copies")


def wait_for(condition: object, what: str) -> None:
    end = time.monotonic() + DEADLINE_S
    while not condition():  # type: ignore[operator]
        assert time.monotonic() < end, what
        green.sleep(0.01)


def test_leases_are_renewed_periodically(world: ScriptedCluster) -> None:
    failures: list[BaseException] = []
    work = renewal(world, 0.1, failures)
    leaf, branch = new_block(), new_block(DAG_PB)
    others = list(world.peers)
    owners = [id for id in world.owners(leaf, 5) if id != "me"][:2]
    put_on(world, leaf, *owners)
    put_on(world, branch, *others)
    work.add(leaf)
    work.add(branch)
    for id in others:
        wait_for(lambda id=id: recording_peer(world, id).renewed.count(branch.multihash) >= 2, f"{id}: the branch")
    for id in owners:
        wait_for(lambda id=id: recording_peer(world, id).renewed.count(leaf.multihash) >= 2, f"{id}: the leaf")
    assert not failures
    assert work.finish(2, never) == 2
    work.close()


def test_shorter_grace_takes_effect_at_once(world: ScriptedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(block_leases, "POLL_S", 0.02)
    grace_s, polls = [3600.0], [0]

    def every_s() -> float:
        polls[0] += 1
        return block_leases.interval_s(grace_s[0])

    work = LeaseRenewal(world.local, world.cluster, 2, every_s, lambda *_: None)
    leaf = new_block()
    owner = next(id for id in world.owners(leaf, 5) if id != "me")
    put_on(world, leaf, owner)
    work.add(leaf)
    wait_for(lambda: polls[0] >= 3, "it looks whether it is time")
    assert not recording_peer(world, owner).renewed
    grace_s[0] = 0.4
    wait_for(lambda: len(recording_peer(world, owner).renewed) >= 3, "it is renewed, again and again")
    grace_s[0] = 3600.0
    assert work.finish(1, never) is None
    work.close()


@pytest.mark.parametrize(("grace_s", "every_s"), [(24 * 3600.0, 600.0), (60.0, 15.0), (0.0, 0.25)])
def test_renewal_interval(grace_s: float, every_s: float) -> None:
    assert block_leases.interval_s(grace_s) == every_s


def test_any_replica_counts_and_none_fails_store(world: ScriptedCluster) -> None:
    failures: list[BaseException] = []
    work = renewal(world, 60.0, failures)
    leaf = new_block()
    last = [id for id in world.owners(leaf, 5) if id != "me"][-1]
    put_on(world, leaf, last)
    work.add(leaf)
    assert work.finish(1, never) is None  # the store was short, so no peer is asked
    assert not any(recording_peer(world, id).have_calls for id in world.peers)
    assert work.renew() == 1
    world.peers[last].blocks.clear()
    with pytest.raises(errors.TooFewNodes, match=f"the first is {leaf}; store it again, what is there"):
        work.renew()
    work.close()


def test_a_block_that_is_gone_ends_the_store_at_once(world: ScriptedCluster) -> None:
    failures: list[BaseException] = []
    work = renewal(world, 0.05, failures)
    work.add(new_block())
    wait_for(lambda: failures, "it is noticed")
    assert isinstance(failures[0], errors.TooFewNodes)
    work.close()


def test_unresponsive_peer_is_queried_once_per_round(world: ScriptedCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(block_leases, "HAVE_BATCH", 2)
    work = renewal(world, 60.0, [])
    for _ in range(40):
        branch = new_block(DAG_PB)
        put_on(world, branch, "n1", "n2", "n3")
        work.add(branch)
    world.peers["n0"].refuses = errors.DeadlinePassed("no answer")
    assert work.renew() == 3
    assert recording_peer(world, "n0").have_calls == 1
    assert recording_peer(world, "n1").have_calls == 20
    work.close()


def test_block_list_spills_to_disk(
    world: ScriptedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(block_leases, "MEMORY_BYTES", 100 * block_leases.RECORD_BYTES)
    work = renewal(world, 60.0, [])
    for _ in range(3000):
        leaf = new_block()
        put_on(world, leaf, "n1", "n2")
        work.add(leaf)
    work.add(CID(RAW, b"\0\x01x"))  # an identity CID, which has no block
    assert work._size == 3000 * block_leases.RECORD_BYTES
    assert work._rows._rolled  # type: ignore[attr-defined]
    assert work.renew() == 2
    assert len(recording_peer(world, "n1").renewed) == 3000
    work.close()
