"""Cuts a client's file or stream into the leaves of a `FileIngest`. The file may change, and the stream may pause."""

import os
import stat
from collections.abc import Callable

from p2pfs import errors, metrics
from p2pfs.base.sparse import hole_bytes
from p2pfs.content.leaf_ingest import FileIngest
from p2pfs.disks.blocks.io_jobs import read_cuts
from p2pfs.disks.buffers import Buffers, PoolShare
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.ipld.import_profile import Chunker
from p2pfs.local.tree_walk import ReadFailed, has_unsized_content, is_unchanged, read_stable
from p2pfs.net.pacing.spool import Backlog
from p2pfs.protocol.wire import MAX_BLOCK
from p2pfs.transfers.intake import Intake, Source


def add_descriptor(file: FileIngest, fd: int, path: bytes) -> None:
    """Add all leaves of an open regular file.

    Raises Refused if it is not a regular file, changes during the read, or has an unknown size. `path` is its name in
    the stored tree, for error messages.
    """
    before = os.fstat(fd)
    _add_bytes(file, fd, path, before.st_size)
    if not is_unchanged(before, os.fstat(fd)):
        raise errors.Refused(f"{quote_name(path)} was changed while it was read; store it again")


def add_live_descriptor(
    new_file: Callable[[os.stat_result], FileIngest], fd: int, path: bytes
) -> tuple[DagLink, str | None, bool]:
    """Like `add_descriptor`, for a file that others may be writing.

    Returns its link, its SHA-256, and whether the stored bytes were all in the file at the same time.

    `new_file` creates the ingest from the file's stat result before the read. An unreadable file is tried twice,
    because it may have been truncated during the read. Then Unread is raised.
    """
    file: FileIngest | None = None
    file_stat = os.fstat(fd)

    def read(size: int) -> tuple[DagLink, str | None]:
        nonlocal file_stat
        file_stat = os.fstat(fd)
        return reread(size)

    def reread(size: int) -> tuple[DagLink, str | None]:
        nonlocal file
        if file is not None:
            file.drop()
        file = new_file(file_stat)
        try:
            _add_bytes(file, fd, path, size)
        except ReadFailed:
            file.drop()
            file = None
            raise
        return file.finish()

    try:
        (link, sha256), is_stable = read_stable(fd, read, reread)
    except ReadFailed:
        (link, sha256), is_stable = read_stable(fd, read, reread)
    return link, sha256, is_stable


def _add_bytes(file: FileIngest, fd: int, path: bytes, size: int) -> None:
    """Add `size` bytes of a regular file, and wait until they are stored."""
    profile = file.ingest.profile
    file.read_counter = metrics.traffic("local", "STORE")
    file_stat = os.fstat(fd)
    if not stat.S_ISREG(file_stat.st_mode):
        raise errors.Refused(f"{quote_name(path)} is not a regular file; send its content as a stream")
    # Use a native thread: a network file system may block even on an empty file, which would stall the hub.
    if not size and file.ingest.local.run(_has_unreported_data, fd, path):
        raise ReadFailed(f"the system says that {quote_name(path)} is empty, and it is not; send it as a stream")
    if profile.is_fixed or size <= profile.min_leaf_bytes:
        _add_fixed(file, fd, size, file_stat.st_blocks * 512 < size)
    else:
        _add_by_content(file, fd, size)
    file.wait()


def _has_unreported_data(fd: int, path: bytes) -> bool:
    try:
        return has_unsized_content(fd, 0)
    except OSError as error:
        raise ReadFailed(f"{quote_name(path)} cannot be read: {error.strerror}") from error


def _add_fixed(file: FileIngest, fd: int, size: int, is_sparse: bool) -> None:
    ingest, leaf_bytes = file.ingest, file.ingest.profile.chunk_bytes
    offset, is_first = 0, True
    while offset < size or is_first:
        zeros = ingest.local.run(hole_bytes, fd, offset) // leaf_bytes if is_sparse else 0
        length = min(leaf_bytes, size - offset)
        file.add(ingest.buffer(), length, (fd, offset))
        offset, is_first = offset + length, False
        if zeros > 1:
            file.repeat_zeros(zeros - 1)
            offset += (zeros - 1) * leaf_bytes


def _add_by_content(file: FileIngest, fd: int, size: int) -> None:
    """Chunk by content. One native job fills a buffer and finds its boundaries; the first leaf then keeps that buffer.

    The other leaves in the window are read again, each in its own job like fixed-size leaves. This costs a copy from
    the page cache, but lets them be hashed and written in parallel while the next window is scanned.
    """
    ingest = file.ingest
    chunker = Chunker(ingest.profile)
    offset = 0
    while offset < size:
        window = ingest.buffer()
        count = min(len(window), size - offset)
        try:
            first, *others = ingest.local.run(read_cuts, fd, offset, window[:count], chunker, offset + count == size)
        except errors.Refused as error:
            ingest.buffers.release(window)
            file.wait()
            raise ReadFailed(str(error)) from error
        except BaseException:
            ingest.buffers.release(window)
            raise
        file.add(window, first)
        offset += first
        for length in others:
            file.add(ingest.buffer(), length, (fd, offset))
            offset += length


def add_stream(file: FileIngest, source: Source, intake: Intake) -> None:
    """Add all leaves of a stream.

    Data gathers in one of the intake's buffers, and moves to a backlog when the client pauses. Only a complete leaf
    takes one of the ingest's buffers.
    """
    cutter = _StreamCutter(file, intake.buffers)
    with intake.backlog() as backlog:
        while True:
            cutter.add_arrived(source, intake, backlog)
            if source.is_eof:
                break
            intake.wait(source, cutter.chunker.window_bytes - len(backlog))
    if not file.size:
        file.add(file.ingest.buffer(), 0)


class _StreamCutter:
    """Cuts the leaves of a stream out of a buffer."""

    def __init__(self, file: FileIngest, paced: Buffers) -> None:
        self._file = file
        self._paced = paced
        self._ingest = ingest = file.ingest
        self.chunker = Chunker(ingest.profile)
        # A batch takes its leaves in full buffers, so half of the pool holds as many as all of it otherwise would.
        self._share = PoolShare(ingest.buffers, ingest.buffers.limit // 2)
        self._is_packed = ingest.buffers_per_batch > 1 and ingest.profile.is_fixed
        leaves = MAX_BLOCK // self.chunker.window_bytes if self._is_packed else 1
        self._window_bytes = leaves * self.chunker.window_bytes
        self._view = memoryview(b"")

    def add_arrived(self, source: Source, intake: Intake, backlog: Backlog) -> None:
        """Add leaves until the stream pauses or ends, or it is another's turn. The backlog has the start of a leaf."""
        self._view = self._paced.acquire(check=self._ingest.check)
        try:
            filled = len(backlog)  # its bytes are fetched only once they make a leaf
            while True:
                filled += intake.fill(source, self._view[filled : self._window_bytes])
                if filled < self.chunker.window_bytes and not source.is_eof:
                    backlog.append(self._view[len(backlog) : filled])
                    return
                backlog.read_into(self._view[: len(backlog)])
                is_paused = filled < self._window_bytes
                while filled >= (1 if source.is_eof else self.chunker.window_bytes):
                    filled = self._cut(filled, source.is_eof)
                if source.is_eof or is_paused or self._paced.is_contended():
                    backlog.append(self._view[:filled])
                    return
        finally:
            self._paced.release(self._view)

    def _cut(self, filled: int, is_end: bool) -> int:
        """Add the leaves at the start of the buffer, move the rest there, and return its length."""
        ingest, split = self._ingest, self.chunker.split
        window = self._view[:filled]
        lengths = split(window, is_end) if ingest.profile.is_fixed else ingest.local.run(split, window, is_end)
        if self._is_packed and len(lengths) > 1 and sum(lengths) == filled:
            ingest.check()
            full, self._view = self._view, self._share.acquire(check=ingest.check)  # the pools swap buffers
            self._file.add_packed(self._share, full, lengths)
            return 0
        done = 0
        for length in lengths:
            leaf = ingest.buffer()
            if length == filled:
                leaf, self._view = self._view, leaf  # the pools swap buffers, which avoids a copy
            else:
                leaf[:length] = window[done : done + length]
            self._file.add(leaf, length)
            done += length
        self._view[: filled - done] = window[done:]
        return filled - done
