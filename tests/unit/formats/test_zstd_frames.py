"""Compressed content comes back whole wherever it is cut, and a sender cannot make it take much memory."""

import random
import tracemalloc
from compression import zstd

import pytest

from p2pfs import errors
from p2pfs.formats.zstd_frames import (
    MAX_CONTENT_BYTES,
    MAX_FRAME_BYTES,
    PIECE_BYTES,
    Compressor,
    Decompressor,
    compress,
    decompress,
    pack,
    unpack,
)

NOISE = random.Random(1).randbytes(MAX_CONTENT_BYTES)


def cut(data, size):
    return [data[start : start + size] for start in range(0, len(data), size)]


@pytest.mark.parametrize("size", [3, 1000, 1 << 30])
def test_parts_may_end_anywhere(size):
    contents = [b"a", NOISE[:5000], bytes(MAX_CONTENT_BYTES), NOISE[:5000]]
    assert list(unpack(cut(b"".join(map(pack, contents)), size))) == contents
    compressor, decompressor = Compressor(), Decompressor()
    for content in contents:  # each is complete without the next
        pieces = [piece for part in cut(compressor.add(content), size) for piece in decompressor.add(part)]
        assert b"".join(pieces) == content and max(map(len, pieces)) <= PIECE_BYTES


def test_noise_hardly_grows_and_a_step_refers_to_the_last():
    assert len(pack(NOISE)) < len(NOISE) + 64
    compressor = Compressor()
    assert len(compressor.add(NOISE[:5000])) > 100 * len(compressor.add(NOISE[:5000]))


@pytest.mark.parametrize(("frame", "reason"), [
    (compress(bytes(MAX_CONTENT_BYTES + 1)), "more than"), (compress(b""), "empty"),
    (compress(NOISE[:99])[:-1], "incomplete"), (compress(b"a") + b"b", "after its end"),
    (zstd.compress(bytes(MAX_CONTENT_BYTES)), "too much memory"), (b"\x27" + compress(b"a")[1:], "must be"),
], ids=range(6))
def test_an_invalid_frame_is_refused(frame, reason):
    with pytest.raises(errors.ProtocolError, match=reason):
        decompress(frame)


@pytest.mark.parametrize(("body", "reason"), [((MAX_FRAME_BYTES + 1).to_bytes(4), "limit"), (pack(b"a")[:-1], "ends")])
def test_an_invalid_length_is_refused(body, reason):
    with pytest.raises(errors.ProtocolError, match=reason):
        list(unpack([body]))


def test_a_frame_is_refused_before_it_is_expanded():
    frame = compress(bytes(32 * MAX_CONTENT_BYTES))
    tracemalloc.start()
    try:
        with pytest.raises(errors.ProtocolError):
            decompress(frame)
        assert tracemalloc.get_traced_memory()[1] < 2 * MAX_CONTENT_BYTES
    finally:
        tracemalloc.stop()
