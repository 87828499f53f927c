"""Writes the leaves of a stream in batches, to scripted members that fail, hang, fill up or are older."""

import hashlib
import io
import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from p2pfs import errors, green
from p2pfs.content import leaf_ingest
from p2pfs.content.block_server import BlockServer
from p2pfs.content.leaf_ingest import FileIngest
from p2pfs.content.stripes import block_exchange, codec, coded_ingest
from p2pfs.content.stripes.coded_ingest import CodedIngest
from p2pfs.disks.buffers import BufferPool
from p2pfs.disks.set.stripe_disks import Placed
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.import_profile import Chunker, profile
from p2pfs.formats.ipld.multibuffer_hashes import sha256
from p2pfs.formats.redundancy import Redundancy
from p2pfs.net.pacing.spool import SpoolLimits
from p2pfs.protocol.block_verbs import Listed, Listing
from p2pfs.transfers import file_sources
from p2pfs.transfers.file_sources import add_stream
from p2pfs.transfers.intake import BytesSource
from tests.green.content.stripes.ingest_site import LEAF_BYTES, Site, cid_of
from tests.green.trickle import Trickle
from tests.green.world import MIB

FIXED = profile().with_chunk(LEAF_BYTES)
LONG_S = 30.0


class BatchSite(Site):
    def __init__(self, folder: Path, size: int, policy: Redundancy) -> None:
        super().__init__(folder, size)
        self.policy, self.profile = policy, FIXED
        self.buffers, self.paced = BufferPool("own", 32 * MIB), BufferPool("paced", 16 * MIB)

    def ingest(self) -> CodedIngest:
        return CodedIngest(
            self.stripes, self.policy, 2, True, local=self.local, replicator=self.replicator, buffers=self.buffers,
            profile=self.profile, replicas=self.policy.replicas, quorum=lambda: 2, renew_s=lambda: 600.0,
        )

    def upload(self, content: bytes) -> CodedIngest:
        with closing(self.ingest()) as ingest, green.deadline(LONG_S, "the upload"):
            file = FileIngest(ingest, wants_sha256=True, wants_md5=True)
            try:
                add_stream(file, BytesSource(content), self.intake())
                assert file.finish()[1] == sha256(content).hexdigest()
                assert file.checksums == {"MD5": hashlib.md5(content).hexdigest()}
                ingest.renew(lambda cid: None)
            except errors.NoSpace:
                ingest.roll_back()
                raise
        return ingest

    def verified_stripes(self, ingest: CodedIngest) -> list:
        """Return the stripes, once their stored parity has proved to follow from their stored leaves."""
        stripes = self.stripes_of(ingest)
        for stripe in stripes:
            blocks = [memoryview(self.fetch(CID(RAW, it))) for it in stripe.blocks]
            codec.rebuild(stripe, dict(enumerate(blocks[: stripe.needed])), range(stripe.needed, len(blocks)))
        return stripes

    def assert_survives_any_member(self, leaves: list[bytes]) -> None:
        for peer in self.peers.values():
            before, peer.refuses = peer.refuses, errors.Unreachable("down")
            assert [self.fetch(cid_of(it)) for it in leaves] == leaves
            peer.refuses, peer.avoid_until = before, 0.0

    def close(self) -> None:
        super().close()
        shared = self.replicator.concurrent_uploads
        assert not shared.waiting_runs and not shared.md5_queues


def new_leaves(count: int, seed: int = 0) -> list[bytes]:
    return [random.Random(f"{seed} {number}").randbytes(LEAF_BYTES) for number in range(count)]


@pytest.fixture(autouse=True)
def small_and_patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(file_sources, "MAX_BLOCK", 2 * LEAF_BYTES)  # a buffer holds two leaves, as it does by default
    monkeypatch.setattr(block_exchange, "PATIENCE_S", 60.0)
    monkeypatch.setattr(leaf_ingest, "MAX_BATCH_WAIT_S", 600.0)  # so a batch that waits for it fails the test


@pytest.fixture(params=[(4, "2+1"), (7, "4+2")], ids=["2+1", "4+2"])
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[BatchSite]:
    with closing(BatchSite(tmp_path, request.param[0], Redundancy.parse(request.param[1]))) as site:
        yield site


@pytest.fixture
def three(tmp_path: Path) -> Iterator[BatchSite]:
    """With 2+1, every member gets a block of each stripe, and so four of a batch."""
    with closing(BatchSite(tmp_path, 3, Redundancy(2, 1))) as site:
        yield site


@pytest.mark.parametrize("count", [2, 11])
def test_neighbours_share_a_stripe_with_each_block_on_a_member_of_its_own(site: BatchSite, count: int) -> None:
    leaves = new_leaves(count)
    ingest = site.upload(b"".join(leaves))
    stripes = site.verified_stripes(ingest)
    assert sorted(leaf for it in stripes for leaf in it.leaves) == sorted(cid_of(it).multihash for it in leaves)
    assert len(stripes) == -(-count // site.policy.data)
    for stripe in stripes:
        holders = [id for block in stripe.blocks for id in site.holders(block)]
        assert len(holders) == len(set(holders)) == len(stripe.blocks)


def test_duplicates_zeros_and_a_leaf_that_equals_parity(site: BatchSite) -> None:
    a, b, c, d = new_leaves(4)
    parity = codec.ParityAccumulator(site.policy)
    for position, leaf in enumerate([a, b]):
        parity.add(position, memoryview(leaf))
    zeros = bytes(LEAF_BYTES)
    leaves = [a, b, bytes(parity.blocks()[0]), c, d, d, zeros, zeros, a, zeros, b"tail"]
    site.verified_stripes(site.upload(b"".join(leaves)))
    site.assert_survives_any_member(leaves)


@pytest.mark.trouble
def test_content_defined_leaves(site: BatchSite) -> None:
    site.profile = profile("fastcdc-1MiB")
    content = io.BytesIO(random.Random(1).randbytes(6 * MIB))
    lengths = Chunker(site.profile).split(content.getbuffer(), True)
    assert site.verified_stripes(site.upload(content.getvalue()))
    site.assert_survives_any_member([content.read(length) for length in lengths])


@pytest.mark.parametrize(("buffers", "uploads"), [(2, 1), (3, 2), (5, 1), (16, 8)])
def test_batches_never_wait_for_buffers_that_only_batches_hold(three: BatchSite, buffers: int, uploads: int) -> None:
    three.buffers = BufferPool("own", buffers * 2 * MIB)
    with closing(green.Group("uploads")) as group:
        running = [group.spawn("upload", three.upload, b"".join(new_leaves(9, seed))) for seed in range(uploads)]
        assert all(it.get() for it in running)


def test_parity_buffers_are_reused_only_after_a_slow_member_has_read_them(three: BatchSite) -> None:
    slow, others_are_done = three.peers["n0"], green.Event()
    place = slow.place_run

    def place_first_late(blocks):
        monkeypatch.undo()
        three.upload(b"".join(new_leaves(8, seed=1)))
        others_are_done.set()
        return place(blocks)

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(slow, "place_run", place_first_late)
        ingest = three.upload(b"".join(new_leaves(8)))
    assert others_are_done.is_set()
    assert all(cid_of(data).multihash == block for block, data in slow.blocks.items())
    three.verified_stripes(ingest)


@pytest.mark.trouble
@pytest.mark.parametrize("failure", ["dies", "hangs", "is full", "wrong block"])
def test_a_batch_that_fails_midway_is_written_block_by_block(tmp_path: Path, monkeypatch, failure: str) -> None:
    monkeypatch.setattr(block_exchange, "PATIENCE_S", 0.2 if failure == "hangs" else 60.0)
    with closing(BatchSite(tmp_path, 4, Redundancy(2, 1))) as site:
        peer, refused = site.peers["n1"], []

        def place_run(blocks):
            refused.extend(cid.multihash for cid, *_ in blocks[1:])
            if failure == "hangs":
                green.Event().wait(LONG_S)
            if failure == "dies":
                raise errors.Unreachable("reset")
            error = errors.NoSpace("full") if failure == "is full" else errors.Corrupt("wrong")
            return [peer.place_block(*blocks[0]), *[error] * (len(blocks) - 1)]

        monkeypatch.setattr(peer, "place_run", place_run)
        ingest = site.upload(b"".join(new_leaves(24)))
        assert refused
        assert not any(block in peer.blocks for block in refused)
        for stripe in site.verified_stripes(ingest):
            assert len({id for block in stripe.blocks for id in site.holders(block)}) == 3


def test_a_member_gets_one_request_for_a_batch(three: BatchSite, monkeypatch) -> None:
    sizes = {id: [] for id in three.peers}
    for id, peer in three.peers.items():
        place = peer.place_run
        monkeypatch.setattr(peer, "place_run", lambda it, id=id, place=place: sizes[id].append(len(it)) or place(it))
    ingest = three.upload(b"".join(new_leaves(8)))
    assert sizes == {"n0": [4], "n1": [4]}
    assert all(len(three.peers["n1"].blocks.keys() & set(it.blocks)) == 1 for it in three.stripes_of(ingest))


def test_a_batch_takes_one_thread_job_for_each_stage(three: BatchSite) -> None:
    three.upload(b"".join(new_leaves(2, seed=1)))  # the first stripe also upgrades the data directory
    with mock.patch.object(green.NativePool, "run", autospec=True, side_effect=green.NativePool.run) as run:
        three.upload(b"".join(new_leaves(8)))
    # The leaves are hashed, looked up, encoded, written and added to two digests. The map is indexed and written.
    assert run.call_count == 8, run.call_args_list


def test_a_rollback_knows_the_blocks_before_and_after_one_that_found_no_space(three: BatchSite, monkeypatch) -> None:
    leaves, rolled_back = new_leaves(8), set()
    unwanted = cid_of(leaves[4])
    for peer in three.peers.values():
        def place_run(blocks, peer=peer):
            return [errors.NoSpace("full") if it[0] == unwanted else peer.place_block(*it) for it in blocks]

        monkeypatch.setattr(peer, "place_run", place_run)

    def refuse(*args, **kwargs):
        raise errors.NoSpace("full")

    monkeypatch.setattr(three.stripes.here, "put_many", refuse)
    monkeypatch.setattr(three.replicator, "roll_back", lambda written: rolled_back.update(
        (id, cid.multihash) for id, blocks in written.items() if id != "me" for cid, _ in blocks
    ))
    with pytest.raises(errors.NoSpace):
        three.upload(b"".join(leaves))
    assert rolled_back == {(id, block) for id, peer in three.peers.items() for block in peer.blocks} != set()


@pytest.mark.parametrize("count", [1, 8, 13])
def test_an_upload_that_is_cancelled_returns_its_buffers(three: BatchSite, count: int) -> None:
    three.peers["n0"].hangs = True
    three.peers["n0"].was_called.clear()
    with closing(three.ingest()) as ingest:
        add_stream(FileIngest(ingest, True, wants_md5=True), BytesSource(b"".join(new_leaves(count))), three.intake())
        assert count < 8 or three.peers["n0"].was_called.wait(LONG_S)
    assert three.buffers.in_use == 0


def test_a_run_stores_the_right_blocks_beside_a_wrong_one(three: BatchSite) -> None:
    first, second, third = new_leaves(3)
    source = BytesSource(first + bytes(LEAF_BYTES) + third)
    run = Listing(Listed(cid_of(it), LEAF_BYTES, []) for it in (first, second, third))
    session = SimpleNamespace(
        quota_key=None, body_into=lambda *views: [*map(source.read_arrived, views)], unread_bytes=3 * LEAF_BYTES
    )
    outcomes = BlockServer(three.local, three.stripes, three.buffers)._store(session, run)
    assert [type(it) for it in outcomes] == [Placed, errors.Corrupt, Placed]
    assert [three.local.store.has(cid_of(it).multihash) for it in (first, second, third)] == [True, False, True]


def test_a_run_reports_the_blocks_that_it_stored_before_it_ran_out_of_buffers(three: BatchSite, monkeypatch) -> None:
    blocks, skipped = [bytes([it]) * MIB for it in range(4)], []
    run, source = Listing(Listed(cid_of(it), MIB, []) for it in blocks), BytesSource(b"".join(blocks))
    pool = BufferPool("serve", 4 * MIB)
    monkeypatch.setattr(pool, "_take", mock.Mock(side_effect=[pool._take(True), *[errors.Busy("none")] * 2]))
    session = SimpleNamespace(
        quota_key="peer", body_into=lambda *views: [*map(source.read_arrived, views)], unread_bytes=4 * MIB,
        skip_body=lambda: skipped.append(True),
    )
    outcomes = BlockServer(three.local, three.stripes, pool)._store(session, run)
    assert [type(it) for it in outcomes] == [Placed, Placed, errors.Busy, errors.Busy]
    assert (skipped, pool.in_use) == ([True], 0)


@pytest.mark.parametrize("leaves", [0.5, 1, 1.5, 2, 3.5, 7])
@pytest.mark.parametrize("memory", [0, MIB], ids=["disk", "memory"])
def test_a_paused_upload_holds_no_buffer_and_no_open_stripe(three, tmp_path, monkeypatch, leaves, memory):
    monkeypatch.setattr(coded_ingest, "PARK_AFTER_S", 0.01)
    monkeypatch.setattr(leaf_ingest, "MAX_BATCH_WAIT_S", 0.01)
    three.spool.limits = SpoolLimits(memory, str(tmp_path), 64 * MIB)
    content, held = random.randbytes(int(leaves * LEAF_BYTES)), []

    def on_pause():
        in_memory = *ingest._held.leaves, *(block for stripe in ingest._open for block in stripe.parity.blocks())
        held.append(three.buffers.in_use + three.paced.in_use + len(three.stripes.open_stripes) + any(in_memory))

    with closing(three.ingest()) as ingest, green.deadline(LONG_S, "the upload"):
        file = FileIngest(ingest, wants_sha256=True)
        add_stream(file, Trickle(content, LEAF_BYTES // 8, on_pause), three.intake(ingest))
        assert file.finish()[1] == sha256(content).hexdigest()
        ingest.renew(lambda cid: None)
    assert set(held) == {0}
    assert not ingest.is_pending
    if leaves >= 2:
        assert len(three.verified_stripes(ingest)) == -(-int(leaves) // 2)
