"""Fetches the content of shared files, and counts it."""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.download.get_file import write_at
from p2pfs.client.download.patch import Patch, patch
from p2pfs.client.download.reuse.old_version import copy_ranges
from p2pfs.client.share import batches
from p2pfs.client.share.http_reader import Remote, changed
from p2pfs.client.tally import Tally
from p2pfs.formats import delta
from p2pfs.formats.delta import FileRanges, Range
from p2pfs.local.shared_sync import SharedSync
from p2pfs.shares.share_transfer import MISSING, PIECE_BYTES, Entry, Head, digest, spans


class Old(NamedTuple):
    """An open local file, compared with one version of a shared file."""

    fd: int
    head: Head
    digests: list[bytes]
    valid: list[Range]
    """The pieces that it has in their places."""
    is_same: bool


def write_whole(fd: int, data: bytes, syncs: SharedSync) -> None:
    """Give a part all its content."""
    write_at(fd, memoryview(data), 0)
    if os.fstat(fd).st_size != len(data):  # it was longer, or the data are zeros
        os.ftruncate(fd, len(data))
    syncs.start(fd)


def read_whole(fd: int, file: Entry) -> bytes | None:
    """Return the content of a local file, if it may be that of a listed file of one piece."""
    data = os.pread(fd, file.size + 1, 0) if file.size <= PIECE_BYTES else None
    return data if data is not None and len(data) == file.size else None


class Fetcher:
    """No file gets more bytes than were listed, since only those were checked against the free space."""

    def __init__(self, remote: Remote, tally: Tally) -> None:
        self.remote, self.tally = remote, tally

    def is_batched(self, file: Entry) -> bool:
        """Return whether `small_files` can fetch a file."""
        return self.remote.has_batches and file.size <= PIECE_BYTES

    def small_files(self, files: Iterable[tuple[Entry, Sequence[str]]]) -> Iterator[tuple[Head | None, bytes | None]]:
        """Yield no head for a file that is gone, and no content for one whose tag was given with it."""
        files = list(files)
        answers = batches.files(self.remote, (batches.want(file.path, have) for file, have in files))
        for (file, have), (head, data) in zip(files, answers, strict=True):
            if head.status == MISSING or head.size is None:
                yield None, None
                continue
            _check_size(file, head.size)
            if data is None and head.tag not in have:  # or it could have a private file copied to an open one
                raise errors.Corrupt(f"the server does not have the content that it claims for {file.path[:255]!r}")
            self.tally.add(head.size, data is None)
            yield head, data

    def fill(self, fd: int, file: Entry, on_head: Callable[[Head], object] = bool) -> Head:
        """Complete a part, which keeps its pieces up to the first that is wrong."""
        offset, heads = 0, []

        def note(head: Head) -> None:
            heads.append(head)
            on_head(head)

        for data in self.remote.pieces(file.path, part=fd, on_head=note):
            _check_size(file, offset + len(data))
            if not (is_there := os.pread(fd, len(data), offset) == data):
                write_at(fd, memoryview(data), offset)
            offset += len(data)
            self.tally.add(len(data), is_there)
        os.ftruncate(fd, offset)
        return heads[0]

    def compare(self, file: Entry, fd: int, other: Old | None = None) -> Old:
        """Compare a local file with the server's digests, or with those that `other` was compared with."""
        head, digests = (other.head, other.digests) if other else self.remote.digests(file.path, file.size)
        wrong = self._wrong(fd, digests, [(0, file.size)])
        return Old(fd, head, digests, delta.gaps(wrong, file.size), not wrong and os.fstat(fd).st_size == file.size)

    def rebuild(self, fd: int, file: Entry, old: Old) -> None:
        """Complete a part from an old version and the differences. Every piece is verified where it ends up."""
        copy_ranges(old.fd, fd, old.valid)
        missing = self._wrong(fd, old.digests, [(0, file.size)])
        self.tally.add(file.size - delta.total_bytes(missing), True)
        if written := self._patch(fd, file, missing, old):
            os.ftruncate(fd, file.size)  # zeros at the end are not written
            expected, missing = delta.total_bytes(missing), self._wrong(fd, old.digests, missing)
            self.tally.add(expected - delta.total_bytes(missing) - written, True)
        for start, stop in missing:
            offset = start
            for data in self.remote.pieces(file.path, start, stop):
                if digest(offset, data) != old.digests[offset // PIECE_BYTES]:
                    break
                write_at(fd, memoryview(data), offset)
                self.tally.add(len(data), False)
                offset += len(data)
            if offset != stop:
                raise changed(file.path)
        os.ftruncate(fd, file.size)

    def _patch(self, fd: int, file: Entry, missing: list[Range], old: Old) -> int:
        """Return how many bytes were written, none of them verified."""
        written = 0

        def count(length: int, is_reused: bool) -> None:
            nonlocal written
            written += length
            self.tally.add(length, is_reused)

        if self.remote.has_batches and file.size > delta.MIN_FILE_BYTES:
            wanted = FileRanges(file.path, missing, delta.chunk_bytes_for(file.size))
            spare = delta.gaps(old.valid, os.fstat(old.fd).st_size)
            with contextlib.suppress(errors.Unsupported, errors.ProtocolError):  # whole pieces may still work
                patch([Patch(fd, wanted, old.fd, spare, count)], batches.source(self.remote))
        return written

    def _wrong(self, fd: int, digests: list[bytes], ranges: Iterable[Range]) -> list[Range]:
        """Return the pieces in these ranges that a local file does not have."""
        wrong = []
        for offset, length in (span for start, stop in ranges for span in spans(start, stop)):
            self.tally.add(0, True)  # for the deadline
            data = os.pread(fd, length, offset)
            if len(data) < length or digest(offset, data) != digests[offset // PIECE_BYTES]:
                wrong.append((offset, offset + length))
        return delta.joined(wrong)


def _check_size(file: Entry, size: int) -> None:
    if size > file.size:
        raise errors.Refused(f"{file.path!r} grew during the download; get it again")
