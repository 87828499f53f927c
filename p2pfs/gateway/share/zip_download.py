"""Streams a shared folder as an uncompressed zip (PKWARE's APPNOTE) of known length.

The folder is walked three times: to measure it, to send the files, and to send the central directory. So a download
keeps only 8 bytes per entry. If a later walk differs from the first, the download ends short of its length.

`zipfile` cannot tell an archive's length in advance, and keeps every entry in memory.

A file's CRC follows its content. Java's reader of streams allows that only for deflated entries, so the content goes
into deflate's uncompressed blocks (RFC 1951, 3.2.4), whose length is known in advance.
"""

import hashlib
import itertools
import posixpath
import re
import stat
import struct
import time
import unicodedata
from array import array
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

from werkzeug.wrappers import Response
from zlib_ng.zlib_ng import crc32

from p2pfs import errors, green
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.tar_response import Piece
from p2pfs.gateway.files.download import sandboxed
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory, RangeBody
from p2pfs.gateway.share.folders import Found, walk
from p2pfs.shares.verbs import Opened

MAX_ENTRIES = 200_000
"""Bounds the wait for the first byte."""
MAX_BYTES = 1 << 60
"""An imported file may claim any size."""
RECORDS_PER_PIECE = 64
QUEUE_S = 30.0

_measuring = green.Semaphore(4)
"""The first walk holds a hash of every name."""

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


class TooLarge(errors.UsageError):
    """The folder exceeds a limit of zips. The text is for visitors."""


def respond(node: CallerNode, folder: Opened, name: str) -> Response:
    """Respond with a zip that unpacks to `name`. Raises TooLarge, and the errors of reading."""
    if not _measuring.acquire(timeout=QUEUE_S):
        raise errors.Busy("too many zips are being prepared")
    try:
        archive = Archive(node, partial(walk, node, folder), name)
    finally:
        _measuring.release()
    body = CompositeBody(archive.pieces(), is_chunked=False)
    response = Response(body, content_type="application/zip", direct_passthrough=True)
    response.content_length = archive.length
    return sandboxed(response, "attachment", f"{name}.zip")


class _Layout:
    """Places the entries of one walk."""

    def __init__(self) -> None:
        self.count = self.offset = self.directory_bytes = 0
        self.hash = hashlib.sha256()

    def add(self, name: str, found: Found) -> Entry:
        entry = Entry(name.encode(), found.size, found.mtime, found.is_executable, self.offset)
        if self.count == MAX_ENTRIES or len(entry.name) > MAX_16 or self.offset + entry.size > MAX_BYTES:
            raise _too_large()
        record = entry.central_record(0)
        self.count += 1
        self.offset += len(entry.header()) + entry.packed_size + len(entry.descriptor(0))
        self.directory_bytes += len(record)
        self.hash.update(record + (found.cid.multihash if found.cid else b""))
        return entry


class Archive:
    """One download. Creating it measures the folder."""

    def __init__(self, node: CallerNode, walk: Callable[[], Iterator[Found]], top: str) -> None:
        self._node, self._walk, self._top = node, walk, top
        self._numbers = array("I")
        """For each entry, the number that makes its name unique, or 0."""
        self._plan = plan = _Layout()
        for name, found in self._named(partial(self._choose_number, set(), itertools.count(2))):
            plan.add(name, found)
        self._crcs = array("I", [0]) * plan.count
        self._end = end_records(plan.count, plan.offset, plan.directory_bytes)
        self.length = plan.offset + plan.directory_bytes + len(self._end)

    def pieces(self) -> Iterator[PieceFactory | RangeBody]:
        """Yield the zip; each piece must be sent before the next is taken. Raises Unready if the folder has changed."""
        yield from block_loader.batched(self._node, (piece for it in self._replay() for piece in self._entry(*it)))
        records = (entry.central_record(self._crcs[index]) for index, entry, _ in self._replay())
        while data := b"".join(itertools.islice(records, RECORDS_PER_PIECE)):
            yield partial(bytes, data)
        yield partial(bytes, self._end)

    def _named(self, number_of: Callable[[str, str], int]) -> Iterator[tuple[str, Found]]:
        """Yield the files with their paths in the zip, each after its folders."""
        stored: list[str] = []
        zipped: list[str] = []
        for count, found in enumerate(self._walk()):
            if count == MAX_ENTRIES:
                raise _too_large()
            if found.type not in ("file", "directory"):
                continue
            path = [self._top, *found.path]
            folders = path[:-1] if found.type == "file" else path
            while stored != folders[: len(stored)]:
                del stored[-1], zipped[-1]
            for name in path[len(stored) :]:
                parent = "".join(zipped)
                unique = portable_name(name, number_of(parent, name))
                if len(stored) == len(folders):
                    yield parent + unique, found
                else:
                    stored.append(name)
                    zipped.append(f"{unique}/")
                    yield f"{parent}{unique}/", Found((), "directory", found.mtime)

    def _choose_number(self, taken: set[int], unused: Iterator[int], parent: str, name: str) -> int:
        """No number is tried twice in a zip, so that many equal names take linear time."""
        number = 0
        while (key := hash(parent + folded(portable_name(name, number)))) in taken:
            number = next(unused)
        taken.add(key)
        self._numbers.append(number)
        return number

    def _replay(self) -> Iterator[tuple[int, Entry, Found]]:
        """Walk again. It stops before it outgrows the plan, because a body of the promised length counts as whole."""
        now, plan, numbers = _Layout(), self._plan, iter(self._numbers)
        for index, (name, found) in enumerate(self._named(lambda *_: next(numbers, 0))):
            entry = now.add(name, found)
            if now.count > plan.count or now.offset > plan.offset or now.directory_bytes > plan.directory_bytes:
                break
            yield index, entry, found
        if now.hash.digest() != plan.hash.digest():
            raise errors.Unready("a shared folder changed during its download as a zip")

    def _entry(self, index: int, entry: Entry, found: Found) -> Iterator[Piece]:
        node, crcs, cid = self._node, self._crcs, found.cid
        if cid is None or not entry.size:
            yield entry.header
            return

        def whole(data: bytes) -> bytes:
            if len(data) != entry.size:
                raise errors.Malformed(f"{cid} does not have the size that its directory states")
            crcs[index] = crc32(data)
            return b"".join((entry.header(), *entry.pack([data]), entry.descriptor(crcs[index])))

        def checksummed() -> Iterator[bytes]:
            length = entry.size
            if found.encrypted:
                chunks = node.read_plain(found.encrypted.content(node), 0, length)
            else:  # one more byte shows a file that is longer than its directory states
                chunks = node.read(cid, 0, length + 1)
            for chunk in chunks:
                if (length := length - len(chunk)) < 0:
                    raise errors.Malformed(f"{cid} is longer than its directory states")
                crcs[index] = crc32(chunk, crcs[index])
                yield chunk
            if length:
                raise errors.Malformed(f"{cid} is shorter than its directory states")

        if block_loader.is_small(cid, entry.size) and not found.encrypted:
            yield block_loader.SmallBlock(cid, entry.size, whole)
        else:
            yield entry.header
            yield RangeBody(lambda *_: entry.pack(checksummed()), 0, entry.packed_size)
            yield lambda: entry.descriptor(crcs[index])


def _too_large() -> TooLarge:
    return TooLarge(
        f"A zip holds up to {MAX_ENTRIES:,} files and folders, with paths of up to 64 KiB. Download the subfolders one "
        "by one, or all as .tar."
    )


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
