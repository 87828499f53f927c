"""What a node does with records and requests that name stored content wrongly."""

import io
import random
from compression import zstd

import pytest

from p2pfs import Client, errors
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import open_request
from p2pfs.formats import zstd_frames
from p2pfs.formats.delta import MAX_RANGES, FileRanges
from p2pfs.formats.ipld import dagpb, unixfs
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.pins.delta_verbs import CHUNKS, MISSING, RANGES, Asked, Described
from p2pfs.pins.verbs import STORE, StoreOptions
from tests.cluster.delta.versions import MIB

DATA = random.Random(93).randbytes(2 * MIB + 7)
ABSENT = multihash(SHA2_256, b"never stored")


@pytest.fixture
def file(local):
    return local.store(io.BytesIO(DATA)).cid


def store(client, *records):
    with open_request(client._calls, STORE, StoreOptions("claimed"), Deadline(60.0), None) as out:
        for record in records:
            has_body = record[0] in ("PART", "ENTRIES", "ZSTD")
            out.buffer_record(*record[: -1 if has_body else None], body=record[-1] if has_body else None)
        return out.end()


def copied(*args):
    return [("FILE", b"f"), ("COPY", *args), ("END",)]


@pytest.mark.parametrize(("records", "error"), [
    (lambda _: [("SAME", b"f", CID(RAW, ABSENT))], errors.Stale),
    (lambda _: [("SAME", b"f", CID(DAG_PB, ABSENT))], errors.Stale),
    (lambda _: [("SAME", b"f", CID(DAG_PB, multihash(SHA2_256, DATA[:MIB])))], errors.Stale),
    (lambda _: copied(CID(RAW, ABSENT), 0, 1), errors.Stale),
    (lambda file: copied(file, 1, len(DATA)), errors.Stale),
    (lambda _: copied(CID(RAW, multihash(SHA2_256, DATA[:MIB])), 1, MIB), errors.Stale),
    (lambda file: [("EXPECT", file, len(DATA)), *copied(file, 0, len(DATA) - 1)], errors.Stale),
    (lambda file: [("DIR", b"d"), ("EXPECT", file, 5), *copied(file, 0, 5), ("END",)], errors.Stale),
    (lambda file: [("DIR", b"d"), ("EXPECT", file, 5), *copied(file, 0, MIB), ("END",)], errors.ProtocolError),
    (lambda file: [("DIR", b"d"), ("ENTRIES", file, b""), ("END",)], errors.UsageError),
    (lambda file: [("DIR", b"d"), ("SAME", b"a", file), ("SAME", b"a", file), ("END",)], errors.UsageError),
    (lambda file: [("DIR", b"d"), ("SAME", b"..", file), ("END",)], errors.UsageError),
    (lambda _: [("FILE", b"f"), ("ZSTD", b"\xff" * 9), ("END",)], errors.ProtocolError),
    (lambda _: [("FILE", b"f"), ("ZSTD", 2 * zstd.compress(b"ended")), ("END",)], errors.ProtocolError),
    (lambda _: [("FILE", b"f"), ("ZSTD", zstd.compress(bytes(MIB))), ("END",)], errors.ProtocolError),  # its window
    (lambda file: [("ENTRIES", file, b"")], errors.ProtocolError),
    (lambda file: [("COPY", file, 0, 1)], errors.ProtocolError),
])
def test_a_false_claim_pins_nothing(remote, file, records, error):
    with pytest.raises(error):
        store(remote, *records(file))
    assert not remote.exists("claimed")


def test_the_size_that_a_client_expects_counts_for_nothing(remote, local, file):
    receipt = store(remote, ("EXPECT", file, 5), *copied(file, 0, len(DATA)))
    assert (receipt.cid, receipt.size, receipt.reused_bytes) == (file, len(DATA), len(DATA))
    local.remove("claimed")


def test_ranges_come_in_order_and_end_with_the_file(remote, file):
    ranges = [(0, 1), (1, 3), (5000, 5000), (MIB - 1, MIB + 1), (len(DATA) - 2, len(DATA) + 9)]
    parts = remote._calls.stream(Deadline(60.0), RANGES, FileRanges(str(file), ranges))
    assert b"".join(zstd_frames.unpack(parts)) == b"".join(DATA[start:stop] for start, stop in ranges)


@pytest.mark.parametrize(("ranges", "error"), [
    ([(5, 1)], errors.UsageError), ([(0, 9), (5, 10)], errors.UsageError), ([(-1, 1)], errors.UsageError),
    ([(it, it) for it in range(MAX_RANGES + 1)], errors.TooBig),
])
def test_invalid_ranges_are_refused(remote, file, ranges, error):
    for verb, request in ((RANGES, given := FileRanges(str(file), ranges)), (CHUNKS, Described([given]))):
        with pytest.raises(error):
            remote._calls.call(Deadline(60.0), verb, request)


def test_a_range_far_beyond_the_end_costs_nothing(remote, file):
    parts = remote._calls.stream(Deadline(20.0), CHUNKS, Described([FileRanges(str(file), [(0, 1 << 52)])]))
    assert len(list(parts)) <= 2
    with pytest.raises(errors.TooBig):
        remote._calls.call(Deadline(20.0), RANGES, FileRanges(str(file), [(0, 1 << 52)]))


def test_a_client_that_may_not_read_learns_nothing(cluster, file, tmp_path):
    cluster[0].cli("grant", "--role=mirror", "--expires=1h", f"--output={tmp_path / 'tls'}", "stranger")
    with Client(cluster[0].address, tls_dir=tmp_path / "tls") as client, pytest.raises(errors.Forbidden):
        client._calls.call(Deadline(60.0), MISSING, Asked([file]))


def test_a_branch_with_false_link_sizes_gets_no_sha256_of_its_start(remote, file):
    leaves = [CID(RAW, multihash(SHA2_256, DATA[start : start + MIB])) for start in (0, MIB)]
    block = dagpb.encode([(leaf.encode(), b"", 5) for leaf in leaves], unixfs.encode_file([MIB, MIB]))
    forged = CID(DAG_PB, remote.store(io.BytesIO(block)).cid.multihash)
    with pytest.raises(errors.Stale):
        store(remote, ("SAME", b"f", forged))
    assert not remote.exists("claimed")
