"""Objects of one leaf that are written together: what they share, their ETags, and requests that are wrong."""

import hashlib
import random

import gevent
import pytest

from devtools.harness.all_verbs import send_raw
from p2pfs import errors
from p2pfs.buckets.gateway_verbs import MAX_LEAVES, SmallPut
from p2pfs.content.buffer_slots import Slots
from p2pfs.content.stripes.batch_ingest import CutBatch, ReplicatedBatch
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multibuffer_hashes import Md5
from p2pfs.gateway.buckets.object_upload import SmallObjects
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.protocol import object_batch, wire
from tests.sim.nodes.clusters import block_of, start

MIB = 1024 * 1024


def etag(content):
    return f'"{hashlib.md5(content).hexdigest()}"'


def record_lengths(monkeypatch, owner, name):
    """Return a list that gets the length of the last argument of each call."""
    def recorded(*arguments):
        lengths.append(len(arguments[-1]))
        return original(*arguments)

    lengths, original = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, recorded)
    return lengths


def write_together(cluster, contents):
    """Send one batch, and check what another node then serves."""
    with NodeClient(str(cluster[0].control)) as client:
        objects, seq = SmallObjects(client), client.ledger.find_bucket("bkt").seq
        puts = [SmallPut("bkt", str(key), "{}", seq) for key in range(len(contents))]
        writes = [gevent.spawn(objects.write, *it) for it in zip(puts, contents, strict=True)]
        assert all(it.get() for it in writes)
    for key, content in enumerate(contents):
        response = cluster[-1].s3("GET", f"/bkt/{key}")
        assert (response.body, response.headers["etag"]) == (content, etag(content))


def with_bucket(folder, parity="2+1"):
    cluster = start(folder, [0, 0, 0], cluster__parity=parity, storage__chunker="fixed-1MiB")
    cluster.create_bucket("bkt")
    return cluster


def test_eight_objects_of_a_whole_leaf_share_an_upload_and_the_lanes_of_md5(folder, monkeypatch):
    cluster = with_bucket(folder)
    uploads = record_lengths(monkeypatch, CutBatch, "add_contents")
    lanes = record_lengths(monkeypatch, Md5, "update_together")
    write_together(cluster, [random.randbytes(MIB) for _ in range(8)])
    assert uploads == lanes == [8]


def test_replicas_are_divided_among_messages(folder, monkeypatch):
    cluster = with_bucket(folder, "off")
    uploads = record_lengths(monkeypatch, ReplicatedBatch, "add_contents")
    write_together(cluster, [random.randbytes(600_000) for _ in range(7)])
    assert uploads == [3, 3, 1]


def test_a_batch_that_gets_one_buffer_is_written_in_turns(folder, monkeypatch):
    cluster = with_bucket(folder)
    uploads, init = record_lengths(monkeypatch, CutBatch, "add_contents"), Slots.__init__
    monkeypatch.setattr(Slots, "__init__", lambda self, owner, sizes, *rest: init(self, owner, sizes[:2], *rest))
    write_together(cluster, [random.randbytes(300_000) for _ in range(5)])
    assert uploads == [2, 2, 1]


def test_an_object_that_is_sent_again_alone_has_its_etag(folder, monkeypatch):
    cluster = with_bucket(folder)
    monkeypatch.setattr(SmallObjects, "write", lambda *_: None)  # as after a conflict
    assert cluster[0].s3("PUT", "/bkt/a", content := random.randbytes(100_000)).headers["etag"] == etag(content)
    assert cluster[1].s3("HEAD", "/bkt/a").headers["etag"] == etag(content)


def test_wrong_batches_are_refused(folder):
    def write(content, extra_header_bytes=0):
        header = object_batch.header([(SmallPut("bkt", "a", "{}", 1)._asdict(), content)])
        return "WRITEOBJECTS", (len(header) + extra_header_bytes,), header + (content or b"")

    def read(count, size, length=1):
        return "READLEAVES", (), wire.encode_body([(str(CID(RAW, block_of(b"a"))), size, 0, length, "")] * count)

    cluster = with_bucket(folder)
    for verb, words, body in (
        write(b"a", 2), write(b"a", -2), write(None), write(bytes(2 * MIB + 1)),
        read(0, 1), read(MAX_LEAVES + 1, 1), read(5, MIB), read(1, 2 * MIB + 1), read(1, 1, 2),
    ):
        with NodeClient(str(cluster[0].control)) as client, pytest.raises((errors.ProtocolError, errors.TooBig)):
            send_raw(client, verb, *words, body=body)
