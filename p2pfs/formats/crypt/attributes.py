"""The modes and modification times of an encrypted directory, as JSON lines stored next to its index.

    {"p2pfs": "attributes", "version": 1}
    [MODE, SECONDS, NANOSECONDS]        for the root, then for each index row other than "end", in order

MODE is null for a symbolic link. The stream is encrypted like any file, with a key derived from the root's. Clients
that do not know it ignore it.
"""

import json
from array import array
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.crypt.directory_index import IndexRow
from p2pfs.formats.crypt.segments import KEY_BYTES, hkdf

NAME = "attributes"
"""The stream's name in the root directory."""
MAX_LINE_BYTES = 100
_HEADER = b'{"p2pfs":"attributes","version":1}\n'
_NO_MODE = -1


class EntryAttributes(NamedTuple):
    """One entry's `mode` and `mtime`, as for an unencrypted entry."""

    mode: int | None
    mtime: tuple[int, int]


def derive_key(root_key: bytes) -> bytes:
    """Derive the key that is used only for the attributes stream."""
    return hkdf(root_key, KEY_BYTES, b"", b"p2pfs 1 attributes")


def header_line() -> bytes:
    """Return the header line."""
    return _HEADER


def encode_line(mode: int | None, seconds: int, nanoseconds: int) -> bytes:
    """Encode one entry's attributes."""
    return json.dumps([mode, seconds, nanoseconds], separators=(",", ":")).encode("ascii") + b"\n"


class AttributeTable:
    """A parsed attributes stream, held in 24 bytes per entry."""

    def __init__(self, chunks: Iterable[bytes | memoryview]) -> None:
        """Parse the decrypted stream. Raises Malformed if it is invalid."""
        self._numbers = array("q")
        rest, is_first = b"", True
        for chunk in chunks:
            *lines, rest = (rest + bytes(chunk)).split(b"\n")
            for raw in lines:
                if is_first:
                    is_first = False
                    if raw + b"\n" != _HEADER:
                        raise errors.Malformed("the attributes of an encrypted directory have an unsupported version")
                else:
                    self._numbers.extend(_numbers(raw))
            if len(rest) > MAX_LINE_BYTES:
                break
        if rest or is_first:
            raise errors.Malformed("the attributes of an encrypted directory are truncated")

    def __len__(self) -> int:
        return len(self._numbers) // 3

    def __getitem__(self, number: int) -> EntryAttributes:
        """Return an entry's attributes; entry 0 is the root. Raises Malformed if there is no such entry."""
        if not 0 <= number < len(self):
            raise errors.Malformed("an encrypted directory has more entries than attributes")
        mode, seconds, nanoseconds = self._numbers[3 * number : 3 * number + 3]
        return EntryAttributes(None if mode == _NO_MODE else mode, (seconds, nanoseconds))

    def zip_rows(self, rows: Iterable[IndexRow]) -> Iterator[tuple[IndexRow, EntryAttributes | None]]:
        """Pair all index rows, starting with the first, with their attributes. A "leave" row has None."""
        number = 0
        for row in rows:
            number += row.kind != "leave"
            yield row, None if row.kind == "leave" else self[number]


def _numbers(raw: bytes) -> tuple[int, int, int]:
    try:
        if len(raw) > MAX_LINE_BYTES:
            raise ValueError
        mode, seconds, nanoseconds = json.loads(raw)
        if not all(type(number) is int for number in (seconds, nanoseconds)) or type(mode) not in (int, type(None)):
            raise ValueError
        mode = _NO_MODE if mode is None else mode
        if not (_NO_MODE <= mode <= 0o7777 and -(1 << 63) <= seconds < 1 << 63 and 0 <= nanoseconds < 1_000_000_000):
            raise ValueError
    except (ValueError, TypeError, RecursionError):
        raise errors.Malformed("a line of an encrypted directory's attributes is invalid") from None
    return mode, seconds, nanoseconds
