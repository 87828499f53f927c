"""Tests the reader of content that consists of encrypted streams."""

import json
import random
from collections.abc import Iterator
from itertools import accumulate, product

import pytest

from p2pfs import errors
from p2pfs.formats.crypt import segments
from p2pfs.formats.crypt.encrypted_content import MAX_STREAMS, EncryptedContent, ReadStored
from p2pfs.formats.crypt.segments import HEADER_BYTES, SEGMENT_BYTES
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash

KEY, FIRST = bytes(range(32)), segments.capacity(0)
ROOT = CID(RAW, multihash(SHA2_256, b""))


def encrypted(parts: list[int | list[int]]) -> tuple[EncryptedContent, bytes, bytes]:
    content, rng = EncryptedContent.of(ROOT, parts, KEY), random.Random(1)
    plain, stored = rng.randbytes(content.size), b""
    for stream in content.streams():
        cipher = segments.Cipher(KEY, segments.new_header(rng.randbytes(HEADER_BYTES - 1)))
        for it in segments.segments(stream.size):
            data = plain[stream.start + it.start :][: it.length]
            stored += cipher.encrypt(it, data, memoryview(bytearray(SEGMENT_BYTES)))
    return content, plain, stored


def reader(stored: bytes, chunk_bytes: int, asked: list[tuple[int, int]]) -> ReadStored:
    """Like the node's reader, it reuses its buffer."""
    def read(offset: int, length: int) -> Iterator[memoryview]:
        asked.append((offset, length))
        buffer = memoryview(bytearray(chunk_bytes))
        for at in range(offset, min(offset + length, len(stored)), chunk_bytes):
            data = stored[at : min(at + chunk_bytes, offset + length)]
            buffer[: len(data)] = data
            yield buffer[: len(data)]

    return read


@pytest.mark.trouble
@pytest.mark.parametrize("parts", [[0], [FIRST], [FIRST + 1, 0], [[5, 3], 0, FIRST + 9], [[FIRST + 2, 2]]], ids=str)
def test_every_range_around_a_boundary(parts: list[int | list[int]]) -> None:
    content, plain, stored = encrypted(parts)
    assert content.stored_size == len(stored) and content.decrypt_all(stored) == plain
    edges = {0, FIRST, *accumulate(size for size, count in content.runs for _ in range(count))}
    places = sorted({max(0, edge + step) for edge in edges for step in (-1, 0, 1)})
    for start, stop in product(places, places):
        content.headers.clear()
        chunks = content.decrypt(reader(stored, 300_000, []), start, stop)
        assert b"".join(map(bytes, chunks)) == plain[start:stop], (start, stop)


def test_a_range_reads_its_segments_and_the_header_once() -> None:
    content, _, stored = encrypted([[FIRST + 2, 2]])
    asked: list[tuple[int, int]] = []
    for _ in range(2):
        list(content.decrypt(reader(stored, SEGMENT_BYTES, asked), content.size - 1, content.size))
    assert asked == [(len(stored) // 2, HEADER_BYTES), *2 * [(len(stored) - 18, 18)]]


def test_no_byte_of_a_changed_segment_is_returned() -> None:
    content, plain, stored = encrypted([FIRST + 100])
    chunks = content.decrypt(reader(stored[:-1] + bytes([stored[-1] ^ 1]), SEGMENT_BYTES, []), 0, FIRST + 1)
    assert next(chunks) == plain[:FIRST]
    with pytest.raises(errors.Corrupt):
        next(chunks)
    with pytest.raises(errors.ProtocolError, match="fewer bytes"):
        list(content.decrypt(reader(stored[:-1], SEGMENT_BYTES, []), 0, content.size))


@pytest.mark.parametrize("change", [
    {"key": "00"}, {"key": "zz"}, {"cid": "x"}, {"runs": []}, {"runs": [[1, 0]]}, {"runs": [[-1, 1]]}, {"runs": [1]},
    {"runs": [[1, MAX_STREAMS + 1]]}, {"runs": [[1.0, 1]]}, {"runs": None}, {"binding": 1}, {"binding": "0"},
], ids=str)
def test_the_wire_form_is_checked(change: dict[str, object]) -> None:
    content = EncryptedContent.of(ROOT, [[7, 2], 1], KEY)
    fields = json.loads(json.dumps(content.to_wire()))
    assert EncryptedContent.from_wire(fields) == content and repr(KEY) not in repr(content)
    with pytest.raises(errors.ProtocolError):
        EncryptedContent.from_wire(fields | change)
