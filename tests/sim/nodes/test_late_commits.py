"""A copy on which a write counts stays until its row or pin is committed, however long that takes."""

import contextlib
import sqlite3
import time

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, pass_time, until
from devtools.sim.drives import DRIVES
from devtools.sim.gate import Gate, before
from devtools.sim.loop import LOOP, in_background
from p2pfs import errors
from p2pfs.catalog import reader
from p2pfs.client.upload.send import link_object
from p2pfs.content.stripes.coded_ingest import CodedIngest
from p2pfs.content.upload import Upload
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import Txn
from p2pfs.pins.snapshot import SnapshotBuilder
from tests.sim.nodes.blocks import delete, plant_garbage
from tests.sim.nodes.buckets import put, with_bucket
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    audit_all,
    kill,
    leaf_on,
    leaves,
    read,
    start,
    store,
    stored,
    stripes_of,
    survival,
)
from tests.sim.nodes.uploads import DATA, KEY, WRITES, OpenUpload

SHORT = {"storage__gc_grace": "8s"}
"""Leases are renewed every two seconds, and last for four."""


def one_machine(folder, **options):
    """Return the cluster, its machine, and a client like that of its gateway. DATA makes one stripe."""
    (a,) = cluster = start(folder, [4], cluster__parity="2+2", **options)
    cluster.create_bucket("bkt")
    return cluster, a, NodeClient(str(a.control))


def may_drop(machine, written_at):
    assert machine.call(machine.engine.audit.horizon.advance)
    return machine.engine.audit.horizon.cutoff_at >= written_at


def stripe_copies(machine, blocks):
    return [sum(block in it.blocks for it in machine.drives) for block in blocks]


def lose_blocks(cluster, count):
    """Remove the first blocks of the only stripe, which no audit repairs. Return its leaves."""
    cluster[0].call(cluster[0].engine.audit.stop)
    (stripe,) = stripes_of(cluster, CID(RAW, multihash(SHA2_256, DATA[:LEAF_BYTES])))
    delete(cluster.drives, lambda block, _: block in [*stripe.leaves, *stripe.parity][:count])
    return stripe.leaves


@pytest.mark.parametrize("verb", WRITES)
def test_the_horizon_stays_before_a_write_whose_commit_waits(folder, verb):
    (_, a, client), written_at = one_machine(folder), []
    DRIVES.observers.append(lambda *_: written_at.append(time.monotonic()))
    with Gate(a.engine.proposer._forward_batcher, "submit") as committing:
        writing = in_background(lambda: WRITES[verb](client))
        committing.wait()
        gevent.sleep(6)
        assert not may_drop(a, last := written_at[-1])
    writing()
    assert may_drop(a, last)


def test_it_stays_before_a_commit_that_may_still_be_applied(folder):
    def submit(*args):
        raise errors.Unreachable("the change may or may not have been applied")

    _, a, client = one_machine(folder)
    upload, written_at, a.engine.proposer._forward_batcher.submit = OpenUpload(client), time.monotonic(), submit
    with pytest.raises(errors.Unreachable):
        upload.commit()
    gevent.sleep(6)
    assert not may_drop(a, written_at)


def test_it_stays_before_a_commit_that_waits_for_a_frozen_leader(folder):
    def commit():
        with contextlib.suppress(errors.Unreachable):  # its outcome may be unknown
            upload.commit()
        ended.append(True)

    cluster, ended = start(folder, [0, 0, 0], cluster__parity="2+1"), []
    cluster.create_bucket("bkt")
    a, _, leader = sorted(cluster, key=lambda it: it.engine.ledger.status().leader == it.engine.cluster.id)
    upload, stored_at = OpenUpload(NodeClient(str(a.control))), time.monotonic()
    leader.pause()
    in_background(commit)
    while not ended:
        gevent.sleep(0.1)
        is_protected = time.monotonic() - a.engine.replicator.oldest_store_s() < stored_at
        assert is_protected or NodeClient(str(a.control)).ledger.rows_at([KEY]) != [None]


def test_it_stays_before_a_conversion_but_only_since_its_last_renewal(folder):
    """Otherwise no member would drop a surplus copy for days."""
    _, a, _ = one_machine(folder, **SHORT)
    store(a, DATA, replicas=2)
    with Gate(Upload, "finish") as converting:
        a.ask("convert", ["file"], parity="2+2")
        converting.wait()
        written_at, recording = time.monotonic(), Gate(a.subjects.conversions, "change")
        gevent.sleep(3)
        assert may_drop(a, written_at)
        ended_at = time.monotonic()
    recording.wait()
    assert not may_drop(a, ended_at)


def test_a_lease_runs_from_the_start_of_the_store_not_from_its_end(folder):
    cluster, a, client = one_machine(folder, **SHORT)
    upload = OpenUpload(client, pause_s=1.8)
    before(a.engine.proposer._forward_batcher, "submit", lambda: gevent.sleep(3) or lose_blocks(cluster, 4))
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        upload.commit()


def test_the_stripes_of_a_late_pin_are_checked_again(folder):
    """Meanwhile, the first walk has made the node forget them."""
    (cluster, a, _), lost = one_machine(folder, **SHORT), []
    before(a.engine.catalog, "publish", lambda: gevent.sleep(5) or lost.extend(lose_blocks(cluster, 2)))
    store(a, DATA)
    assert min(stripe_copies(a, lost)) >= 2


def test_each_upload_of_the_same_content_counts_until_its_own_commit(folder):
    _, a, client = one_machine(folder)
    store(a, DATA, "s3://bkt/late")
    assert a.engine.replicator.relied_s() == 0
    first, second, written_at = OpenUpload(client), OpenUpload(client), time.monotonic()
    first.commit()
    client.ledger.change(Txn(((KEY, None),)))
    gevent.sleep(30)
    assert not may_drop(a, written_at)
    second.commit()
    assert may_drop(a, written_at)


def test_an_upload_stays_open_after_a_conflict(folder):
    _, a, client = one_machine(folder)
    upload, written_at = OpenUpload(client), time.monotonic()
    assert upload.commit(seen=((KEY, 999),)) == KEY
    gevent.sleep(30)
    assert not may_drop(a, written_at)
    assert isinstance(upload.commit(), int) and read(a, "s3://bkt/late") == DATA


def test_an_upload_that_its_gateway_gives_up_holds_nothing_up(folder):
    _, a, client = one_machine(folder)
    with OpenUpload(client):
        written_at = time.monotonic()
    gevent.sleep(0.1)
    assert may_drop(a, written_at)


def test_a_gateway_that_was_frozen_cannot_commit_what_is_no_longer_protected(folder):
    _, a, client = one_machine(folder)
    upload, written_at = OpenUpload(client), time.monotonic()
    gevent.sleep(70)
    assert may_drop(a, written_at)
    with pytest.raises((errors.DeadlinePassed, errors.Unreachable)):
        upload.commit()
    assert client.ledger.rows_at([KEY]) == [None]


def test_content_for_a_later_request_counts_until_that_or_for_a_minute(folder):
    def store_unpinned():
        return client.uploads.store_chunks(lambda _: (it for it in [DATA]), {"pinned": False}).cid, time.monotonic()

    _, a, client = one_machine(folder)
    cid, written_at = store_unpinned()
    gevent.sleep(30)
    assert not may_drop(a, written_at)
    link_object(client._calls, cid, "s3://bkt/late", False, client._deadline())
    assert may_drop(a, written_at)
    _, written_at = store_unpinned()
    gevent.sleep(61)
    assert may_drop(a, written_at)


@pytest.mark.parametrize("verb", WRITES)
def test_a_full_catalog_takes_objects(folder, verb):
    _, a, client = one_machine(folder)
    store(a, b"x")
    a.engine.catalog.catalog.max_records = 1
    with pytest.raises(errors.NoSpace, match="max_pins"):
        store(a, b"y", "other")
    WRITES[verb](client)
    assert client.ledger.rows_at([KEY]) != [None]


def test_a_late_upload_whose_blocks_are_lost_gets_no_row(folder):
    cluster, _, client = one_machine(folder, **SHORT)
    upload = OpenUpload(client)
    gevent.sleep(3)
    lose_blocks(cluster, 4)
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        upload.commit()
    assert client.ledger.rows_at([KEY]) == [None]


@pytest.mark.parametrize("lost", [1, 2])
def test_a_gateway_that_comes_back_late_has_its_content_confirmed(folder, lost):
    cluster, a, client = one_machine(folder, **SHORT)
    upload = OpenUpload(client)
    gevent.sleep(3)
    blocks = lose_blocks(cluster, lost)
    upload.commit()
    # The write quorum asks for the loss of one disk to be survived, which the stripe does unless two blocks are gone.
    assert [it >= 2 for it in stripe_copies(a, blocks)] == [lost == 2] * 2


def test_a_member_that_drains_before_the_pin_arrives_takes_no_block_with_it(folder):
    def drain():
        assert len(b.system.blocks) > 1
        b.ask("drain", wait=True)  # no pin names its blocks yet, so it has none to hand over
        until(lambda: len(a.engine.cluster.order(0)) == 1, "the other knows")
        a.call(a.engine.audit.stop)

    (a, b), content = start(folder, [0, 0], cluster__replicas="1"), leaves(16)
    before(a.engine.catalog, "publish", drain)
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        store(a, content)
    store(a, content)
    b.crash()
    assert read(a, "file") == content


@pytest.mark.parametrize("is_undecided", [False, True])
def test_the_blocks_of_a_commit_that_waits_for_longer_than_gc_grace_are_no_garbage(folder, is_undecided):
    """As when a virtual machine is suspended. The row may replace an object, which would then be unreadable."""
    def submit(*args):
        late.append(lambda: commit(*args))
        pass_time(DAY_S + HOUR_S)
        if is_undecided:
            raise errors.Unreachable("the change may or may not have been applied")
        a.ask("gc")
        return late.pop()()

    _, a, client = one_machine(folder)
    batcher, upload, late = a.engine.proposer._forward_batcher, OpenUpload(client), []
    commit, batcher.submit = batcher.submit, submit
    with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed):
        upload.commit()
    gevent.sleep(10)
    assert len(late) == is_undecided and not a.ask("gc").collected_blocks
    assert read(a, upload.content.cid) == DATA


@pytest.mark.parametrize(("seconds", "is_shared"), [(60, True), (DAY_S + HOUR_S, False)])
def test_the_copies_of_a_write_stay_although_its_machine_has_slept(folder, seconds, is_shared):
    a, b, c = cluster = start(folder, [0, 0, 0])
    content = leaf_on(b, c)
    store(a, content if is_shared else b"other", "old", replicas=1)
    cluster.settle()
    with Gate(a.engine.catalog, "superseding") as pinning:
        storing = in_background(lambda: store(a, content, "new"), a.process)  # the client sleeps too
        pinning.wait()
        with a.process.suspended():
            LOOP.skip(seconds)
        gevent.sleep(20)
        audit_all(cluster)
    assert survival(cluster, storing().cid) == (1, 1)


@pytest.mark.parametrize("verb", [*WRITES, "LINKOBJECT"])
def test_a_row_is_not_acknowledged_if_a_member_has_left_with_its_block(folder, verb):
    def drain():
        b.ask("drain", wait=True)
        b.stop()

    a, b = cluster = start(folder, [0, 0], cluster__replicas="1")
    cluster.create_bucket("bkt")
    content, client = leaf_on(b), NodeClient(str(a.control))
    before(a.engine.proposer._forward_batcher, "submit", drain)
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        store(a, content, "s3://bkt/late") if verb == "LINKOBJECT" else WRITES[verb](client, content)


def test_the_stripes_of_a_late_restore_are_checked_again(folder):
    (cluster, a, _), lost = one_machine(folder, **SHORT), []
    store(a, DATA)
    a.ask("remove", "file")
    before(a.engine.catalog, "publish", lambda: gevent.sleep(5) or lost.extend(lose_blocks(cluster, 2)))
    a.ask("restore", "file")
    assert min(stripe_copies(a, lost)) >= 2


def test_no_garbage_goes_unless_every_member_has_said_which_writes_it_runs(folder):
    a, b = cluster = start(folder, [0, 0])
    cluster.settle()
    (block,) = plant_garbage(b.system, 1)
    with Gate(a.engine.replicator, "relied_s"):
        assert "a did not say" in b.ask("gc").held_up and block in b.system.blocks
    until(lambda: not b.ask("gc").held_up, "it has answered")
    assert block not in b.system.blocks


@pytest.mark.parametrize("is_part", [False, True])
def test_a_copy_has_its_replicas_although_its_source_is_deleted_meanwhile(folder, is_part):
    def delete_source():
        assert b.s3("DELETE", "/bkt/source").status == 204
        b.call(b.engine.proposer.refresh)
        b.ask("audit", wait=True)
        assert survival(cluster, cid) == (0, 0)

    (a, b), query = (cluster := with_bucket(folder, [0, 0])), {}
    cid = store(a, content := leaf_on(a, b), "old", replicas=1).cid
    put(a, "source", content)
    cluster.settle()
    if is_part:
        query = {"partNumber": "1", "uploadId": a.s3("POST", "/bkt/copy", query={"uploads": ""}).texts("}UploadId")[0]}
    before(a.engine.proposer._forward_batcher, "submit", delete_source)
    assert a.s3("PUT", "/bkt/copy", b"", query, headers={"x-amz-copy-source": "/bkt/source"}).status == 200
    assert survival(cluster, cid) == (1, 1)


def test_copies_and_snapshots_of_unchanged_objects_look_at_no_block(folder):
    (a,) = with_bucket(folder, [0])
    a.engine.uploads.reopen = None
    enabled = b"<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"
    a.s3("PUT", "/bkt", enabled, {"versioning": ""})
    ids = [a.s3("PUT", "/bkt/source", leaves(2)).headers["x-amz-version-id"] for _ in range(2)]
    for query in ("", *(f"?versionId={it}" for it in ids)):
        assert a.s3("PUT", "/bkt/copy", b"", headers={"x-amz-copy-source": f"/bkt/source{query}"}).status == 200
    a.ask("snapshot", "bkt")


def test_a_snapshot_is_not_acknowledged_if_an_object_was_deleted_and_its_block_has_left(folder):
    def delete_and_drain():
        assert a.s3("DELETE", "/bkt/key").status == 204
        gevent.sleep(15)
        b.ask("drain", wait=True)
        b.stop()

    a, b = cluster = start(folder, [0, 0], cluster__replicas="1")
    cluster.create_bucket("bkt")
    put(a, "key", leaf_on(b))
    before(SnapshotBuilder, "finish", delete_and_drain)
    with pytest.raises(errors.TooFewNodes, match="may lack objects") as raised:
        a.ask("snapshot", "bkt")
    a.cli(*str(raised.value).split("`")[1].split()[1:])
    assert not a.ask("pins")


def test_an_upload_that_cannot_read_back_its_leaves_may_be_tried_again(folder):
    a, *others = cluster = with_bucket(folder, [0, 0, 0], cluster__parity="2+1", **SHORT)
    before(CodedIngest, "_finish_map", lambda: gevent.sleep(3))
    before(CodedIngest, "_replicate_weak_stripes", lambda: gevent.sleep(1) or [kill(cluster, it) for it in others])
    CodedIngest._replicate_leaf = lambda *_: None  # the leaf that is here would fail first, for lack of a quorum
    response = a.s3("PUT", "/bkt/key", DATA)
    assert response.status == 503 and b"blocks of its stripe" in response.body


@pytest.mark.parametrize("size", [999, len(DATA)])
def test_an_object_is_not_collected_while_the_ledger_cannot_be_written(folder, size):
    def fail(_):
        raise errors.NoSpace("disk I/O error")

    cluster, a, _ = one_machine(folder, **SHORT)
    store(a, b"garbage")
    a.cli("rm", "file")
    garbage, ledger = stored(cluster), a.engine.raft_node.ledger
    assert a.s3("PUT", "/bkt/key", b"the previous version").status == 200
    gevent.sleep(2)
    disk = [fail]
    write, ledger.write = ledger.write, lambda it: disk[-1](it)
    assert a.s3("PUT", "/bkt/key", DATA[:size]).status == 503
    gevent.sleep(60)
    a.cli("gc")
    assert garbage.isdisjoint(stored(cluster)), "a full disk needs that"
    disk.append(write)
    gevent.sleep(10)
    assert a.s3("GET", "/bkt/key").body == DATA[:size]
    assert a.engine.replicator.relied_s() == 0


def test_a_pin_whose_sync_has_failed_is_not_collected_while_a_crash_could_bring_it_back(folder):
    @contextlib.contextmanager
    def unsynced(db):
        with transaction(db):
            yield
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorcode = sqlite3.SQLITE_IOERR_FSYNC
            raise error

    cluster, a, _ = one_machine(folder, **SHORT)
    transaction, reader.transaction = reader.transaction, unsynced
    with pytest.raises(errors.NoSpace):
        store(a, b"in doubt")
    gevent.sleep(60)
    assert "catalog" in a.cli("--json", "gc", code=None).json["held_up"] and stored(cluster)
    reader.transaction = transaction
    a.cli("gc")
    assert not stored(cluster)


def test_an_upload_whose_parts_are_out_of_reach_can_be_completed_later(folder):
    cluster, a, _ = one_machine(folder)
    (id,) = a.s3("POST", "/bkt/key", query={"uploads": ""}).texts("}UploadId")
    etag = a.s3("PUT", "/bkt/key", DATA, {"uploadId": id, "partNumber": "1"}).headers["etag"]
    part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    request = "POST", "/bkt/key", f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
    a.stop()
    delete(cluster.drives)
    a.start()
    gevent.sleep(10)
    assert a.s3(*request, {"uploadId": id}).status == 503
    store(a, DATA)
    assert a.s3(*request, {"uploadId": id}).status == 200 and a.s3("GET", "/bkt/key").body == DATA
