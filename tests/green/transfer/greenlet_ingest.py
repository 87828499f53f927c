"""Tests ingesting directories: wide and deep trees, and a client that disconnects midway."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

import pytest

from p2pfs import errors, green
from p2pfs.core.ipld.balanced import Link
from p2pfs.core.ipld.profile import Profile
from p2pfs.node.transfer.ingest import Folder, Ingest
from p2pfs.node.transfer.small_writes import MAX_SMALL_IN_FLIGHT
from tests.green.world import World

WAIT_S = 60.0


@pytest.fixture
def world() -> Iterator[World]:
    world = World(3)
    yield world
    world.close()


@pytest.fixture
def work(world: World) -> Iterator[Ingest]:
    with contextlib.closing(Ingest(world.local, world.replicator, world.buffers, Profile(), 2, lambda: 2)) as work:
        yield work


def send_folders(work: Ingest, count: int, roots: list[Link]) -> None:
    """Send a directory with `count` subdirectories. The even ones are empty and the odd ones hold a small file."""
    root = Folder(work, roots.append)
    for number in range(count):
        folder = Folder(work, root.expect(b"%d" % number))
        if number % 2:
            work.small_file(b"%d" % number, folder.expect(b"file"))
        folder.close()
    root.close()


def test_folders_wait_for_those_before_them_and_a_store_that_is_given_up_ends_at_once(
    world: World, work: Ingest
) -> None:
    for peer in world.peers.values():
        peer.hangs = True
    with contextlib.closing(green.Group("client")) as client:
        sender = client.spawn("sender", send_folders, work, 20 * MAX_SMALL_IN_FLIGHT, [])
        sender.join(0.5)
        assert not sender.ready()
        assert len(work._group) <= 2 * MAX_SMALL_IN_FLIGHT
        begun = time.monotonic()
        work.fail("progress", errors.Unreachable("the client went away"))
        sender.join(WAIT_S)
    work.close()
    assert time.monotonic() - begun < 30, "the members hang for a minute"


def test_who_waits_for_a_buffer_finds_out_that_the_store_was_given_up(world: World, work: Ingest) -> None:
    taken = [world.buffers.take() for _ in range(world.buffers.count)]
    with contextlib.closing(green.Group("client")) as client:
        sender = client.spawn("sender", work.buffer)
        green.sleep(0)
        work.fail("progress", errors.Unreachable("the client went away"))
        sender.join(10.0)
        assert sender.ready()
    for view in taken:
        world.buffers.give(view)
    assert world.buffers.in_use == 0


def test_any_number_of_folders_becomes_one(work: Ingest) -> None:
    roots: list[Link] = []
    most, spawn = 0, work.spawn

    def count(*args: object) -> None:
        nonlocal most
        spawn(*args)  # type: ignore[arg-type]
        most = max(most, len(work._group))

    work.spawn = count  # type: ignore[method-assign, assignment]
    send_folders(work, 10 * MAX_SMALL_IN_FLIGHT, roots)
    work.join()
    assert len(roots) == 1 and work.blocks > 10 * MAX_SMALL_IN_FLIGHT
    assert most <= 2 * MAX_SMALL_IN_FLIGHT


def test_a_folder_in_five_hundred_others_is_done_by_its_last_entry(work: Ingest) -> None:
    roots: list[Link] = []
    folders = [Folder(work, roots.append)]
    for _ in range(500):
        folders.append(Folder(work, folders[-1].expect(b"deeper")))
    file_done = folders[-1].expect(b"file")
    for folder in reversed(folders):
        folder.close()
    work.small_file(b"last", file_done)
    work.join()
    assert len(roots) == 1


def test_small_files_travel_in_few_messages_and_those_that_are_there_not_at_all(world: World) -> None:
    def store(first: int, is_dry: bool = False) -> Ingest:
        """Store 100 small files whose contents are numbered from `first`."""
        with contextlib.closing(
            Ingest(world.local, world.replicator, world.buffers, Profile(), 2, lambda: 2, is_dry)
        ) as work:
            folder = Folder(work, lambda link: None)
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


def test_a_store_of_small_files_that_finds_no_room_says_so_and_takes_back_what_it_wrote(
    world: World, work: Ingest
) -> None:
    for peer in world.peers.values():
        peer.refuses = errors.NoSpace("full")
    for number in range(100):
        work.small_file(b"%d" % number * 100, lambda link: None)
    with pytest.raises(errors.NoSpace, match="full"):
        work.join()
    assert world.local.usage().blocks > 0
    work.take_back()
    assert world.local.usage().blocks == 0
