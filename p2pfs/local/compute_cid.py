"""Computes the CID of a file, directory or stream locally, without a node and without storing anything.

A few native threads hash the leaves, and also read them where possible. The tree is assembled in order. Memory use is a
few leaves, whatever the input size.
"""

from __future__ import annotations

import collections
import itertools
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from types import TracebackType
from typing import NamedTuple, Protocol, Self

from p2pfs import errors
from p2pfs.base.sparse import is_hole
from p2pfs.formats.ipld.balanced import BalancedLayout, DagLink
from p2pfs.formats.ipld.chunker import Chunker, fixed_chunks
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.directory import DirEntry, build_directory, build_symlink, quote_name
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.formats.ipld.multihash import Multihash, hash_zeros, multihash
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import ReadFailed, is_unchanged, open_file, reading, scan

THREADS = min(4, max(2, os.cpu_count() or 2))
MAX_IN_FLIGHT = THREADS + 2
"""Maximum number of leaves in flight."""
SMALL_BYTES = 64 * 1024
"""Files up to this size are hashed in the calling thread."""

ProgressCallback = Callable[[int], None]


class BinaryReader(Protocol):
    """A binary stream such as `sys.stdin.buffer`."""

    def readinto(self, buffer: memoryview, /) -> int | None:
        """Read into the buffer and return the number of bytes, or 0 at the end of the stream."""


class Identified(NamedTuple):
    """The CID and size that the input would have if it were stored."""

    cid: CID
    size: int
    """Size in bytes of the file, or of all files in the directory."""


def identify(
    source: str | bytes | os.PathLike[str] | BinaryReader, profile: Profile, progress: ProgressCallback | None = None,
    selection: FileSelection | None = None,
) -> Identified:
    """Compute the CID of a path or of the rest of a stream. If the path itself is a symbolic link, it is followed.

    `selection` selects the entries of a directory and records what was skipped. `progress` is called with the number of
    bytes just hashed. Raises what `local_tree.scan` raises, and Refused if a file changes while it is read.
    """
    with _Identifier(profile, progress) as identifier:
        if isinstance(source, (str, bytes, os.PathLike)):
            link = identifier.path(source, selection)
        else:
            link = identifier.stream(source.readinto)
        return Identified(link.cid, identifier.size)


class _Identifier:
    def __init__(self, profile: Profile, progress: ProgressCallback | None) -> None:
        self.size = 0
        self._profile = profile
        self._progress = progress
        self._pool: ThreadPoolExecutor | None = None
        self._buffers = threading.local()
        self._pending: collections.deque[tuple[int, Future[Multihash]]] = collections.deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._pool:
            self._pool.shutdown()

    def path(self, path: str | bytes | os.PathLike[str], selection: FileSelection | None) -> DagLink:
        """Hash a file or a whole tree."""
        selection = selection or FileSelection()
        # The entries of each open directory. The outermost list receives the root.
        folders: list[list[DirEntry]] = [[]]
        for event in scan(path, selection):
            if event.kind == "enter":
                folders.append([])
                continue
            if event.kind == "file":
                try:
                    link = self._file(event.path, selection)
                except (ReadFailed, errors.NotFound) as error:
                    if len(folders) == 1:
                        raise  # the user named this file explicitly
                    selection.skip(event.path, error)
                    continue
            elif event.kind == "symlink":
                link, _ = build_symlink(event.target, self._profile)
            else:
                link, _ = build_directory(folders.pop(), self._profile)
            folders[-1].append(DirEntry(event.name, link.cid, link.tsize))
        (root,) = folders[0]
        return DagLink(root.cid, self.size, root.tsize)

    def _file(self, path: bytes, selection: FileSelection) -> DagLink:
        fd = open_file(path)
        try:
            return self._open_file(fd, path, selection)
        finally:
            os.close(fd)

    def _open_file(self, fd: int, path: bytes, selection: FileSelection) -> DagLink:
        before = os.fstat(fd)
        size = before.st_size

        def readinto(view: memoryview) -> int:
            with reading(path):
                return os.readv(fd, [view])

        if not size:
            # The file is empty, or its size is unknown (as in /proc).
            return self.stream(readinto)
        if size <= min(SMALL_BYTES, self._profile.min_leaf_bytes):
            with reading(path):
                data = os.read(fd, size)
            link = self._small(data)
        elif self._profile.is_fixed:
            link = self._fixed(fd, path, size)
        else:
            link = self.stream(readinto)
        if not is_unchanged(before, os.fstat(fd)):
            selection.skip(path, errors.Refused(f"{quote_name(path)} was changed while it was read"), "changed")
        return link

    def _small(self, data: bytes) -> DagLink:
        self._advance(len(data))
        return DagLink(CID(RAW, multihash(self._profile.hash_code, data)), len(data), len(data))

    def _fixed(self, fd: int, path: bytes, size: int) -> DagLink:
        layout = BalancedLayout(self._profile)
        try:
            for offset, length in fixed_chunks(size, self._profile.chunk_bytes):
                self._submit(layout, length, partial(self._hash_range, fd, path, offset, length))
            self._drain(layout)
        finally:
            self._cancel_pending()
        return layout.finish()[0]

    def stream(self, readinto: Callable[[memoryview], int | None]) -> DagLink:
        """Hash a stream up to its end."""
        layout = BalancedLayout(self._profile)
        cutter = Chunker(self._profile)
        # Leaves are hashed in place in a ring of windows. Each window starts at least one leaf and at most AHEAD leaves
        # are in flight, so a window's leaves are finished before it is reused.
        windows = itertools.cycle([memoryview(bytearray(2 * cutter.window_bytes)) for _ in range(MAX_IN_FLIGHT + 1)])
        view, filled, is_end = next(windows), 0, False
        try:
            while True:
                while not is_end and filled < len(view):
                    count = readinto(view[filled:])
                    if count is None:
                        raise errors.Refused("the input is non-blocking and has nothing to read now")
                    filled += count
                    is_end = not count
                if not filled:
                    break
                done = 0
                for length in cutter.split(view[:filled], is_end):
                    leaf = view[done : done + length]
                    self._submit(layout, length, partial(multihash, self._profile.hash_code, leaf))
                    done += length
                rest, view = view[done:filled], next(windows)
                filled = len(rest)
                view[:filled] = rest
            self._drain(layout)
        finally:
            self._cancel_pending()
        return layout.finish()[0]

    # --- threads -------------------------------------------------------------------------------------

    def _submit(self, layout: BalancedLayout, length: int, job: Callable[[], Multihash]) -> None:
        if self._pool is None:
            self._pool = ThreadPoolExecutor(THREADS, "hash")
        while len(self._pending) >= MAX_IN_FLIGHT:
            self._collect_oldest(layout)
        self._pending.append((length, self._pool.submit(job)))

    def _drain(self, layout: BalancedLayout) -> None:
        while self._pending:
            self._collect_oldest(layout)

    def _collect_oldest(self, layout: BalancedLayout) -> None:
        length, future = self._pending.popleft()
        layout.add(DagLink(CID(RAW, future.result()), length, length))
        self._advance(length)

    def _cancel_pending(self) -> None:
        """Cancel or await pending jobs after an error, so that none reads from a closed descriptor."""
        wait([future for _, future in self._pending if not future.cancel()])
        self._pending.clear()

    def _advance(self, count: int) -> None:
        self.size += count
        if self._progress:
            self._progress(count)

    def _hash_range(self, fd: int, path: bytes, offset: int, length: int) -> Multihash:
        """Read a leaf into a thread-local buffer and hash it. Runs in a worker thread."""
        if not hasattr(self._buffers, "leaf"):
            self._buffers.leaf = memoryview(bytearray(self._profile.chunk_bytes))
        if is_hole(fd, offset, length):
            return hash_zeros(self._profile.hash_code, length)
        view: memoryview = self._buffers.leaf[:length]
        done = 0
        while done < length:
            with reading(path):
                count = os.preadv(fd, [view[done:]], offset + done)
            if not count:
                raise ReadFailed(f"{quote_name(path)} became shorter while it was read")
            done += count
        return multihash(self._profile.hash_code, view)
