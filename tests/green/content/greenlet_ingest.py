"""Tests ingesting directories: wide and deep trees, and a client that disconnects midway."""

import contextlib
import time
from collections.abc import Iterator

import pytest

from p2pfs import errors, green
from p2pfs.content.ingest import MAX_SMALL_IN_FLIGHT, Ingest, PendingDirectory
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.import_profile import Profile
from tests.green.world import ScriptedCluster

WAIT_S = 60.0


@pytest.fixture
def world() -> Iterator[ScriptedCluster]:
    world = ScriptedCluster(3)
    yield world
    world.close()


@pytest.fixture
def work(world: ScriptedCluster) -> Iterator[Ingest]:
    with contextlib.closing(Ingest(world.local, world.replicator, world.buffers, Profile(), 2, lambda: 2)) as work:
        yield work


def send_folders(work: Ingest, count: int, roots: list[DagLink]) -> None:
    """Send a directory with `count` subdirectories. The even ones are empty and the odd ones hold a small file."""
    root = PendingDirectory(work, roots.append)
    for number in range(count):
        folder = PendingDirectory(work, root.expect(b"%d" % number))
        if number % 2:
            work.small_file(b"%d" % number, folder.expect(b"file"))
        folder.close()
    root.close()


def test_folders_apply_backpressure_and_abort_is_prompt(
    world: ScriptedCluster, work: Ingest
) -> None:
    for peer in world.peers.values():
        peer.hangs = True
    with contextlib.closing(green.Group("client")) as client:
        sender = client.spawn("sender", send_folders, work, 20 * MAX_SMALL_IN_FLIGHT, [])
        sender.join(0.5)
        assert not sender.ready()
        assert len(work._group) <= 2 * MAX_SMALL_IN_FLIGHT
        started = time.monotonic()
        work.fail("progress", errors.Unreachable("the client went away"))
        sender.join(WAIT_S)
    work.close()
    assert time.monotonic() - started < 30, "the members hang for a minute"


def test_abort_wakes_buffer_waiter(world: ScriptedCluster, work: Ingest) -> None:
    taken = [world.buffers.acquire() for _ in range(world.buffers.limit)]
    with contextlib.closing(green.Group("client")) as client:
        sender = client.spawn("sender", work.buffer)
        green.sleep(0)
        work.fail("progress", errors.Unreachable("the client went away"))
        sender.join(10.0)
        assert sender.ready()
    for view in taken:
        world.buffers.release(view)
    assert world.buffers.in_use == 0


@pytest.mark.trouble
def test_wide_directory_uses_bounded_greenlets(work: Ingest) -> None:
    roots: list[DagLink] = []
    peak, spawn = 0, work.spawn

    def count(*args: object) -> None:
        nonlocal peak
        spawn(*args)  # type: ignore[arg-type]
        peak = max(peak, len(work._group))

    work.spawn = count  # type: ignore[method-assign, assignment]
    send_folders(work, 10 * MAX_SMALL_IN_FLIGHT, roots)
    work.join()
    assert len(roots) == 1 and work.blocks > 10 * MAX_SMALL_IN_FLIGHT
    assert peak <= 2 * MAX_SMALL_IN_FLIGHT


def test_deep_tree_completes_with_last_entry(work: Ingest) -> None:
    roots: list[DagLink] = []
    folders = [PendingDirectory(work, roots.append)]
    for _ in range(500):
        folders.append(PendingDirectory(work, folders[-1].expect(b"deeper")))
    file_done = folders[-1].expect(b"file")
    for folder in reversed(folders):
        folder.close()
    work.small_file(b"last", file_done)
    work.join()
    assert len(roots) == 1


def test_small_files_are_batched_and_deduplicated(world: ScriptedCluster) -> None:
    def store(first: int, is_dry: bool = False) -> Ingest:
        """Store 100 small files whose contents are numbered from `first`."""
        with contextlib.closing(
            Ingest(world.local, world.replicator, world.buffers, Profile(), 2, lambda: 2, is_dry)
        ) as work:
            folder = PendingDirectory(work, lambda link: None)
            for number in range(first, first + 100):
                work.small_file(b"%d" % number * 100, folder.expect(b"%d" % number))
            folder.close()
            work.join()
            return work

    peers = world.peers.values()
    assert store(0, is_dry=True).new_blocks == 101
    assert sum(peer.puts for peer in peers) == 0
    assert store(0).new_blocks == 101
    assert sum(peer.messages for peer in peers) <= 10
    sent = sum(peer.puts for peer in peers)
    assert sent > 100, "each has its share of 200 copies, and the directory"
    again = store(0)
    assert (again.blocks, again.new_blocks) == (101, 0)
    assert sum(peer.puts for peer in peers) == sent
    assert store(0, is_dry=True).new_blocks == 0
    assert store(50).new_blocks == 51


def test_small_files_roll_back_when_full(
    world: ScriptedCluster, work: Ingest
) -> None:
    for peer in world.peers.values():
        peer.refuses = errors.NoSpace("full")
    for number in range(100):
        work.small_file(b"%d" % number * 100, lambda link: None)
    with pytest.raises(errors.NoSpace, match="full"):
        work.join()
    assert world.local.usage().blocks > 0
    work.roll_back()
    assert world.local.usage().blocks == 0
