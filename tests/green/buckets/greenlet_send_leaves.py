"""Tests writing batches of leaves to sockets, from the local disk and from scripted peers."""

import random
import socket
from collections.abc import Iterator

import pytest

from p2pfs import green
from p2pfs.buckets.handlers import read_objects
from p2pfs.buckets.handlers.read_objects import LeafRange, leaves_at_hand, write_each
from p2pfs.content.reading.runs import RunReader
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from tests.green.world import ScriptedCluster

SIZE = 100_000


@pytest.fixture
def world() -> Iterator[ScriptedCluster]:
    world = ScriptedCluster(4)
    yield world
    world.close()


def leaf(world: ScriptedCluster, where: str, size: int = SIZE) -> bytes:
    data = random.randbytes(size)
    if where == "local":
        world.local.put(multihash(SHA2_256, data), memoryview(data))
    for peer in world.peers.values() if where == "remote" else ():
        peer.blocks[multihash(SHA2_256, data)] = data
    return data


def send(world: ScriptedCluster, leaves: list[bytes], start: int = 0, gone: int | None = None) -> list[bytes]:
    """Send each leaf to a client that does not read meanwhile, and return what each has received."""
    pairs = [socket.socketpair() for _ in leaves]
    if gone is not None:
        pairs[gone][1].close()
    ranges = []
    for data, (ours, _) in zip(leaves, pairs, strict=True):
        ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * SIZE)
        ranges.append(LeafRange(CID(RAW, multihash(SHA2_256, data)), len(data), start, len(data)))
    runs = RunReader(world.local, world.fetcher, green.Group("test"))
    with green.deadline(10, "sending leaves"), leaves_at_hand(runs, world.paced, ranges) as found:
        sent = write_each([ours.fileno() for ours, _ in pairs], found)
    received = []
    for index, (ours, theirs) in enumerate(pairs):
        ours.close()
        received.append(b"" if index == gone else b"".join(iter(lambda sock=theirs: sock.recv(SIZE), b"")))
        theirs.close()
    assert sent == list(map(len, received))
    return received


@pytest.mark.parametrize("lies", [False, True])
def test_each_client_gets_its_verified_range(world: ScriptedCluster, lies: bool) -> None:
    leaves = [leaf(world, where) for where in ["remote", "local", "remote"] * 4]
    leaves += leaves[:2]
    world.peers["n0"].lies = lies
    assert send(world, leaves, start=7) == [data[7:] for data in leaves]


def test_a_batch_asks_each_member_once(world: ScriptedCluster) -> None:
    leaves = [leaf(world, "remote") for _ in range(12)]
    assert send(world, leaves + leaves[:4]) == leaves + leaves[:4]
    assert max(it.messages for it in world.peers.values()) == 1


@pytest.mark.parametrize("where", ["local", "remote"])
def test_slow_and_disconnected_clients_hold_nobody_up(world: ScriptedCluster, where: str) -> None:
    leaves = [leaf(world, where, 10 * SIZE), leaf(world, where), leaf(world, where)]
    slow, gone, usual = send(world, leaves, gone=1)
    assert 0 < len(slow) < len(leaves[0]) and leaves[0].startswith(slow)
    assert (gone, usual) == (b"", leaves[2])


@pytest.mark.parametrize("hangs", [False, True])
def test_missing_and_late_leaves_are_left_out(
    world: ScriptedCluster, hangs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_objects, "FETCH_TIMEOUT_S", 0.05)
    leaves = [leaf(world, "remote" if hangs else "nowhere"), leaf(world, "local")]
    for peer in world.peers.values():
        peer.hangs = hangs
    assert send(world, leaves) == [b"", leaves[1]]
    assert not len(world.fetcher._group), "nothing may write into the buffer after its release"
