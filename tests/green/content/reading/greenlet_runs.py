"""Reads files in runs, from scripted members that are old, hang, lie or lack blocks."""

import os
import random
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from p2pfs import errors, green, metrics
from p2pfs.cluster.peer_client import MAX_LOST_HEDGES
from p2pfs.content import hedged_read
from p2pfs.content.reading import read_ahead, runs
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.content.reading.reader import Reader
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.import_profile import profile
from p2pfs.formats.redundancy import Redundancy
from p2pfs.net.pacing.spool import Spool, SpoolLimits
from p2pfs.protocol.wire import MAX_RUN
from p2pfs.transfers import file_download
from p2pfs.transfers.file_download import FileDownload, fetch_into
from tests.green.content.stripes.ingest_site import LEAF_BYTES, Site, cid_of
from tests.green.world import MIB

LEAVES = [random.Random(f"block {number}").randbytes(LEAF_BYTES) for number in range(8)]
CONTENT = b"".join(LEAVES)


class RunSite(Site):
    def __init__(self, folder: Path) -> None:
        super().__init__(folder, 3)
        self.paced = BufferPool("paced", 16 * MIB)
        self.reader = Reader(self.local, self.fetcher, self.buffers, self.paced)
        self.missed: list[CID] = []
        block = self.fetcher.block
        self.fetcher.block = lambda cid, *args: self.missed.append(cid) or block(cid, *args)

    def root_of(self, leaves: list[bytes], claims: dict[int, int] | None = None) -> CID:
        layout = BalancedLayout(profile())
        for index, data in enumerate(leaves):
            layout.add(DagLink(cid_of(data), size := (claims or {}).get(index, len(data)), size))
        link, (root,) = layout.finish()
        self.local.put(root.cid.multihash, memoryview(root.data))
        for peer in self.peers.values():
            peer.messages = 0
        return link.cid

    def with_parity(self) -> CID:
        with closing(self.ingest(Redundancy(2, 1))) as ingest:
            for data in LEAVES:
                ingest.add_block(cid_of(data), memoryview(data))
            ingest.renew(lambda cid: None)
        self.written = self.stripes_of(ingest)
        return self.root_of(LEAVES)

    def with_replicas(self) -> CID:
        for data in LEAVES:
            for id in self.owners(cid := cid_of(data)):
                self.local.put(cid.multihash, memoryview(data)) if id == "me" else self.peers[id].put_block(cid, data)
        return self.root_of(LEAVES)

    def read(self, root: CID, start: int = 0, stop: int = len(CONTENT)) -> bytes:
        ahead = self.reader.read_ahead(None, self.spool, stop - start)
        with green.deadline(30, "the read"):
            return b"".join(map(bytes, self.reader.stream(root, start, stop, ahead)))

    def close(self) -> None:
        assert self.reader._group.join(30)
        super().close()


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunSite]:
    monkeypatch.setattr(runs, "HEDGE_MIN_S", 30.0)
    with closing(RunSite(tmp_path)) as site:
        yield site


@pytest.fixture(params=["with_parity", "with_replicas"])
def root(request: pytest.FixtureRequest, site: RunSite) -> CID:
    return getattr(site, request.param)()


def test_a_range_takes_one_request_to_each_member_and_few_jobs(site: RunSite, root: CID) -> None:
    site.fetcher.branch(root)
    with mock.patch.object(green.NativePool, "run", autospec=True, side_effect=green.NativePool.run) as run:
        assert site.read(root, 5, len(CONTENT) - 5) == CONTENT[5:-5]
    assert run.call_count <= 3, "a lookup, the local blocks, and the verification"
    assert (max(it.messages for it in site.peers.values()), site.missed) == (1, [])


def test_local_parity_replaces_a_leaf_of_another_member(site: RunSite, monkeypatch: pytest.MonkeyPatch) -> None:
    root, asked = site.with_parity(), []
    assert any(site.local.store.has(it.blocks[2]) for it in site.written)
    for peer in site.peers.values():
        monkeypatch.setattr(peer, "get_run", lambda slots, get=peer.get_run: asked.extend(slots) or get(slots))
    assert (site.read(root), len(asked), site.missed) == (CONTENT, len(site.written), [])


def test_wrong_local_parity_is_quarantined(site: RunSite) -> None:
    root, stored = site.with_parity(), site.local.store._blocks
    for block in stored.keys() & {it.blocks[2] for it in site.written}:
        stored[block] = bytes(LEAF_BYTES), *stored[block][1:]
    assert site.read(root) == CONTENT
    assert site.local.store.quarantined() == len(site.missed) > 0


def with_two_owners(site: RunSite) -> CID:
    """Leave all leaves on both members, and on them alone."""
    root = site.root_of(LEAVES)
    for peer in site.peers.values():
        peer.blocks |= {cid_of(it).multihash: it for it in LEAVES}
        peer.mean_transfer_s = 0.001
    site.cluster.owner_peers = lambda *_: list(site.peers.values())
    return root


def give_up_only_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "HEDGE_MIN_S", 0.01)
    monkeypatch.setattr(hedged_read, "HEDGE_MIN_S", 30.0)
    monkeypatch.setattr(hedged_read, "HEDGE_MAX_S", 30.0)


def test_an_owner_that_lies_is_found_out_although_another_is_cheaper(site: RunSite, monkeypatch) -> None:
    monkeypatch.setattr(runs, "HEDGE_MIN_S", 30.0)
    root, (liar, honest) = with_two_owners(site), site.peers.values()
    liar.lies, liar.mean_transfer_s = True, 0.0011
    assert site.read(root) == CONTENT
    assert (liar.is_avoided, honest.is_avoided) == (True, False)


@pytest.mark.parametrize("late_runs", [1, MAX_LOST_HEDGES])
def test_an_owner_loses_one_hedge_for_each_late_run(site: RunSite, monkeypatch, late_runs: int) -> None:
    give_up_only_runs(monkeypatch)
    root, (late, quick) = with_two_owners(site), site.peers.values()
    site.fetcher.owners, late.hangs = lambda cid: [late], True
    for _ in range(late_runs):
        late.mean_transfer_s = 0.001
        assert site.read(root) == CONTENT
        assert late.mean_transfer_s > 0.001
    assert (late.is_avoided, quick.is_avoided) == (late_runs == MAX_LOST_HEDGES, False)


@pytest.mark.parametrize("is_other_avoided", [False, True])
def test_a_late_owner_is_asked_again_only_before_an_avoided_one(site: RunSite, monkeypatch, is_other_avoided) -> None:
    """With all buffers in use, no hedge could end the wait for the wrong one."""
    give_up_only_runs(monkeypatch)
    root, (late, other) = with_two_owners(site), site.peers.values()
    site.fetcher.owners, late.get_run = lambda cid: [late], lambda slots: green.Event().wait()
    late.mean_transfer_s = 0.0001
    if is_other_avoided:
        other.avoid("it hangs")
    (spared := other if is_other_avoided else late).get_block = mock.Mock(side_effect=errors.Unreachable("asked"))
    assert site.read(root) == CONTENT
    assert site.missed
    spared.get_block.assert_not_called()


def test_short_reads_that_start_together_share_their_requests(site: RunSite, root: CID) -> None:
    def read(data: bytes) -> bool:
        return [bytes(block) for _, block in site.reader.in_order([cid_of(data)])] == [data]

    with closing(green.Group("readers")) as group:
        assert [it.get() for it in [group.spawn("read", read, data) for data in LEAVES]] == [True] * len(LEAVES)
    assert (max(it.messages for it in site.peers.values()), site.missed, site.paced.in_use) == (1, [], 0)


@pytest.mark.parametrize("claimed", [2 * MIB + 1, 1 << 36])
@pytest.mark.parametrize("exists", [True, False])
def test_a_file_is_not_fetched_if_a_leaf_claims_more_than_a_block(site: RunSite, tmp_path, claimed, exists) -> None:
    site.local.put(cid_of(leaf := random.randbytes(2 * MIB)).multihash, memoryview(leaf))
    (path := tmp_path / "out").write_bytes((leaf + b"junk") * exists)
    with open(path, "r+b") as file, pytest.raises(errors.Malformed, match="its parent declares"):
        fetch_into(site.reader, site.root_of([leaf, leaf], {0: claimed}), file.fileno(), FileDownload())


@pytest.mark.parametrize("trouble", ["lies", "is down", "has nothing"])
def test_only_the_blocks_of_a_troubled_member_are_read_one_by_one(site: RunSite, root: CID, trouble: str) -> None:
    for peer in site.peers.values():
        theirs, before = dict(peer.blocks), len(site.missed)
        peer.lies, peer.refuses = trouble == "lies", errors.Unreachable("down") if trouble == "is down" else None
        peer.blocks = {} if trouble == "has nothing" else theirs
        assert site.read(root) == CONTENT
        assert not [it for it in site.missed[before:] if site.local.store.has(it.multihash)]
        peer.blocks, peer.lies, peer.refuses, peer.avoid_until = theirs, False, None, 0.0


def test_an_owner_that_hangs_is_left_for_another(site: RunSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "HEDGE_MIN_S", 0.01)
    root = site.with_replicas()
    site.peers["n0"].hangs, site.peers["n0"].mean_transfer_s = True, 0.0001
    assert site.read(root) == CONTENT
    assert site.missed


def test_a_corrupt_local_replica_is_quarantined_and_replaced(site: RunSite) -> None:
    root, corrupt = site.with_replicas(), metrics.BLOCKS_CORRUPT.value
    block = next(it.multihash for it in map(cid_of, LEAVES) if site.local.store.has(it.multihash))
    site.local.store._blocks[block] = bytes(LEAF_BYTES), *site.local.store._blocks[block][1:]
    assert site.read(root) == CONTENT
    assert (site.local.store.quarantined(), metrics.BLOCKS_CORRUPT.value - corrupt) == (1, 1)
    assert site.local.store.has(block)


def test_the_blocks_before_a_lost_one_are_delivered(site: RunSite) -> None:
    root, lost, received = site.with_replicas(), cid_of(LEAVES[5]).multihash, []
    site.local.store.delete(lost)
    for peer in site.peers.values():
        peer.blocks.pop(lost, None)
    chunks = site.reader.stream(root, 0, len(CONTENT), site.reader.read_ahead(None, site.spool, len(CONTENT)))
    with pytest.raises(errors.NotFound):
        received.extend(map(bytes, chunks))
    assert received == LEAVES[:5]


@pytest.mark.parametrize("claimed", [1, LEAF_BYTES - 1, LEAF_BYTES + 1, 3 * MIB])
@pytest.mark.parametrize("index", range(3))
def test_a_false_size_is_refused_and_harms_no_block_or_member(site: RunSite, index: int, claimed: int) -> None:
    site.with_replicas()
    with pytest.raises(errors.Malformed, match="its parent declares"):
        site.read(site.root_of(LEAVES, {index: claimed}))
    assert not site.local.store.quarantined() and not any(it.is_avoided for it in site.peers.values())


def test_memory_that_a_stalled_disk_may_write_to_is_never_used_again(site: RunSite, monkeypatch) -> None:
    def stall(slots):
        stalled.extend(view for _, view in slots)
        raise DiskStalled

    root, stalled = site.with_replicas(), []
    monkeypatch.setattr(site.local.store, "read_many", stall)
    chunks = site.reader.stream(root, 0, len(CONTENT), site.reader.read_ahead(None, site.spool, len(CONTENT)))
    for chunk, leaf in zip(chunks, LEAVES, strict=True):
        for view in stalled:
            view[:] = bytes(len(view))
        assert chunk == leaf
    assert stalled and not {it.obj for it in stalled} & set(iter(site.paced._free.take, None))


def test_a_file_keeps_its_right_leaves_and_gets_the_others(site: RunSite, root: CID, tmp_path: Path) -> None:
    (path := tmp_path / "out").write_bytes(CONTENT[:LEAF_BYTES] + b"x" * LEAF_BYTES + CONTENT[2 * LEAF_BYTES : -9])
    with open(path, "r+b") as file:
        fetch_into(site.reader, root, file.fileno(), transfer := FileDownload())
    assert (path.read_bytes(), transfer.kept_bytes, transfer.bytes) == (CONTENT, 6 * LEAF_BYTES, len(CONTENT))


def test_local_leaves_reach_the_file_while_the_members_hang(site: RunSite, tmp_path: Path, monkeypatch) -> None:
    def export(store, block, *args):
        is_written.set()
        return False

    root, is_written = site.with_replicas(), threading.Event()
    monkeypatch.setattr(runs, "HEDGE_MIN_S", 0.01)
    monkeypatch.setattr(file_download, "export_block", export)
    for peer in site.peers.values():
        peer.hangs = True
    with open(tmp_path / "out", "w+b") as file, closing(green.Group("get")) as group:
        group.spawn("get", fetch_into, site.reader, root, file.fileno(), FileDownload())
        assert green.run_once("wait", lambda: is_written.wait(10))
        assert len(group) == 1


def test_a_leaf_that_was_missed_reaches_the_file_while_another_hangs(site: RunSite, tmp_path: Path) -> None:
    def block(cid, view, suspect):
        if cid == cid_of(LEAVES[0]):
            green.Event().wait()
        return read(cid, view, suspect)

    root, read, transfer = site.with_replicas(), site.fetcher.block, FileDownload()
    for peer in site.peers.values():
        peer.get_run = lambda slots: [0] * len(slots)
    site.local.store.delete(cid_of(LEAVES[0]).multihash)
    site.fetcher.block = block
    with open(tmp_path / "out", "w+b") as file, closing(green.Group("get")) as group, green.deadline(10, "the rest"):
        group.spawn("get", fetch_into, site.reader, root, file.fileno(), transfer)
        while transfer.bytes < len(CONTENT) - LEAF_BYTES:
            green.sleep(0.01)  # a hub that never blocks can keep the GIL from the threads that write
    assert site.missed
    assert (tmp_path / "out").read_bytes()[LEAF_BYTES:] == CONTENT[LEAF_BYTES:]


def test_a_local_file_that_was_not_read_is_not_reflinked(site: RunSite, tmp_path: Path, monkeypatch) -> None:
    def reflink_into(block, fd, offset):
        return not site.local.store.has(block) and bool(os.pwrite(fd, b"unindexed and corrupt", offset))

    root = site.with_parity()
    monkeypatch.setattr(site.local.store, "reflink_into", reflink_into)
    with open(tmp_path / "out", "w+b") as file:
        fetch_into(site.reader, root, file.fileno(), FileDownload())
    assert (tmp_path / "out").read_bytes() == CONTENT


@pytest.mark.parametrize(("length", "free_bytes", "first"), [
    (MAX_RUN, MAX_RUN, 8), (MAX_RUN + 1, MAX_RUN, 1), (None, MAX_RUN, 1), (MAX_RUN, MAX_RUN - 1, 1),
])
def test_a_read_starts_with_a_run_if_it_is_short_and_the_spool_has_room(length, free_bytes, first) -> None:
    ahead = ReadAhead(BufferPool("test", 16 * MIB), Spool(SpoolLimits(free_bytes), print), length)
    ahead.start()
    assert ahead.next_run == first


@pytest.mark.parametrize(("free_bytes", "first"), [(MAX_RUN, 8), (MAX_RUN - 1, 1)])
def test_with_disks_any_read_starts_with_a_run_if_the_spool_has_room(free_bytes, first) -> None:
    ahead = ReadAhead(BufferPool("test", 16 * MIB), Spool(SpoolLimits(free_bytes), print), has_disks=True)
    ahead.start()
    assert ahead.next_run == first


@pytest.mark.parametrize(("seconds", "resumed"), [(0.1, 8), (4.0, 4), (600.0, 1)])
def test_a_resumed_read_follows_the_pace_of_its_client(monkeypatch, seconds: float, resumed: int) -> None:
    ahead, clock = ReadAhead(BufferPool("test", 16 * MIB), Spool(SpoolLimits(), print), MAX_RUN), mock.Mock()
    monkeypatch.setattr(read_ahead, "time", clock)
    clock.monotonic.side_effect = [0.0, seconds]
    ahead.start()
    ahead.pending += ahead.next_run
    assert ahead.stop()
    assert ahead.next_run == 0
    ahead.start()
    assert ahead.next_run == resumed
