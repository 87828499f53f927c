"""STORE and IMPORT from the client's side: files, directories and streams as records (`outgoing.py` sends them)."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import io
import itertools
import os
import socket
import stat
from collections.abc import Iterator
from typing import IO, Any

from p2pfs import errors
from p2pfs.client.answers import Imported, OnProgress
from p2pfs.client.local_files import local_errors, local_path
from p2pfs.client.parsing import parse
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream, outgoing
from p2pfs.client.upload.live_files import SMALL_BYTES as SMALL_BYTES
from p2pfs.client.upload.receipts import Stored, receipt
from p2pfs.client.upload.send_tree import TreeSender
from p2pfs.core.file_selection import FileSelection
from p2pfs.core.ipld.directory import show
from p2pfs.core.meta.buckets import SCHEME
from p2pfs.core.protocol import wire
from p2pfs.tree import attributes_of, hides_bytes, own_name, reading, scan

TOO_OLD = "the node is of an older version, which keeps no modes and times; restart it with this one, or store without"


def store(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: dict[str, Any], deadline: Deadline,
    progress: OnProgress | None, choice: FileSelection | None = None,
) -> Stored:
    """STORE of a path, with what is chosen of a directory, or of an open file."""
    choice = choice or FileSelection()
    if isinstance(source, (str, os.PathLike)):
        path = local_path(source)
        if options["name"] is None:
            options["name"] = os.fsdecode(own_name(os.fsencode(path)))
        send = functools.partial(_store_path, calls, path, options, deadline, progress)
    else:
        send = functools.partial(_store_open_file, calls, source, options, deadline, progress)
    if not choice.is_strict and calls.pool.is_local:
        with contextlib.suppress(errors.UnknownVerb):  # an older node refuses files that change
            return send(choice, is_live=True)
    try:
        return send(choice.again(), is_live=False)
    except errors.UnknownVerb:
        if choice.keeps_attributes:
            raise errors.Unsupported(TOO_OLD) from None
        raise


def _store_path(
    calls: Calls, path: str, options: dict[str, Any], deadline: Deadline, progress: OnProgress | None, choice: FileSelection,
    is_live: bool,
) -> Stored:
    events = scan(path, choice)
    # What cannot be stored at all is refused before a node is asked.
    first = next(events)
    size = size_below(path, choice) if progress is not None else None
    with outgoing(calls, "STORE", options, deadline, progress) as out:
        out.size = size
        if is_live:
            out.record("LIVE")
        TreeSender(out, choice).send(itertools.chain([first], events))
        return receipt(out.end(), choice, first.path)


def _store_open_file(
    calls: Calls, file: IO[bytes], options: dict[str, Any], deadline: Deadline, progress: OnProgress | None,
    choice: FileSelection, is_live: bool,
) -> Stored:
    with outgoing(calls, "STORE", options, deadline, progress) as out:
        fd = whole_file(file)
        if is_live and fd is not None:
            out.record("LIVE")
        if choice.keeps_attributes and fd is not None:
            out.gather("META", *attributes_of(os.fstat(fd)))
        send_open_file(out, file)
        return receipt(out.end(), choice)


def object_name(source: str | os.PathLike[str] | IO[bytes], name: str) -> str:
    """What an object is called that is made of a source. Raises UsageError for a directory, and without a name."""
    path = local_path(source) if isinstance(source, (str, os.PathLike)) else None
    if path is not None and os.path.isdir(path):
        raise errors.UsageError(f"{show(os.fsencode(path))} is a directory, and an object is a file: name one")
    if "/" in name.removeprefix(SCHEME) and not name.endswith("/"):
        return name
    if path is None:
        raise errors.UsageError(f"{name}: what has no name of its own needs one, {SCHEME}BUCKET/KEY")
    return f"{name.rstrip('/')}/{os.fsdecode(own_name(os.fsencode(path)))}"


def import_car(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: dict[str, Any], deadline: Deadline,
    progress: OnProgress | None,
) -> Imported:
    """IMPORT of a path or an open file."""
    with contextlib.ExitStack() as stack:
        shown = None
        if isinstance(source, (str, os.PathLike)):
            path = local_path(source)
            shown = show(os.fsencode(path))
            with local_errors():
                source = stack.enter_context(open(path, "rb", buffering=0))
        out = stack.enter_context(outgoing(calls, "IMPORT", options, deadline, progress))
        send_stream(out, source, shown)
        return parse(Imported, out.end())


def size_below(path: str, choice: FileSelection) -> int:
    """Bytes of all files that a scan of the path comes to."""
    return sum(event.size for event in scan(path, choice.again()))


def send_open_file(out: RequestStream, file: IO[bytes]) -> None:
    """A file object as the node record: the node reads a regular file by itself, anything else is streamed."""
    fd = whole_file(file) if out.is_local else None
    if fd is not None:
        out.size = os.fstat(fd).st_size
        out.record("FD", b"-", fds=(fd,))
    else:
        out.record("FILE", b"-")
        send_stream(out, file)


def whole_file(file: IO[bytes]) -> int | None:
    """The descriptor of a regular file that is open for reading, at its start, and of a size that the system knows."""
    raw = _plain(file)
    if raw is None or not raw.readable():
        return None
    fd = raw.fileno()
    found = os.fstat(fd)
    is_whole = stat.S_ISREG(found.st_mode) and file.tell() == 0 and not hides_bytes(fd, found.st_size)
    return fd if is_whole else None


def _plain(file: IO[bytes]) -> io.FileIO | None:
    """What a file object reads from, where that is a descriptor and nothing else.

    Any other object may have none (a member of a tar, a file that `Client.open` gave), or give other bytes than it has.
    """
    raw = file.raw if type(file) is io.BufferedReader else file
    return raw if type(raw) is io.FileIO else None


def send_stream(out: RequestStream, file: IO[bytes], shown: str | None = None) -> None:
    """What a file object still gives, as PARTs and END; memory stays at one PART."""
    for piece in pieces(out, file, shown):
        out.record("PART", body=piece)
    out.record("END")


def pieces(out: RequestStream, file: IO[bytes], shown: str | None = None) -> Iterator[bytes]:
    """What a file object still gives, in pieces as they come, with signs of life to the node meanwhile.

    What the system refuses is raised as NotFound or Refused where the file is one that we opened, `shown` so; the
    errors of a caller's own object are his.
    """
    fd = _descriptor(file)
    # These two return what is there, where read() of other objects waits until a whole PART is.
    read = file.read1 if isinstance(file, io.BufferedReader) else file.read
    while True:
        if fd is not None:
            out.wait_readable(fd)
        try:
            with reading(shown) if shown is not None else contextlib.nullcontext():
                piece = read(wire.MAX_PART)
        except io.UnsupportedOperation as error:
            raise errors.UsageError(f"a file that can be read is wanted: {error}") from None
        if not isinstance(piece, bytes):
            raise errors.UsageError(f"a binary file is wanted, not one that gives {type(piece).__name__}")
        if not piece:
            return
        yield piece


def _descriptor(file: IO[bytes]) -> int | None:
    """What can be waited for before a read; other objects may hold bytes that their descriptor knows nothing of."""
    if type(file) is io.BufferedReader and type(file.raw) is socket.SocketIO:
        # By TLS more may have come than the descriptor says.
        return None if hasattr(file.raw._sock, "pending") else file.fileno()  # type: ignore[attr-defined]
    raw = _plain(file)
    if raw is None:
        return None
    fd = raw.fileno()
    if stat.S_ISFIFO(os.fstat(fd).st_mode):
        # A wider pipe means fewer and larger PARTs; an unprivileged process may be out of its allowance.
        with contextlib.suppress(OSError):
            fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, wire.MAX_PART)
    return fd
