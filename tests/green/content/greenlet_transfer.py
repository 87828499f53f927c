"""Tests replication, hedged reads, ingest and buffer pools against scripted peers."""

import errno
import hashlib
import mmap
import os
import random
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfs import errors, green
from p2pfs.content.ingest import Ingest
from p2pfs.content.leaf_ingest import FileIngest
from p2pfs.content.reading.reader import Reader
from p2pfs.content.replicate import MAX_HAVE_MISSES
from p2pfs.content.upload import Uploads
from p2pfs.disks import buffers
from p2pfs.disks.buffers import BufferPool
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.ipld.unixfs import encode_attributes
from p2pfs.formats.redundancy import Redundancy
from p2pfs.transfers import file_download
from p2pfs.transfers.file_download import FileDownload, fetch_into
from p2pfs.transfers.file_sources import add_descriptor, add_stream
from p2pfs.transfers.intake import BytesSource
from tests.green.trickle import Trickle
from tests.green.world import ScriptedCluster, block_owned_by_others, ignore_token
from tests.unit.formats.ipld.dags import BlockDict, add_file

MIB = 1024 * 1024


@pytest.fixture
def world() -> Iterator[ScriptedCluster]:
    world = ScriptedCluster(5)
    yield world
    world.close()


def test_a_block_comes_from_an_owner(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    world.peers[world.owners(cid)[1]].blocks[cid.multihash] = data
    assert world.fetch(cid) == data


def test_a_hanging_owner_is_hedged_and_no_buffer_is_lost(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    for id in world.owners(cid):
        world.peers[id].blocks[cid.multihash] = data
    world.peers[world.owners(cid)[0]].hangs = True
    world.peers[world.owners(cid)[0]].mean_transfer_s = 0.001  # it would be the first choice
    begin = time.monotonic()
    assert world.fetch(cid) == data
    assert time.monotonic() - begin < 5


def test_wrong_bytes_are_not_returned_and_the_liar_is_named(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    liar, honest = (world.peers[id] for id in world.owners(cid))
    liar.blocks[cid.multihash] = honest.blocks[cid.multihash] = data
    liar.lies, liar.mean_transfer_s = True, 0.0001
    assert world.fetch(cid) == data
    assert "wrong bytes" in liar.last_error
    assert liar.is_avoided
    honest.lies = True
    with pytest.raises(errors.Corrupt, match="damaged replicas on"):
        world.fetch(cid)


def test_block_on_non_owner_is_found(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    other = next(id for id in world.peers if id not in world.owners(cid))
    world.peers[other].blocks[cid.multihash] = data
    assert world.fetch(cid) == data


def test_unavailable_names_unresponsive_members(world: ScriptedCluster) -> None:
    cid, _ = block_owned_by_others(world)
    world.peers["n0"].refuses = errors.Unreachable("gone")
    with pytest.raises(errors.Unavailable, match="3 of 4 other members do not have it; no answer from n0"):
        world.fetch(cid)


def test_a_put_goes_to_the_owners_and_past_those_that_fail(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    first, second = world.owners(cid)
    copies = world.replicator.put(cid, memoryview(data), 2, 2, ignore_token)
    assert set(copies.holders) == {first, second}
    assert copies.is_new
    assert not world.replicator.put(cid, memoryview(data), 2, 2, ignore_token).is_new
    cid, data = block_owned_by_others(world)
    first, second, third = world.owners(cid, 3)
    world.peers[first].refuses = errors.NoSpace("full")
    copies = world.replicator.put(cid, memoryview(data), 2, 2, ignore_token)
    assert set(copies.holders) == {second, third}


def test_a_put_without_quorum_says_why(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    for peer in world.peers.values():
        peer.refuses = errors.Unreachable("gone")
    with pytest.raises(errors.TooFewNodes, match="1 of the 2 nodes needed"):
        world.replicator.put(cid, memoryview(data), 2, 2, ignore_token)
    for peer in world.peers.values():
        peer.refuses = errors.NoSpace("full")
    with pytest.raises(errors.NoSpace):
        world.replicator.put(cid, memoryview(data), 2, 2, ignore_token)


FIXED = Profile().with_chunk(1024)
FASTCDC = Profile("fastcdc", 16 * 1024, 4096, 64 * 1024, max_links=8, is_fixed=False)


def ingest(world: ScriptedCluster, profile: Profile = FIXED) -> Ingest:
    """Return an `Ingest`, by default with small leaves."""
    return Ingest(world.local, world.replicator, world.buffers, profile, 2, lambda: 2)


@pytest.mark.parametrize("size", [0, 1, 1023, 1024, 1025, 10_000, 300_000])
def test_a_stream_becomes_leaves_in_order_on_two_nodes_each(world: ScriptedCluster, size: int) -> None:
    data = random.randbytes(size)
    work = ingest(world)
    file = FileIngest(work, wants_sha256=True)
    add_stream(file, Trickle(data), world.intake())
    link, _ = file.finish()
    work.join()
    assert link.size == size
    assert work.min_replicas == 2
    work.close()


@pytest.mark.trouble
@pytest.mark.parametrize("size", [0, 1, 4096, 4097, 300_000, 2 * MIB, 5 * MIB + 1])
def test_fastcdc_cid_is_same_for_descriptor_and_stream(
    world: ScriptedCluster, tmp_path: Path, size: int
) -> None:
    data = random.randbytes(size)
    path = tmp_path / "file"
    path.write_bytes(data)
    expected = add_file([data], FASTCDC, BlockDict(), keeps=False)
    work = ingest(world, FASTCDC)
    file, stream = FileIngest(work, wants_sha256=True), FileIngest(work, wants_sha256=True)
    with path.open("rb") as opened:
        add_descriptor(file, opened.fileno(), b"file")
    add_stream(stream, BytesSource(data), world.intake())
    sha256 = hashlib.sha256(data).hexdigest()
    assert file.finish() == stream.finish() == (expected, sha256)
    work.join()
    assert world.buffers.in_use == world.paced.in_use == 0
    work.close()


def test_closing_an_ingest_just_as_a_file_gets_a_buffer_loses_none(world: ScriptedCluster, tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(random.randbytes(10_000))
    for turns in range(4):
        work, taken = ingest(world), world.buffers.acquire_many(world.buffers.limit)
        with path.open("rb") as opened:
            work.spawn("file", add_descriptor, FileIngest(work, False), opened.fileno(), b"file")
            while not world.buffers.is_contended():
                green.sleep(0.001)
            for view in taken:
                world.buffers.release(view)
            for _ in range(turns):
                green.sleep(0)
            work.close()
        assert world.buffers.in_use == 0


def test_closing_an_ingest_while_a_tiny_file_is_read_loses_no_buffer(world: ScriptedCluster, tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(b"tiny")
    work = ingest(world)
    file = FileIngest(work, False, attributes=encode_attributes(0o644, (0, 0)))
    with path.open("rb") as opened:
        work.spawn("file", file.add, work.buffer(), 4, (opened.fileno(), 0))
        work.close()
    assert world.buffers.in_use == 0


def test_holes_are_neither_read_nor_fetched_and_stay_holes(
    world: ScriptedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sparse, back = tmp_path / "sparse", tmp_path / "back"
    with sparse.open("wb") as opened:
        opened.truncate(20 * MIB)
        opened.seek(7 * MIB + 5)
        opened.write(b"data")
    dense = add_file([sparse.read_bytes()], Profile(), BlockDict(), keeps=False)
    read: list[int] = []
    preadv, take = os.preadv, Ingest.hash_and_store_leaf
    monkeypatch.setattr(os, "preadv", lambda fd, views, at: read.append(at) or preadv(fd, views, at))
    placed: list[int] = []
    monkeypatch.setattr(
        Ingest, "hash_and_store_leaf", lambda self, data, at: placed.append(at[1]) or take(self, data, at)
    )
    work = ingest(world, Profile())
    file = FileIngest(work, wants_sha256=True)
    with sparse.open("rb") as opened:
        add_descriptor(file, opened.fileno(), b"sparse")
        assert opened.tell() == 0
    link, sha256 = file.finish()
    work.join()
    work.close()
    assert (link, read, work.bytes, work.blocks) == (dense, [7 * MIB], 20 * MIB, 21)
    assert sha256 == hashlib.sha256(sparse.read_bytes()).hexdigest()
    assert sorted(placed) == [0, 7 * MIB, 8 * MIB], "one leaf of a hole stands for all"
    reader = Reader(world.local, world.fetcher, world.buffers, world.paced)
    for is_again in (False, True):
        transfer = FileDownload()
        with back.open("r+b" if is_again else "w+b") as opened:
            fetch_into(reader, link.cid, opened.fileno(), transfer)
        assert transfer.bytes == 20 * MIB
        assert back.read_bytes() == sparse.read_bytes()
        assert back.stat().st_blocks * 512 <= MIB
    with back.open("r+b") as opened:  # an earlier download left other bytes where the hole is
        opened.write(b"x" * 2 * MIB)
        opened.flush()
        fetch_into(reader, link.cid, opened.fileno(), FileDownload())
    assert back.read_bytes() == sparse.read_bytes()
    reader.close()


@pytest.mark.parametrize("is_shared", [False, True])
def test_bucket_stores_share_have_statistics(world: ScriptedCluster, is_shared: bool) -> None:
    settings = SimpleNamespace(
        replicas=2, parity="off", write_quorum=2, chunker="fixed-1MiB", hash="sha2-256", gc_grace=3600
    )
    uploads = Uploads(
        SimpleNamespace(quorum=int, cap_replicas=int, life=0), world.replicator, SimpleNamespace(here=world), None,
        world.buffers, lambda: SimpleNamespace(cluster=settings, storage=settings), int, float,
    )
    for _ in range(MAX_HAVE_MISSES * len(world.peers)):  # each block goes to at least one peer
        with closing(uploads.open_upload(Redundancy.of_replicas(2), is_one_of_many=is_shared).ingest) as work:
            file = FileIngest(work, wants_sha256=False)
            add_stream(file, BytesSource(random.randbytes(100_000)), world.intake())
            file.finish()
            work.join()
    assert all(map(uploads._shared_predictor.should_query, world.peers)) != is_shared
    assert (world.buffers.in_use, world.paced.in_use) == (0, 0)


def fetched(world: ScriptedCluster, data: bytes, path: Path) -> bytes:
    work = ingest(world, Profile())
    file = FileIngest(work, wants_sha256=False)
    (source := path.with_suffix(".source")).write_bytes(data)
    with source.open("rb") as opened:
        add_descriptor(file, opened.fileno(), b"source")
    link, _ = file.finish()
    work.join()
    work.close()
    with closing(Reader(world.local, world.fetcher, world.buffers, world.paced)) as reader, path.open("w+b") as opened:
        fetch_into(reader, link.cid, opened.fileno(), FileDownload())
    return path.read_bytes()


@pytest.mark.parametrize(("mib", "steps"), [(3, []), (4, ["sync"]), (5, ["sync", os.POSIX_FADV_DONTNEED])])
def test_download_is_flushed_and_large_one_evicted(
    world: ScriptedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mib: int, steps: list[object]
) -> None:
    monkeypatch.setattr(file_download, "FLUSH_BYTES", 4 * MIB)
    monkeypatch.setattr(file_download, "CACHED_BYTES", 4 * MIB)
    taken: list[object] = []
    monkeypatch.setattr(os, "fdatasync", lambda fd: taken.append("sync"))
    monkeypatch.setattr(os, "posix_fadvise", lambda fd, start, length, advice: taken.append(advice))
    data = random.randbytes(mib * MIB)
    assert fetched(world, data, tmp_path / "back") == data
    assert taken == steps


def test_a_flush_holds_no_buffer(world: ScriptedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    held: list[int] = []
    monkeypatch.setattr(file_download, "FLUSH_BYTES", 2 * MIB)
    monkeypatch.setattr(os, "fdatasync", lambda fd: held.append(world.buffers.in_use))
    fetched(world, random.randbytes(2 * MIB), tmp_path / "back")
    assert held == [0]


def test_a_flush_that_fails_ends_the_fetch(
    world: ScriptedCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(fd: int) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(file_download, "FLUSH_BYTES", 2 * MIB)
    monkeypatch.setattr(os, "fdatasync", fail)
    with pytest.raises(errors.NoSpace, match="cannot write the output file: Input/output error"):
        fetched(world, random.randbytes(2 * MIB), tmp_path / "back")


def test_a_file_that_became_shorter_is_refused_and_its_buffers_are_given_back(
    world: ScriptedCluster, tmp_path: Path
) -> None:
    path = tmp_path / "file"
    path.write_bytes(bytes(5 * MIB))
    work = ingest(world, FASTCDC)
    file = FileIngest(work, wants_sha256=False)
    fd = os.open(path, os.O_RDONLY)
    shorten = green.Group("shorten")
    shorten.spawn("truncate", os.truncate, path, 3 * MIB)
    with pytest.raises(errors.Refused, match="/file' became shorter"), work.source(fd):
        add_descriptor(file, fd, b"file")
    os.fstat(fd)  # still open, since other leaves may be reading from it
    work.close()
    assert world.buffers.in_use == 0
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(fd)


def test_failed_store_frees_buffers_and_rolls_back(world: ScriptedCluster) -> None:
    work = ingest(world)
    for peer in world.peers.values():
        peer.refuses = errors.NoSpace("full")
    file = FileIngest(work, wants_sha256=True)

    def run() -> None:
        add_stream(file, Trickle(random.randbytes(200_000)), world.intake())
        file.finish()

    with pytest.raises(errors.NoSpace):
        run()
    work.roll_back()
    work.close()
    assert world.local.usage().blocks == 0


def test_buffers_are_granted_fifo() -> None:
    pool = BufferPool("test", 4 * MIB)
    mine = [pool.acquire(), pool.acquire()]
    got: list[memoryview] = []
    group = green.Group("waiters")
    group.spawn("waiter", lambda: got.append(pool.acquire(5)))
    green.sleep(0)
    pool.release(mine.pop())
    assert pool.try_acquire() is None
    assert group.join(30)
    assert len(got) == 1
    with pytest.raises(errors.Busy):
        pool.acquire(0.01)
    pool.release(got.pop())
    pool.release(mine.pop())
    assert pool.in_use == 0


def test_killed_waiter_does_not_block_pool() -> None:
    pool = BufferPool("test", 4 * MIB)
    mine = [pool.acquire(), pool.acquire()]
    group = green.Group("waiters")
    group.spawn("waiter", pool.acquire, 5)
    green.sleep(0)
    pool.release(mine.pop())  # handed over, but its greenlet has not run yet
    group._group.kill()
    pool.release(mine.pop())
    assert pool.in_use in (0, 1)
    with pool.buffer(1):
        pass


def test_allocation_failure_leaks_no_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = BufferPool("test", 4 * MIB)

    def refuse(*_: int) -> None:
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    with monkeypatch.context() as patch:
        patch.setattr(mmap, "mmap", refuse)
        for _ in range(2 * pool.limit):
            with pytest.raises(errors.Busy, match="no memory"):
                pool.acquire(0.01)
    views = [pool.acquire(0.01) for _ in range(pool.limit)]
    for view in views:
        pool.release(view)
    assert pool.in_use == 0


def test_client_gets_at_most_half_of_pool() -> None:
    pool = BufferPool("test", 8 * MIB)
    mine, yours = pool.share_for("mine"), pool.share_for("yours")
    taken = [mine.acquire() for _ in range(2)]
    assert pool.share_for("mine").try_acquire() is None, "on another connection, too"
    with pytest.raises(errors.Busy, match="one client"):
        mine.acquire(0.01)
    theirs, local = yours.acquire(), pool.share_for(None).acquire()
    with pytest.raises(errors.Busy):
        yours.acquire(0.01)
    pool.release(local)
    mine.release(taken.pop())
    with mine.buffer(), yours.buffer(1):
        pass
    mine.release(taken.pop())
    yours.release(theirs)
    assert pool.in_use == 0


@pytest.fixture
def shared(world: ScriptedCluster) -> Iterator[tuple[Reader, list[CID]]]:
    """A reader with four buffers, at most two per client, and twenty local blocks."""
    reader = Reader(world.local, world.fetcher, world.buffers, BufferPool("paced", 8 * MIB))
    blocks = [random.randbytes(1000) for _ in range(20)]
    cids = [CID(RAW, multihash(SHA2_256, data)) for data in blocks]
    for cid, data in zip(cids, blocks, strict=True):
        world.local.put(cid.multihash, memoryview(data))
    yield reader, cids
    assert reader._paced.in_use == 0
    reader.close()


def test_readers_of_one_client_share_buffers(shared: tuple[Reader, list[CID]]) -> None:
    reader, cids = shared
    order: list[str] = []

    def read(name: str) -> None:
        for _ in reader.in_order(cids, reader.read_ahead("x")):
            order.append(name)
            green.sleep(0)

    readers = green.Group("readers")
    readers.spawn("first", read, "first")
    green.sleep(0)
    readers.spawn("second", read, "second")
    assert readers.join(30)
    assert len(order) == 2 * len(cids)
    assert order.index("second") < len(cids)


def test_read_ahead_starts_small_and_can_be_stopped(shared: tuple[Reader, list[CID]]) -> None:
    reader, cids = shared
    ahead = reader.read_ahead()
    blocks = reader.in_order(cids, ahead)
    assert (next(blocks)[0], reader._paced.in_use) == (cids[0], 1)
    assert (next(blocks)[0], reader._paced.in_use) == (cids[1], 3)
    assert [(ahead.stop(), next(blocks)[0]) for _ in range(2)] == [(True, cids[2]), (True, cids[3])]
    assert (ahead.stop(), reader._paced.in_use) == (False, 3), "a run keeps its buffers to its end"
    blocks.close()
    assert reader._paced.in_use == 0
    assert [cid for cid, _ in reader.in_order(cids, ahead)] == cids


def test_a_long_queue_for_buffers_is_overload(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffers, "OVERLOAD_S", 0.0)
    pool, waiters = BufferPool("test", 4 * MIB), green.Group("test")
    with pool.buffer(), pool.buffer():
        pool.refuse_overload()
        waiters.spawn("waiter", lambda: pool.release(pool.acquire()))
        green.sleep(0)
        with pytest.raises(errors.Busy, match="overloaded"):
            pool.refuse_overload()
    assert waiters.join(30)
    pool.refuse_overload()


def test_failing_source_leaks_no_buffer(world: ScriptedCluster) -> None:
    reader = Reader(world.local, world.fetcher, world.buffers, world.paced)
    data = random.randbytes(1000)
    cid = CID(RAW, multihash(SHA2_256, data))
    world.local.put(cid.multihash, memoryview(data))

    def source() -> Iterator[CID]:
        yield cid
        raise errors.NotFound("a branch is missing")

    for _ in range(5):
        with pytest.raises(errors.NotFound):
            list(reader.in_order(source()))
    assert reader._group.join(30)  # buffers of reads in flight are returned when those finish
    assert world.paced.in_use == 0
    reader.close()


def test_failover_works_without_spare_buffer(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    for id in world.owners(cid):
        world.peers[id].blocks[cid.multihash] = data
    hanging = world.peers[world.owners(cid)[0]]
    hanging.mean_transfer_s = 0.0001
    hanging.refuses = errors.DeadlinePassed("it hangs")
    taken = [world.buffers.acquire() for _ in range(world.buffers.limit - 1)]
    assert world.fetch(cid) == data
    for view in taken:
        world.buffers.release(view)


def test_cancelled_put_releases_buffer(world: ScriptedCluster) -> None:
    cid, data = block_owned_by_others(world)
    for id in world.owners(cid):
        world.peers[id].hangs = True
    group = green.Group("putter")
    view = memoryview(bytearray(data))
    group.spawn("put", world.replicator.put, cid, view, 2, 2, ignore_token)
    assert any(world.peers[id].was_called.wait(30) for id in world.owners(cid))
    group.close()
    view.release()  # raises if the buffer is still exported
