"""Tests that block batches round-trip, and that arbitrary bytes either parse or raise ProtocolError."""

import contextlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.protocol import block_batch, wire
from p2pfs.protocol.block_verbs import NO_DISK, Listing, PutOutcomes, Tokens

CIDS = st.binary(max_size=8).map(lambda data: CID(RAW, multihash(SHA2_256, data)))
CID_TEXT = str(CID(RAW, multihash(SHA2_256, b"x"))).encode()
BLOCKS = st.lists(st.tuples(CIDS, st.binary(max_size=200)), max_size=block_batch.MAX_BLOCKS_PER_BATCH)
OUTCOMES = st.lists(
    st.none() | st.integers(0, 10**20 - 1)
    | st.builds(errors.NoSpace, st.text(max_size=20)) | st.builds(errors.Corrupt, st.text(max_size=20)), min_size=1,
)


@given(BLOCKS)
def test_blocks_round_trip(blocks: list[tuple[CID, bytes]]) -> None:
    assert block_batch.unpack(memoryview(block_batch.pack(blocks))) == blocks


def test_full_batch_fits_in_message() -> None:
    for size in (0, 1, 4096, 10_000, wire.MAX_SMALL):
        count = block_batch.BATCH_BYTES // block_batch.weight(size)
        cid = CID(RAW, multihash(SHA2_256, bytes(size)))
        body = block_batch.pack([(cid, bytes(size))] * count)
        assert len(body) <= block_batch.BATCH_BYTES < wire.MAX_MESSAGE
        assert len(block_batch.unpack(memoryview(body))) == count <= block_batch.MAX_BLOCKS_PER_BATCH


@given(st.lists(st.tuples(CIDS, st.integers(0, 10**20 - 1)), min_size=1, max_size=20))
def test_age_tokens_round_trip(tokens: list[tuple[CID, int]]) -> None:
    assert Tokens.from_body(Tokens(tokens).to_body()) == tokens


def test_discard_line_limit() -> None:
    row = CID_TEXT + b" 1"
    assert len(Tokens.from_body(b"\n".join([row] * 4096))) == 4096
    with pytest.raises(errors.TooBig):
        Tokens.from_body(b"\n".join([row] * 4097))


@given(st.lists(CIDS, min_size=1, max_size=20))
def test_cids_round_trip(cids: list[CID]) -> None:
    assert block_batch.unpack_cids(block_batch.pack_cids(cids), 20) == cids


@given(OUTCOMES)
def test_outcomes_round_trip(outcomes: list[Any]) -> None:
    outcomes = [it if isinstance(it, errors.P2pfsError) else (NO_DISK, it) for it in outcomes]
    back = PutOutcomes.from_body(PutOutcomes(outcomes).to_body())
    assert [(type(outcome), str(outcome)) for outcome in back] == [
        (type(outcome), str(outcome)) for outcome in outcomes
    ]


@given(st.binary(max_size=300) | st.lists(st.sampled_from([
    CID_TEXT, b" ", b"\n", b"3", b"abc", b"0", b"99999999999", b"-1", b"new", b"old", b"ERR", b"NO_SPACE", b"OK 3",
]), max_size=12).map(b"".join))
def test_any_bytes_parse_or_are_rejected(body: bytes) -> None:
    for parse in (
        lambda: block_batch.unpack(memoryview(body)), lambda: block_batch.unpack_cids(body, 5),
        lambda: PutOutcomes.from_body(b"- " + body), lambda: Listing.from_body(body),
    ):
        with contextlib.suppress(errors.ProtocolError):
            parse()


@pytest.mark.parametrize(("body", "what"), [
    (CID_TEXT + b" 3\nab", "a block of 3 bytes in a body of"),
    (CID_TEXT + b" %d\n" % (wire.MAX_SMALL + 1) + bytes(wire.MAX_SMALL + 1), "at most 65536"),
    ((CID_TEXT + b" 0\n") * (block_batch.MAX_BLOCKS_PER_BATCH + 1), "over 128 blocks"),
    (CID_TEXT + b" 3", "is not CID and length"),
    (b"nonsense 3\nabc", "is not a CID"),
    (b"x" * 1000, "is not CID and length"),
])
def test_invalid_batches_are_rejected(body: bytes, what: str) -> None:
    with pytest.raises(errors.ProtocolError, match=what):
        block_batch.unpack(memoryview(body))


def test_long_errors_are_truncated() -> None:
    outcomes = [errors.NoSpace("ü" * 10_000)] * block_batch.MAX_BLOCKS_PER_BATCH
    assert len(PutOutcomes(outcomes).to_body()) < wire.MAX_MESSAGE
