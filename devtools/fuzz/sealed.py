"""Fuzz targets for encrypted content: links, the segments of an encrypted stream, and directory indexes."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.crypt import index, is_link, segments, without_key
from p2pfs.crypt.index import Row
from p2pfs.crypt.links import Link
from p2pfs.crypt.segments import HEADER_BYTES, KEY_BYTES, SEGMENT_BYTES, Cipher

KEY = bytes(range(KEY_BYTES))
"""The key of all encrypted inputs in the corpus. The fuzzer plays an attacker who does not know it."""
PLAIN = (b"", b"p2pfs", b"a longer text " * 300)
"""The plaintexts that were encrypted with this key."""


class Told(NamedTuple):
    """A link, and the text that it was read from."""

    link: Link
    text: str


def parse_link(data: bytes) -> Told:
    """A link as a user gives it."""
    text = data.decode("utf-8", "surrogateescape")
    return Told(Link.parse(text), text)


def check_link(told: Told) -> None:
    """Check that the link round-trips, that its key has one spelling, and that display forms omit the key."""
    link, text = told
    assert is_link(text) and Link.parse(str(link)) == link
    fragment = str(link).rpartition("#")[2]
    assert text.endswith("#" + fragment)
    for shown in (link.public, repr(link), without_key(text)):
        # A name may contain any text, including the key's.
        assert fragment not in shown or text.count(fragment) > 1


def parse_sealed(data: bytes) -> bytes:
    """Decrypt a stream as a client does after receiving it from a node."""
    size = segments.plain_size(len(data))
    cipher, sealed = Cipher(KEY, data[:HEADER_BYTES]), memoryview(data)
    out = memoryview(bytearray(min(len(data), SEGMENT_BYTES)))
    return b"".join(
        bytes(cipher.open(one, sealed[one.sealed_start : one.sealed_start + one.sealed_length], out))
        for one in segments.segments(size)
    )


def check_sealed(plain: bytes) -> None:
    """Check that the result is a genuine plaintext and not a forgery."""
    assert plain in PLAIN


def parse_index(data: bytes) -> list[Row]:
    """Parse an index that arrives in two pieces. It is authentic, but anyone with the key may have written it."""
    half = len(data) // 2
    return list(index.read_rows([data[:half], data[half:]]))


def check_index(rows: list[Row]) -> None:
    """Check that the index round-trips, that lookups work, and that no name escapes its directory."""
    again = index.head_line() + b"".join(map(index.row_line, rows))
    assert parse_index(again) == rows
    assert sum({"enter": 1, "leave": -1}.get(row.kind, 0) for row in rows) == 0
    for row in rows:
        assert row.kind == "leave" or (row.name not in ("", ".", "..") and not set("/\0") & set(row.name))
    assert len(list(index.inside(rows))) == len(rows)
    if rows and rows[0].kind != "leave":
        assert index.find(rows, (rows[0].name,)) == rows[0]
