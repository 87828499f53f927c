"""Reading local files that others may write to, for a store that goes on, or that wants all to be as it was."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from types import TracebackType
from typing import Self, TypeVar

from p2pfs import errors
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.core.file_selection import FileSelection
from p2pfs.core.protocol import wire
from p2pfs.tree import Attributes, Unread, attributes_of, is_same, read_steadily, reading

T = TypeVar("T")

SMALL_BYTES = wire.MAX_SMALL
"""Files of a directory up to this size travel as records: cheaper than passing and opening a descriptor for each."""


@contextlib.contextmanager
def missing(choice: FileSelection, path: bytes) -> Iterator[None]:
    """What cannot be read inside the block is missed, or raised when nothing may be."""
    try:
        yield
    except (Unread, errors.NotFound) as error:
        choice.miss(path, error)


def refuse_nothing(choice: FileSelection, count: int) -> None:
    """Raises Refused when of a directory nothing at all could be read: that is no directory to keep."""
    unread = [one for one in choice.left_out if one.kind == "unread"]
    if unread and not count:
        raise errors.Refused(f"nothing was stored, for nothing could be read: {unread[0].reason}")


def steadily(
    choice: FileSelection, path: bytes, shown: str, fd: int, read: Callable[[int], T],
    again: Callable[[int], T] | None = None,
) -> T:
    """As `read_steadily`; what is written to all the time is named, or Refused when nothing may be missed."""
    if choice.is_strict:
        before = os.fstat(fd)
        found, is_steady = read(before.st_size), is_same(before, os.fstat(fd))
    else:
        found, is_steady = read_steadily(fd, read, again)
    if not is_steady:
        if choice.is_strict:
            raise changed(shown)
        says = errors.Refused(f"{shown} was written to all the time; it is stored as it was read")
        choice.miss(path, says, "changed")
    return found


def changed(shown: str) -> errors.Refused:
    """What a strict store makes of a file that was written to."""
    return errors.Refused(f"{shown} was changed while it was read; store it again")


def pieces(path: bytes, fd: int, size: int | None) -> Iterator[bytes]:
    """The first bytes of a file, fewer when it has become shorter; None: all, however many. Raises Unread."""
    done = 0
    while size is None or done < size:
        with reading(path):
            piece = os.pread(fd, wire.MAX_PART if size is None else min(size - done, wire.MAX_PART), done)
        if not piece:
            return
        yield piece
        done += len(piece)


class Summed(Iterable[bytes]):
    """Pieces that pass, and a checksum of them, which tells whether two readings gave the same."""

    def __init__(self, data: Iterable[bytes]) -> None:
        import xxhash  # here, as few commands read files twice

        self._data = data
        self._hash = xxhash.xxh3_64()

    def __iter__(self) -> Iterator[bytes]:
        for piece in self._data:
            self._hash.update(piece)
            yield piece

    def total(self) -> int:
        """The checksum, once the rest has passed, too."""
        for _ in self:
            pass
        return self._hash.intdigest()


class InLine:
    """A file whose bytes go to the node: again from its beginning when need be, not at all when it cannot be read."""

    def __init__(self, out: RequestStream, name: bytes, may_be_small: bool = True, fd: int | None = None) -> None:
        """`may_be_small`: as one record, when that is enough. `fd`: of which file mode and time are to be kept."""
        self._out = out
        self._name = name
        self._fd = fd
        self._attributes: Attributes | None = None
        self._most_held = SMALL_BYTES if may_be_small else -1
        self._held: bytes | None = None
        self._has_begun = False

    def send(self, data: Iterable[bytes | memoryview]) -> None:
        """All of it: what was sent before does not count."""
        self._drop()
        if self._fd is not None:
            self._attributes = attributes_of(os.fstat(self._fd))
        held = b""
        for piece in data:
            if not self._has_begun and len(held) + len(piece) <= self._most_held:
                held += piece
                continue
            self._begin(held)
            held = b""
            self._out.record("PART", body=piece)
        self._held = held
        if self._most_held < 0:
            self._begin(b"")

    def _begin(self, held: bytes) -> None:
        if not self._has_begun:
            self._send_attributes()
            self._out.record("FILE", self._name)
            self._has_begun = True
            if held:
                self._out.record("PART", body=held)

    def _send_attributes(self) -> None:
        if self._attributes is not None:
            self._out.gather("META", *self._attributes)

    def _drop(self) -> None:
        if self._has_begun:
            self._out.record("DROP")
            self._has_begun = False

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, Unread):
            self._drop()
        elif error is None and self._has_begun:
            self._out.record("END")
        elif error is None:
            self._send_attributes()
            self._out.gather("SMALL", self._name, body=self._held)
