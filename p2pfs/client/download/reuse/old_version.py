"""Builds a stored file from a local one that is like it, and fetches only the rest (docs/internals/DELTA.md)."""

import contextlib
import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

from xxhash import xxh3_128

from p2pfs import errors
from p2pfs.base import linux
from p2pfs.base.sparse import hole_bytes
from p2pfs.client import chunks
from p2pfs.client.download import matching_ranges
from p2pfs.client.download.get_file import Gaps, syncing_behind, write_at
from p2pfs.client.download.matching_ranges import BlockRange
from p2pfs.client.download.partial_directory import UNDELIVERED
from p2pfs.client.download.patch import Patch, Source, patch
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.tally import OnBytes
from p2pfs.formats import delta, zstd_frames
from p2pfs.formats.delta import FileRanges, Range
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.pins.delta_verbs import RANGES
from p2pfs.protocol.verbs import MAX_BLOCK, MAX_PART


class OldVersion(NamedTuple):
    """An open local file, compared with a stored one."""

    fd: int
    valid: list[Range]
    """The leaves that it has in their places."""
    checksum: bytes
    """Of their bytes. It shows that a copy of them is right, in a fraction of the time that their hashes take."""
    size: int
    """That of the stored file."""
    is_same: bool


def compare(fd: int, parts: Iterable[BlockRange], check: Callable[[], object], stops_early: bool = False) -> OldVersion:
    """Hash a local file once. `check` may raise between leaves. If it `stops_early`, only `is_same` is of use."""
    valid: list[Range] = []
    checksum, size, is_same = xxh3_128(), 0, True
    for part, data in matching_ranges.read_all(fd, parts):
        check()
        size = part.start + part.length
        if data is not None:
            checksum.update(data)
            valid.append((valid.pop()[0] if valid and valid[-1][1] == part.start else part.start, size))
            continue
        is_same = False
        if stops_early:
            break
    return OldVersion(fd, valid, checksum.digest(), size, is_same and size == os.fstat(fd).st_size)


def copy_ranges(old_fd: int, new_fd: int, ranges: Iterable[Range]) -> None:
    """Copy ranges to the same offsets, as reflinks where supported. What fails to copy is fetched later."""
    with contextlib.suppress(OSError):
        for start, stop in ranges:
            while (start := start + hole_bytes(old_fd, start)) < stop:
                # A copy would fill the holes of a sparse file, so it ends at the next one.
                end = min(stop, max(start + 1, os.lseek(old_fd, start, os.SEEK_HOLE)))
                if not (count := _copy(old_fd, new_fd, start, end - start)):
                    return
                start += count
            _extend(new_fd, stop)


def _copy(old_fd: int, new_fd: int, offset: int, count: int) -> int:
    try:
        return linux.copy_file_range(old_fd, new_fd, count, offset)
    except OSError:  # as between two file systems
        write_at(new_fd, data := memoryview(os.pread(old_fd, min(count, MAX_PART), offset)), offset)
        return len(data)


def _extend(fd: int, size: int) -> None:
    if os.fstat(fd).st_size < size:
        os.ftruncate(fd, size)


class Part(NamedTuple):
    """The open part file of a stored file, and an old version."""

    fd: int
    cid: CID
    size: int | None
    old: OldVersion


class Rebuilder:
    """Builds files from their old versions. Any thread may use it."""

    def __init__(self, calls: Calls, deadline: Deadline, load: BlockLoader) -> None:
        self._calls, self._deadline, self._load = calls, deadline, load
        self._source = Source(partial(chunks.stored_chunks, calls, deadline), self._read)

    def rebuild(self, parts: Sequence[Part], on_bytes: OnBytes) -> dict[int, Gaps]:
        """Fill part files from their old versions and the differences, keeping what an interrupted attempt has left.

        Returns the leaves that they still lack, by descriptor. If differences would save nothing, a file only gets a
        copy of the leaves that are right, and is not among those.
        """
        with contextlib.ExitStack() as stack:
            flushes = {it.fd: stack.enter_context(syncing_behind(it.fd)) for it in parts}
            written = Counter[int]()  # and not verified yet

            def count(fd: int, length: int, is_reused: bool) -> None:
                written[fd] += length
                on_bytes(length, is_reused)
                flushes[fd](length)

            copied = ((it, self._copy_leaves(it, on_bytes, flushes[it.fd])) for it in parts)
            started = [(it, missing) for it, missing in copied if missing is not None]
            self._patch(
                Patch(
                    fd, FileRanges(str(cid), missing, delta.chunk_bytes_for(old.size)), old.fd,
                    delta.gaps(old.valid, os.fstat(old.fd).st_size), partial(count, fd),
                )
                for (fd, cid, _, old), missing in started
            )
            return {it.fd: self._verify(it, missing, written[it.fd], on_bytes) for it, missing in started}

    def _verify(self, part: Part, missing: list[Range], written: int, on_bytes: OnBytes) -> Gaps:
        fd, cid, _, old = part
        if written:
            _extend(fd, missing[-1][1])
            expected, missing = delta.total_bytes(missing), self._wrong(fd, cid, old.size, missing)
            on_bytes(expected - delta.total_bytes(missing) - written, True)
        return Gaps(fd, cid, missing, old.size - delta.total_bytes(missing))

    def _copy_leaves(self, part: Part, on_bytes: OnBytes, on_written: Callable[[int], None]) -> list[Range] | None:
        """Return the ranges that are left, unless differences would save nothing."""
        fd, cid, size, old = part
        is_resumed = bool(os.fstat(fd).st_size)
        copy_ranges(old.fd, fd, old.valid)
        on_written(delta.total_bytes(old.valid))
        # The size of a single leaf is unverified.
        if self._calls.pool.is_local or (size or 0) <= delta.MIN_FILE_BYTES or (cid.is_leaf and old.size > MAX_BLOCK):
            return None
        is_copied = self._checksum(fd, old.valid) == old.checksum  # the old file may have changed meanwhile
        missing = delta.gaps(old.valid if is_copied else [], old.size)
        if is_resumed or not is_copied:
            missing = self._wrong(fd, cid, old.size, missing)
        on_bytes(old.size - delta.total_bytes(missing), True)
        return missing

    def _patch(self, files: Iterable[Patch]) -> None:
        # After these, reading whole leaves may still work, or says what is bad, and in which file.
        with contextlib.suppress(errors.ProtocolError, errors.Malformed, *UNDELIVERED):
            patch(files, self._source)

    def _read(self, files: Iterable[FileRanges]) -> Iterator[bytes]:
        with contextlib.closing(self._calls.pipeline(self._deadline, RANGES, files)) as parts:
            yield from zstd_frames.unpack(it for it in parts if isinstance(it, bytes))

    def _checksum(self, fd: int, ranges: Iterable[Range]) -> bytes:
        checksum = xxh3_128()
        for start, stop in ranges:
            for piece in chunks.read_range(fd, start, stop):
                self._deadline.wait_s()
                checksum.update(piece)
        return checksum.digest()

    def _wrong(self, fd: int, cid: CID, size: int, ranges: list[Range]) -> list[Range]:
        """Verify the leaves in these ranges, and return the ranges of those that fail."""
        parts = _within(matching_ranges.block_ranges(self._load, cid, size), ranges)
        return list(matching_ranges.missing_ranges(fd, parts, lambda _: self._deadline.wait_s()))


def _within(parts: Iterator[BlockRange], ranges: Iterable[Range]) -> Iterator[BlockRange]:
    for start, stop in ranges:
        for part in parts:
            if part.start >= start:
                yield part
            if part.start + part.length >= stop:
                break
