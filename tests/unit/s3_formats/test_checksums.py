"""Tests the checksum algorithms, and how checksums of parts combine into that of the object."""

import hashlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.s3_formats.checksums import ALGORITHMS, COMPOSITE, FULL_OBJECT, PartDigest, combine, encode, multipart_etag


def digest(name: str, data: bytes) -> bytes:
    hasher = ALGORITHMS[name].new()
    for at in range(0, len(data), 7):
        hasher.update(data[at : at + 7])
    return hasher.digest()


@pytest.mark.parametrize(("name", "wanted"), [
    ("CRC32", "cbf43926"), ("CRC32C", "e3069283"), ("CRC64NVME", "ae8b14860a799888"),
    ("XXHASH64", "8cb841db40e6ae83"),
])
def test_known_check_values(name: str, wanted: str) -> None:
    assert digest(name, b"123456789").hex() == wanted


@given(st.lists(st.binary(max_size=50), min_size=1, max_size=5))
def test_part_checksums_combine(pieces: list[bytes]) -> None:
    for name, row in ALGORITHMS.items():
        parts = [PartDigest(digest(name, piece), len(piece)) for piece in pieces]
        if FULL_OBJECT in row.types:
            assert combine(row, FULL_OBJECT, parts) == encode(digest(name, b"".join(pieces)))
        if COMPOSITE in row.types:
            composite = digest(name, b"".join(part.digest for part in parts))
            assert combine(row, COMPOSITE, parts) == f"{encode(composite)}-{len(pieces)}"


def test_the_etag_of_parts() -> None:
    md5s = [hashlib.md5(piece).digest() for piece in (b"a", b"b")]
    assert multipart_etag(md5s) == hashlib.md5(b"".join(md5s)).hexdigest() + "-2"
