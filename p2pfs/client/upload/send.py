"""Turns files, directories and streams into STORE and IMPORT records, which `rpc/request_stream.py` sends."""

from __future__ import annotations

import contextlib
import fcntl
import io
import itertools
import os
import socket
import stat
from collections.abc import Iterable, Iterator
from typing import IO, Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.client.answers import Imported, OnProgress
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream, open_request
from p2pfs.client.upload import notes
from p2pfs.client.upload.changing_files import SMALL_BYTES as SMALL_BYTES
from p2pfs.client.upload.changing_files import (
    Checksummed,
    InlineSender,
    changed_error,
    check_any_readable,
    read_chunks,
    steadily,
)
from p2pfs.client.upload.receipts import Stored, parse_receipt
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.json_records import decode
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import (
    Event,
    ReadFailed,
    base_name,
    has_unsized_content,
    is_unchanged,
    open_file,
    reading,
    scan,
    stat_attributes,
)
from p2pfs.protocol import wire


def store(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: dict[str, Any], deadline: Deadline,
    progress: OnProgress | None, selection: FileSelection | None = None,
) -> Stored:
    """Store an open file or a path. `selection` selects the entries of a directory."""
    selection = selection or FileSelection()
    is_live = not selection.is_strict and calls.pool.is_local
    if not isinstance(source, (str, os.PathLike)):
        return _store_open_file(calls, source, options, deadline, progress, selection, is_live)
    path = local_path(source)
    if options["name"] is None:
        options["name"] = os.fsdecode(base_name(os.fsencode(path)))
    return _store_path(calls, path, options, deadline, progress, selection, is_live)


def _store_path(
    calls: Calls, path: str, options: dict[str, Any], deadline: Deadline, progress: OnProgress | None,
    selection: FileSelection, is_live: bool,
) -> Stored:
    events = scan(path, selection)
    # Reject a path that cannot be stored at all before contacting a node.
    first = next(events)
    size = total_size(path, selection) if progress is not None else None
    options = notes.announce(calls, options, deadline)
    with open_request(calls, "STORE", options, deadline, progress) as out:
        out.size = size
        if is_live:
            out.record("LIVE")
        TreeSender(out, selection).send(itertools.chain([first], events))
        notes.send(out, options, selection)
        return parse_receipt(out.end(), selection, first.path)


def store_scanned(
    calls: Calls, file: Event, options: dict[str, Any], deadline: Deadline, progress: OnProgress,
    selection: FileSelection,
) -> Stored:
    """Store one file that a scan found. Unlike `store`, it does not follow a link that has replaced the file."""
    with open_request(calls, "STORE", options, deadline, progress) as out:
        if not selection.is_strict and calls.pool.is_local:
            out.record("LIVE")
        TreeSender(out, selection).send([file])
        return parse_receipt(out.end(), selection, file.path)


def _store_open_file(
    calls: Calls, file: IO[bytes], options: dict[str, Any], deadline: Deadline, progress: OnProgress | None,
    selection: FileSelection, is_live: bool,
) -> Stored:
    options = notes.announce(calls, options, deadline)
    with open_request(calls, "STORE", options, deadline, progress) as out:
        fd = regular_file_fd(file)
        if is_live and fd is not None:
            out.record("LIVE")
        if selection.keeps_attributes and fd is not None:
            out.buffer_record("META", *stat_attributes(os.fstat(fd)))
        record_file_object(selection, file)
        selection.keeps_attributes &= fd is not None
        send_open_file(out, file)
        notes.send(out, options, selection)
        return parse_receipt(out.end(), selection)


def object_name(source: str | os.PathLike[str] | IO[bytes], name: str) -> str:
    """Return the full object name for a source. Raises UsageError for a directory, or if no key can be derived."""
    path = local_path(source) if isinstance(source, (str, os.PathLike)) else None
    if path is not None and os.path.isdir(path):
        raise errors.UsageError(
            f"{quote_name(os.fsencode(path))} is a directory, and an object is a file; in Python, use store_objects"
        )
    if "/" in name.removeprefix(SCHEME) and not name.endswith("/"):
        return name
    if path is None:
        raise errors.UsageError(f"{name}: unnamed input needs an object key: {SCHEME}BUCKET/KEY")
    return f"{name.rstrip('/')}/{os.fsdecode(base_name(os.fsencode(path)))}"


def link_object(calls: Calls, cid: CID, name: str, is_private: bool, deadline: Deadline, key: bytes = b"") -> str:
    """Make stored content an object, and return its full name. `key` is the one that it was encrypted with."""
    if is_private and notes.are_known(calls, deadline):
        response = calls.stream(deadline, "PRIVATEOBJECT", cid, name, body=key)
    elif key:
        response = calls.stream(deadline, "OBJECTWITHKEY", cid, name, body=key)
    else:
        response = calls.stream(deadline, "OBJECT", str(cid), name)
    return wire.decode_body(_Object, response.end).name


class _Object(NamedTuple):
    name: str


def import_car(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: dict[str, Any], deadline: Deadline,
    progress: OnProgress | None,
) -> Imported:
    """Import a CAR from a path or an open file."""
    with contextlib.ExitStack() as stack:
        label = None
        if isinstance(source, (str, os.PathLike)):
            path = local_path(source)
            label = quote_name(os.fsencode(path))
            with local_errors():
                source = stack.enter_context(open(path, "rb", buffering=0))
        out = stack.enter_context(open_request(calls, "IMPORT", options, deadline, progress))
        send_stream(out, source, label)
        return decode(Imported, out.end())


def total_size(path: str, selection: FileSelection) -> int:
    """Return the total size of the selected files at or below the path."""
    return sum(event.size for event in scan(path, selection.fresh_copy()))


def send_open_file(out: RequestStream, file: IO[bytes]) -> None:
    """Send a file object as the root. A local node reads a regular file itself; anything else is streamed."""
    fd = regular_file_fd(file) if out.is_local else None
    if fd is not None:
        out.size = os.fstat(fd).st_size
        out.record("FD", b"-", fds=(fd,))
    else:
        out.record("FILE", b"-")
        send_stream(out, file)


def regular_file_fd(file: IO[bytes]) -> int | None:
    """Return the descriptor if this is a readable regular file of known size at position 0, otherwise None."""
    raw = _raw_file(file)
    if raw is None or not raw.readable():
        return None
    fd = raw.fileno()
    st = os.fstat(fd)
    is_whole = stat.S_ISREG(st.st_mode) and file.tell() == 0 and not has_unsized_content(fd, st.st_size)
    return fd if is_whole else None


def record_file_object(selection: FileSelection, file: IO[bytes]) -> None:
    """Record the mode of an open regular file. What comes from a pipe has none to lose."""
    if (raw := _raw_file(file)) is not None and stat.S_ISREG(mode := os.fstat(raw.fileno()).st_mode):
        selection.record_mode(b"", mode)


def _raw_file(file: IO[bytes]) -> io.FileIO | None:
    """Return the underlying FileIO if the object reads directly from a descriptor, otherwise None.

    Other objects may have no descriptor (a tar member, a file from `Client.open`), or may transform its bytes.
    """
    raw = file.raw if type(file) is io.BufferedReader else file
    return raw if type(raw) is io.FileIO else None


def send_stream(out: RequestStream, file: IO[bytes], label: str | None = None) -> None:
    """Send the rest of a file object as PART records and END, with one PART in memory at a time."""
    for piece in stream_chunks(out, file, label):
        out.record("PART", body=piece)
    out.record("END")


def stream_chunks(out: RequestStream, file: IO[bytes], label: str | None = None) -> Iterator[bytes]:
    """Yield the rest of a file object as data arrives, sending keepalives meanwhile.

    If the client opened the file, `label` is its name, and OS errors become NotFound or Refused. Errors from a caller's
    own object propagate unchanged.
    """
    fd = _pollable_fd(file)
    # These two return the available data, whereas read() of other objects blocks until a whole PART is there.
    read = file.read1 if isinstance(file, io.BufferedReader) else file.read
    while True:
        if fd is not None:
            out.wait_readable(fd)
        try:
            with reading(label) if label is not None else contextlib.nullcontext():
                piece = read(wire.MAX_PART)
        except io.UnsupportedOperation as error:
            raise errors.UsageError(f"expected a readable file: {error}") from None
        if not isinstance(piece, bytes):
            raise errors.UsageError(f"expected a binary file, not one that returns {type(piece).__name__}")
        if not piece:
            return
        yield piece


def _pollable_fd(file: IO[bytes]) -> int | None:
    """Return a descriptor to poll before reading, or None if the object may buffer data that polling would miss."""
    if type(file) is io.BufferedReader and type(file.raw) is socket.SocketIO:
        # A TLS socket may have buffered data that its descriptor does not show.
        return None if hasattr(file.raw._sock, "pending") else file.fileno()  # type: ignore[attr-defined]
    raw = _raw_file(file)
    if raw is None:
        return None
    fd = raw.fileno()
    if stat.S_ISFIFO(os.fstat(fd).st_mode):
        # A larger pipe buffer gives fewer, larger PARTs. An unprivileged process may have reached its limit.
        with contextlib.suppress(OSError):
            fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, wire.MAX_PART)
    return fd


# --- directories --------------------------------------------------------------------------------------
# Sends a local file, symbolic link or directory tree to the node.

class TreeSender:
    """Converts the events of a scan into STORE records."""

    def __init__(self, out: RequestStream, selection: FileSelection) -> None:
        self._out = out
        self._selection = selection

    def send(self, events: Iterable[Event]) -> None:
        """Send all events. Raises what `local_tree.scan` raises, and Refused, also if nothing in a directory was
        readable.
        """
        depth = count = 0
        for event in events:
            if self._selection.keeps_attributes and event.info is not None and event.kind != "file":
                self._out.buffer_record("META", *stat_attributes(event.info))
            if event.kind == "enter":
                self._out.buffer_record("DIR", event.name)
                depth += 1
            elif event.kind == "leave":
                depth -= 1
                if not depth:
                    check_any_readable(self._selection, count)
                self._out.buffer_record("END")
            elif event.kind == "symlink":
                self._out.buffer_record("LINK", event.name, body=event.target)
                count += 1
            elif not depth:
                self._send_file(event, is_root=True)
            else:
                try:
                    self._send_file(event, is_root=False)
                    count += 1
                except (ReadFailed, errors.NotFound) as error:
                    self._selection.skip(event.path, error)

    def _send_file(self, event: Event, is_root: bool) -> None:
        """Send a regular file, by descriptor where possible. Small files in a directory are sent inline."""
        fd = open_file(event.path)
        try:
            if not is_root and self._try_send_small(event, fd):
                return
            size = os.fstat(fd).st_size
            with reading(event.path):
                size_unknown = has_unsized_content(fd, size)
            if self._out.is_local and not size_unknown and (is_root or size > SMALL_BYTES):
                if self._selection.keeps_attributes:
                    self._out.buffer_record("META", *stat_attributes(os.fstat(fd)))
                self._out.record("FD", event.name, fds=(fd,))
                return
            attrs_fd = fd if self._selection.keeps_attributes else None
            with InlineSender(self._out, event.name, not is_root, attrs_fd) as file:
                if size_unknown:
                    file.send(read_chunks(event.path, fd, None))
                else:
                    self._send_inline(file, event.path, fd)
        finally:
            os.close(fd)

    def _try_send_small(self, event: Event, fd: int) -> bool:
        """Try the fast path for a small file that is not changing, and return whether it was sent."""
        st = os.fstat(fd)
        if st.st_size > SMALL_BYTES:
            return False
        try:
            data = os.pread(fd, SMALL_BYTES + 1, 0)
        except OSError:
            return False
        is_stable = is_unchanged(st, os.fstat(fd))
        if not is_stable and self._selection.is_strict:
            raise changed_error(quote_name(event.path))
        if len(data) != st.st_size or not is_stable:
            return False
        if self._selection.keeps_attributes:
            self._out.buffer_record("META", *stat_attributes(st))
        self._out.buffer_record("SMALL", event.name, body=data)
        return True

    def _send_inline(self, file: InlineSender, path: bytes, fd: int) -> None:
        def send(size: int) -> int:
            data = Checksummed(read_chunks(path, fd, size))
            file.send(data)
            return data.checksum()

        steadily(
            self._selection,
            path,
            quote_name(path),
            fd,
            send,
            lambda size: Checksummed(read_chunks(path, fd, size)).checksum(),
        )
