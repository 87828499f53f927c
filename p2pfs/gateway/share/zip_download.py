"""Streams a shared folder as a zip of known length.

The folder is walked three times: to measure it, to send the files, and to send the central directory. So a download
keeps only 8 bytes per entry. If a later walk differs from the first, the download ends short of its length.
"""

from __future__ import annotations

import hashlib
import itertools
from array import array
from collections.abc import Callable, Iterator
from functools import partial

from werkzeug.wrappers import Response
from zlib_ng.zlib_ng import crc32

from p2pfs import errors, green
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.tar_response import Piece
from p2pfs.gateway.files.download import sandboxed
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory, RangeBody
from p2pfs.gateway.share.folder_walk import Found, walk
from p2pfs.gateway.share.link_lookup import Opened
from p2pfs.gateway.share.zip_format import MAX_16, Entry, end_records, folded, portable_name

MAX_ENTRIES = 200_000
"""Bounds the wait for the first byte."""
MAX_BYTES = 1 << 60
"""An imported file may claim any size."""
RECORDS_PER_PIECE = 64
QUEUE_S = 30.0

_measuring = green.Semaphore(4)
"""The first walk holds a hash of every name."""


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
