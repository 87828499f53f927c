"""Computes the CID of a file, directory or stream locally, without a node and without storing anything.

A few native threads hash the leaves, and also read them where possible. The tree is assembled in order. Memory use is a
few leaves, whatever the input size.
"""

import collections
import itertools
import os
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import TracebackType
from typing import NamedTuple, Protocol, Self
lazy from concurrent.futures import Future

from p2pfs import errors
from p2pfs.base.sparse import is_hole
from p2pfs.base.thread_pool import ThreadPool
from p2pfs.formats.ipld.balanced import INLINE_BYTES, BalancedLayout, DagLink, small_file
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.directory import DirEntry, build_directory, build_symlink, quote_name
from p2pfs.formats.ipld.import_profile import Chunker, Profile, fixed_chunks
from p2pfs.formats.ipld.multihash import Multihash, hash_zeros, multihash
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import ReadFailed, is_unchanged, opened, reading, scan

THREADS = min(4, max(2, os.cpu_count() or 2))
MAX_IN_FLIGHT = THREADS + 2
"""Maximum number of leaves in flight."""

OnLeaf = Callable[[DagLink], object]


def _ignore(leaf: DagLink) -> None:
    pass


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
    source: str | bytes | os.PathLike[str] | BinaryReader, profile: Profile, selection: FileSelection | None = None
) -> Identified:
    """Compute the CID of a path or of the rest of a stream. If the path itself is a symbolic link, it is followed.

    `selection` selects the entries of a directory and records what was skipped. Raises what `tree_walk.scan` raises,
    and Refused if a file changes while it is read.
    """
    with FileHasher(profile) as hasher:
        if isinstance(source, (str, bytes, os.PathLike)):
            return _identify_path(hasher, source, selection or FileSelection())
        link = hasher.stream(source.readinto)
        return Identified(link.cid, link.size)


def _identify_path(hasher: FileHasher, path: str | bytes | os.PathLike[str], selection: FileSelection) -> Identified:
    # The entries of each open directory. The outermost list receives the root.
    folders: list[list[DirEntry]] = [[]]
    size = 0
    for event in scan(path, selection):
        if event.kind == "enter":
            folders.append([])
            continue
        if event.kind == "file":
            try:
                link = _identify_file(hasher, event.path, selection)
            except (ReadFailed, errors.NotFound) as error:
                if len(folders) == 1:
                    raise  # the user named this file explicitly
                selection.skip(event.path, error)
                continue
        elif event.kind == "symlink":
            link, _ = build_symlink(event.target, hasher.profile)
        else:
            link, _ = build_directory(folders.pop(), hasher.profile)
        size += link.size
        folders[-1].append(DirEntry(event.name, link.cid, link.tsize))
    return Identified(folders[0][0].cid, size)


def _identify_file(hasher: FileHasher, path: bytes, selection: FileSelection) -> DagLink:
    with opened(path) as fd:
        before = os.fstat(fd)
        if not before.st_size:  # it is empty, or its size is unknown (as in /proc)
            return hasher.stream(_reader(fd, path))
        link = hasher.link(fd, path, 0, before.st_size)
        is_stable = is_unchanged(before, os.fstat(fd))
    if not is_stable:
        selection.skip(path, errors.Refused(f"{quote_name(path)} was changed while it was read"), "changed")
    return link


def _reader(fd: int, path: bytes, offset: int = 0, stop: int = sys.maxsize) -> Callable[[memoryview], int]:
    def readinto(view: memoryview) -> int:
        nonlocal offset
        with reading(path):
            count = os.preadv(fd, [view[: stop - offset]], offset)
        offset += count
        return count

    return readinto


class FileHasher:
    """Computes the links of files, one after another. Its threads end with its `with` block."""

    def __init__(self, profile: Profile) -> None:
        self.profile = profile
        self._on_leaf: OnLeaf = _ignore
        self._pool = ThreadPool(THREADS, "hash")
        self._buffers = threading.local()
        self._pending: collections.deque[tuple[int, Future[Multihash]]] = collections.deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._pool.close()

    def link(
        self, fd: int, path: bytes, start: int, stop: int, attributes: bytes = b"", on_leaf: OnLeaf = _ignore
    ) -> DagLink:
        """Hash a range of an open file as if it were all of it. `on_leaf` gets its leaves in order. Raises Refused.

        `attributes` come from `unixfs.encode_attributes`. `path` is for messages.
        """
        layout, hash_code = BalancedLayout(self.profile, attributes), self.profile.hash_code
        if stop - start <= self.profile.min_leaf_bytes:  # one leaf, which needs no thread
            with reading(path):
                data = os.pread(fd, stop - start, start)
            if attributes and len(data) <= INLINE_BYTES:
                return small_file(data, attributes, hash_code)[0]
            layout.add(leaf := DagLink(CID(RAW, multihash(hash_code, data)), len(data), len(data)))
            on_leaf(leaf)
            return layout.finish()[0]
        if not self.profile.is_fixed:
            return self.stream(_reader(fd, path, start, stop), attributes, on_leaf)
        self._on_leaf = on_leaf
        try:
            for offset, length in fixed_chunks(stop - start, self.profile.chunk_bytes):
                self._submit(layout, length, partial(self._hash_range, fd, path, start + offset, length))
            self._drain(layout)
        finally:
            self._cancel_pending()
        return layout.finish()[0]

    def stream(
        self, readinto: Callable[[memoryview], int | None], attributes: bytes = b"", on_leaf: OnLeaf = _ignore
    ) -> DagLink:
        """Hash a stream up to its end."""
        layout, self._on_leaf = BalancedLayout(self.profile, attributes), on_leaf
        cutter = Chunker(self.profile)
        # Leaves are hashed in place in a ring of windows. Each window starts at least one leaf and at most
        # MAX_IN_FLIGHT leaves are in flight, so a window's leaves are finished before it is reused.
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
                    self._submit(layout, length, partial(multihash, self.profile.hash_code, leaf))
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
        while len(self._pending) >= MAX_IN_FLIGHT:
            self._collect_oldest(layout)
        self._pending.append((length, self._pool.submit(job)))

    def _drain(self, layout: BalancedLayout) -> None:
        while self._pending:
            self._collect_oldest(layout)

    def _collect_oldest(self, layout: BalancedLayout) -> None:
        length, future = self._pending.popleft()
        layout.add(leaf := DagLink(CID(RAW, future.result()), length, length))
        self._on_leaf(leaf)

    def _cancel_pending(self) -> None:
        """Cancel or await pending jobs after an error, so that none reads from a closed descriptor."""
        for future in [future for _, future in self._pending if not future.cancel()]:
            future.exception()
        self._pending.clear()

    def _hash_range(self, fd: int, path: bytes, offset: int, length: int) -> Multihash:
        """Read a leaf into a thread-local buffer and hash it. Runs in a worker thread."""
        if not hasattr(self._buffers, "leaf"):
            self._buffers.leaf = memoryview(bytearray(self.profile.chunk_bytes))
        if is_hole(fd, offset, length):
            return hash_zeros(self.profile.hash_code, length)
        view: memoryview = self._buffers.leaf[:length]
        done = 0
        while done < length:
            with reading(path):
                count = os.preadv(fd, [view[done:]], offset + done)
            if not count:
                raise ReadFailed(f"{quote_name(path)} became shorter while it was read")
            done += count
        return multihash(self.profile.hash_code, view)
