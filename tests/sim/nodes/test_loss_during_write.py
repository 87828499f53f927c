"""A write is not acknowledged if its node knows that a disk has gone with the only copy of a block."""

import hashlib
import os
import re
import time

import gevent
import pytest

from devtools.harness.all_verbs import send_raw
from devtools.sim.cluster import until
from devtools.sim.gate import Gate, before
from devtools.sim.loop import in_background
from p2pfs import errors
from p2pfs.content.ingest import Ingest
from p2pfs.content.upload import Batch, Upload
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.ledger.rows import Txn
from p2pfs.protocol import object_batch
from tests.sim.nodes.clusters import ONE_COPY, Moves, await_disk, leaves, read, start, store
from tests.sim.nodes.uploads import KEY, WRITES


def lose_disks(cluster, machine, count=1, is_replaced=False):
    """Destroy the disks with the most blocks, and let all nodes notice."""
    for drive in sorted(machine.bays.values(), key=lambda it: len(it.blocks))[-count:]:
        assert drive.blocks
        bay = machine.bay_of(drive)
        cluster.remove_drive(machine, drive)
        await_disk(machine, bay, "missing")
        if len(cluster.machines) > 1:
            gevent.sleep(10)
        if is_replaced:
            machine.ask("forget_disk", str(bay))
            cluster.add_drive(machine)
    if is_replaced:
        machine.reload()
        gevent.sleep(10)


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("is_committing", [False, True])
@pytest.mark.parametrize("disks", [[2], [0, 2], [0, 1]], ids=["own", "peer", "last of a peer"])
def test_a_store_fails_and_can_be_repeated(folder, disks, is_committing, is_replaced):
    cluster, content = start(folder, disks, **ONE_COPY), leaves(12)
    gevent.sleep(10)
    step = (cluster[0].engine.catalog, "publish") if is_committing else (Upload, "finish")
    before(*step, lambda: lose_disks(cluster, cluster[-1], 1, is_replaced))
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        store(cluster[0], content)
    store(cluster[0], content)
    assert read(cluster[0], "file") == content


@pytest.mark.parametrize(("disks", "parity"), [([3], "off"), ([3], "2+1"), ([1, 1], "off")])
def test_a_store_with_redundancy_goes_on(folder, disks, parity):
    (a, *_), content = (cluster := start(folder, disks, cluster__parity=parity)), leaves(8)
    before(a.engine.catalog, "publish", lambda: lose_disks(cluster, cluster[-1]))
    store(a, content)
    assert read(a, "file") == content


@pytest.mark.parametrize("is_committing", [False, True])
def test_a_store_whose_stripes_are_lost_fails(folder, is_committing):
    (a,) = cluster = start(folder, [3], cluster__parity="2+1", cluster__replicas="3")  # the root and the map remain
    step = (a.engine.catalog, "publish") if is_committing else (Upload, "finish")
    before(*step, lambda: lose_disks(cluster, a, 2, is_replaced=True))
    with pytest.raises(errors.TooFewNodes):
        store(a, leaves(8))


def test_a_renewal_does_not_hide_the_loss_of_a_stripe(folder):
    (a,) = cluster = start(folder, [4], cluster__parity="2+1", cluster__replicas="4", storage__gc_grace="8s")
    before(Ingest, "renew", lambda: lose_disks(cluster, a, 2, is_replaced=True))  # after the last check of the stripes
    with pytest.raises(errors.TooFewNodes, match="a stripe of this upload"):
        store(a, leaves(24))


@pytest.mark.parametrize("verb", WRITES)
def test_a_row_is_not_acknowledged(folder, verb):
    (a,) = cluster = start(folder, [2], **ONE_COPY)
    cluster.create_bucket("bkt")
    before(a.engine.proposer._forward_batcher, "submit", lambda: lose_disks(cluster, a))
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        WRITES[verb](NodeClient(str(a.control)))


def test_an_object_whose_block_is_lost_does_not_replace_the_old_one(folder):
    (a,) = cluster = start(folder, [2], **ONE_COPY)
    cluster.create_bucket("bkt")
    client = NodeClient(str(a.control))
    client.ledger.change(Txn(((KEY, "{}"),)))
    old = client.ledger.rows_at([KEY])
    before(Batch, "commit", lambda: lose_disks(cluster, a))
    with pytest.raises(errors.TooFewNodes, match="store it again"):
        WRITES["WRITEOBJECTS"](client)
    assert client.ledger.rows_at([KEY]) == old


def upload_parts(machine, parts):
    """Return a function that completes the upload, and returns the body of the response."""
    id = re.search("<UploadId>(.*?)<", machine.s3("POST", "/bkt/k", query={"uploads": ""}).body.decode())[1]
    listed = ""
    for number, part in enumerate(parts, 1):
        assert machine.s3("PUT", "/bkt/k", part, {"uploadId": id, "partNumber": str(number)}).status == 200
        listed += f"<Part><PartNumber>{number}</PartNumber><ETag>{hashlib.md5(part).hexdigest()}</ETag></Part>"
    body = f"<CompleteMultipartUpload>{listed}</CompleteMultipartUpload>".encode()
    return lambda: machine.s3("POST", "/bkt/k", body, {"uploadId": id}).body


def test_a_completion_checks_the_leaves_of_its_parts(folder):
    a, b = cluster = start(folder, [0, 2], **ONE_COPY)
    cluster.create_bucket("bkt")
    gevent.sleep(10)
    complete = upload_parts(a, [leaves(20), leaves(4)])
    before(Upload, "finish", lambda: lose_disks(cluster, b))
    assert b"store it again" in complete()
    assert a.s3("HEAD", "/bkt/k").status == 404


def test_a_completion_that_can_be_rebuilt_copies_nothing(folder):
    (a,) = cluster = start(folder, [3], cluster__parity="2+1")
    cluster.create_bucket("bkt")
    complete, moves = upload_parts(a, parts := [leaves(20), leaves(4)]), Moves()
    before(a.engine.proposer._forward_batcher, "submit", lambda: lose_disks(cluster, a) or moves.written.clear())
    assert b"<ETag>" in complete() and not moves.written
    assert read(a, "s3://bkt/k") == b"".join(parts)


def test_batches_that_hold_all_buffers_end_when_a_member_joins(folder):
    """They then need a buffer to send their blocks again."""
    def write():
        client = NodeClient(str(node.control))
        body = object_batch.pack([(os.urandom(8).hex(), os.urandom(60_000)) for _ in range(6)])
        send_raw(client, "PUTOBJECTS", "bkt", body=body)

    (node,) = cluster = start(folder, [0])
    cluster.create_bucket("bkt")
    pool = node.engine.own_buffers
    with Gate(node.engine.replicator, "put_small", is_after=True):
        writes = [in_background(write) for _ in range(pool.limit)]
        until(lambda: pool.in_use == pool.limit, "all buffers are taken")
        cluster.add_machine(0)
        until(lambda: len(node.engine.cluster.order(0)) == 2, "it has joined")
    began = time.monotonic()
    for await_write in writes:
        await_write()
    assert time.monotonic() - began < 10
