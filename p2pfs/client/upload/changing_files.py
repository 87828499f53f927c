"""Reads local files that may change during a store, which either tolerates changes or, if strict, fails."""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from types import TracebackType
from typing import Any, Self

lazy import xxhash

from p2pfs import errors
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import FileAttributes, ReadFailed, is_unchanged, read_stable, reading, stat_attributes
from p2pfs.protocol import wire

SMALL_BYTES = wire.MAX_SMALL
"""A directory's files up to this size are sent inline, which is cheaper than passing a descriptor for each."""


@contextlib.contextmanager
def skip_unreadable(selection: FileSelection, path: bytes) -> Iterator[None]:
    """Record a read error in the block as a skipped file, or raise it if the store is strict."""
    try:
        yield
    except (ReadFailed, errors.NotFound) as error:
        selection.skip(path, error)


def check_any_readable(selection: FileSelection, count: int) -> None:
    """Raise Refused if a directory had unreadable entries and nothing in it could be stored."""
    unread = [one for one in selection.skipped if one.kind == "unread"]
    if unread and not count:
        raise errors.Refused(f"nothing was stored, because nothing could be read: {unread[0].reason}")


def steadily[T](
    selection: FileSelection, path: bytes, label: str, fd: int, read: Callable[[int], T],
    reread: Callable[[int], T] | None = None,
) -> T:
    """Like `read_stable`, but record a file that keeps changing. A strict store raises Refused on any change."""
    if selection.is_strict:
        before = os.fstat(fd)
        result, is_stable = read(before.st_size), is_unchanged(before, os.fstat(fd))
    else:
        result, is_stable = read_stable(fd, read, reread)
    if not is_stable:
        if selection.is_strict:
            raise changed_error(label)
        error = errors.Refused(f"{label} kept changing; it is stored as it was read")
        selection.skip(path, error, "changed")
    return result


def changed_error(label: str) -> errors.Refused:
    """Return the error that a strict store raises for a modified file."""
    return errors.Refused(f"{label} was changed while it was read; store it again")


def read_chunks(path: bytes, fd: int, size: int | None) -> Iterator[bytes]:
    """Yield up to `size` bytes from the start of a file, or all of it if `size` is None. Raises Unread."""
    done = 0
    while size is None or done < size:
        with reading(path):
            piece = os.pread(fd, wire.MAX_PART if size is None else min(size - done, wire.MAX_PART), done)
        if not piece:
            return
        yield piece
        done += len(piece)


class Checksummed(Iterable[bytes]):
    """Passes chunks through and computes a checksum, which shows whether two passes read the same data."""

    def __init__(self, data: Iterable[bytes]) -> None:
        self._data = data
        self._hash = xxhash.xxh3_64()

    def __iter__(self) -> Iterator[bytes]:
        for piece in self._data:
            self._hash.update(piece)
            yield piece

    def checksum(self) -> int:
        """Consume the remaining chunks and return the checksum."""
        for _ in self:
            pass
        return self._hash.intdigest()


class InlineSender:
    """Sends a file's bytes inline. The file can be restarted, and is dropped if it cannot be read."""

    def __init__(self, out: RequestStream[Any], name: bytes, may_be_small: bool = True, fd: int | None = None) -> None:
        """`may_be_small` allows a single SMALL record. If `fd` is given, its mode and time are stored."""
        self._out = out
        self._name = name
        self._fd = fd
        self._attributes: FileAttributes | None = None
        self._max_buffered = SMALL_BYTES if may_be_small else -1
        self._buffered: bytes | None = None
        self._has_begun = False

    def send(self, data: Iterable[bytes | memoryview]) -> None:
        """Send the whole content, discarding anything sent before."""
        self._drop()
        if self._fd is not None:
            self._attributes = stat_attributes(os.fstat(self._fd))
        buffered = b""
        for piece in data:
            if not self._has_begun and len(buffered) + len(piece) <= self._max_buffered:
                buffered += piece
                continue
            self._begin(buffered)
            buffered = b""
            self._out.record("PART", body=piece)
        self._buffered = buffered
        if self._max_buffered < 0:
            self._begin(b"")

    def _begin(self, buffered: bytes) -> None:
        if not self._has_begun:
            self._send_attributes()
            self._out.record("FILE", self._name)
            self._has_begun = True
            if buffered:
                self._out.record("PART", body=buffered)

    def _send_attributes(self) -> None:
        if self._attributes is not None:
            self._out.buffer_record("META", *self._attributes)

    def _drop(self) -> None:
        if self._has_begun:
            self._out.record("DROP")
            self._has_begun = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, ReadFailed):
            self._drop()
        elif error is None and self._has_begun:
            self._out.record("END")
        elif error is None:
            self._send_attributes()
            self._out.buffer_record("SMALL", self._name, body=self._buffered)
