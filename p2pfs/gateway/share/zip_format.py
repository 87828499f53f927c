"""The records of an uncompressed zip (PKWARE's APPNOTE), and names that Windows and macOS accept.

`zipfile` cannot tell an archive's length in advance, and keeps every entry in memory.

A file's CRC follows its content. Java's reader of streams allows that only for deflated entries, so the content goes
into deflate's uncompressed blocks (RFC 1951, 3.2.4), whose length is known in advance.
"""

from __future__ import annotations

import posixpath
import re
import stat
import struct
import time
import unicodedata
from collections.abc import Iterable, Iterator
from typing import NamedTuple

MAX_16, MAX_32 = 0xFFFF, 0xFFFFFFFF
"""A field with this value says that the real one is in a ZIP64 record."""
MAX_NAME_BYTES = 255
MAX_EXTENSION_CHARS = 16
_VERSION, _VERSION_ZIP64, _MADE_ON_UNIX = 20, 45, 3 << 8
_HAS_DESCRIPTOR, _IS_UTF8 = 1 << 3, 1 << 11
_STORED, _DEFLATED = 0, 8
_BLOCK_HEADER = struct.Struct("<?HH")
_DOS_DIRECTORY = 0x10
_YEAR_1980 = 315_532_800
_REFUSED = re.compile(r'[\x00-\x1f<>:"/\\|?*\ud800-\udfff]')
_DEVICE = re.compile(r"(con|prn|aux|nul|conin\$|conout\$|(com|lpt)[0-9¹²³]) *(\.|$)", re.IGNORECASE)


class Entry(NamedTuple):
    """A file or folder in a zip. The lengths of its records do not depend on the CRC."""

    name: bytes
    """That of a folder ends in a slash."""
    size: int
    mtime: int
    is_executable: bool
    offset: int

    @property
    def packed_size(self) -> int:
        """The length of the content in the zip."""
        return self.size + _BLOCK_HEADER.size * (-(-self.size // MAX_16) + self._is_padded)

    @property
    def _is_padded(self) -> bool:
        """Readers disagree on whether a length of exactly MAX_32 has a ZIP64 descriptor. An empty block avoids it."""
        return self.size + _BLOCK_HEADER.size * -(-self.size // MAX_16) == MAX_32

    def pack(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the content as it is in the zip, given chunks of at most `size` bytes in all."""
        if self._is_padded:
            yield _BLOCK_HEADER.pack(False, 0, MAX_16)
        done = 0
        for chunk in chunks:
            rest = memoryview(chunk)
            pieces: list[bytes | memoryview] = []
            while rest:
                if done % MAX_16 == 0:
                    length = min(MAX_16, self.size - done)
                    pieces.append(_BLOCK_HEADER.pack(done + length == self.size, length, length ^ MAX_16))
                pieces.append(piece := rest[: MAX_16 - done % MAX_16])
                rest, done = rest[len(piece) :], done + len(piece)
            yield b"".join(pieces)

    def header(self) -> bytes:
        """Return what precedes the content. It has the size, so that a reader of a pipe finds the end."""
        sizes, extra = self._narrow()
        return b"PK\3\4" + self._common(0, sizes, extra) + self.name + extra

    def descriptor(self, crc: int) -> bytes:
        """Return what follows the content, whose CRC is known only then."""
        layout = "<IQQ" if self.packed_size >= MAX_32 else "<III"
        return b"PK\7\x08" + struct.pack(layout, crc, self.packed_size, self.size) if self.size else b""

    def central_record(self, crc: int) -> bytes:
        """Return its record in the central directory."""
        sizes, extra = self._narrow(self.offset)
        if self.name.endswith(b"/"):
            attributes = (stat.S_IFDIR | 0o755) << 16 | _DOS_DIRECTORY
        else:
            attributes = (stat.S_IFREG | (0o755 if self.is_executable else 0o644)) << 16
        return b"".join((
            b"PK\1\2", struct.pack("<H", _MADE_ON_UNIX | _VERSION_ZIP64), self._common(crc, sizes, extra),
            struct.pack("<6xII", attributes, MAX_32 if MAX_32 in sizes else self.offset), self.name, extra,
        ))

    def _common(self, crc: int, sizes: tuple[int, int], extra: bytes) -> bytes:
        year, month, day, hour, minute, second = time.gmtime(min(max(self.mtime, _YEAR_1980), MAX_32))[:6]
        return struct.pack(
            "<HHHHHIIIHH", _VERSION_ZIP64 if max(self.packed_size, self.offset) >= MAX_32 else _VERSION,
            _IS_UTF8 | (_HAS_DESCRIPTOR if self.size else 0), _DEFLATED if self.size else _STORED,
            hour << 11 | minute << 5 | second // 2, (year - 1980) << 9 | month << 5 | day, crc, *sizes, len(self.name),
            len(extra),
        )

    def _narrow(self, *offset: int) -> tuple[tuple[int, int], bytes]:
        """Return the 32-bit sizes and the extra fields. ZIP64 takes all numbers or none: unzip can misread a subset."""
        numbers = self.size, self.packed_size, *offset
        unix_time = b"UT" + struct.pack("<HBI", 5, 1, min(max(self.mtime, 0), MAX_32))  # the DOS time has no zone
        if max(numbers) < MAX_32:
            return (self.packed_size, self.size), unix_time
        return (MAX_32, MAX_32), struct.pack(f"<HH{len(numbers)}Q", 1, 8 * len(numbers), *numbers) + unix_time


def end_records(count: int, offset: int, size: int) -> bytes:
    """Return what follows a central directory of `count` records."""
    end = b"PK\5\6" + struct.pack("<4xHHII2x", *[min(count, MAX_16)] * 2, min(size, MAX_32), min(offset, MAX_32))
    if count < MAX_16 and max(offset, size) < MAX_32:
        return end
    record = b"PK\6\6" + struct.pack("<QHH8x4Q", 44, _VERSION_ZIP64, _VERSION_ZIP64, count, count, size, offset)
    return record + b"PK\6\7" + struct.pack("<4xQI", offset + size, 1) + end


def portable_name(name: str, number: int = 0) -> str:
    """Return a path segment that every system can create, with `number` before its extension unless that is 0."""
    stem, extension = posixpath.splitext(_REFUSED.sub("_", name) or "_")
    if len(extension) > MAX_EXTENSION_CHARS:
        stem, extension = stem + extension, ""
    end = f" ({number}){extension}" if number else extension
    stem = "_" + stem if _DEVICE.match(stem) else stem
    name = stem.encode()[: MAX_NAME_BYTES - len(end.encode())].decode(errors="ignore") + end
    return name[:-1] + "_" if name.endswith((".", " ")) else name


def folded(name: str) -> str:
    """Return the same for names that Windows, which compares upper case, or macOS takes for the same."""
    return unicodedata.normalize("NFD", name).upper().casefold()
