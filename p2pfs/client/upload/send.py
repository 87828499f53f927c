"""Turns paths and streams into STORE and IMPORT requests."""

import contextlib
import fcntl
import io
import itertools
import os
import socket
import stat
from collections.abc import Iterator
from typing import IO, Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.client.part_files import local_errors, local_path
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream, open_request
from p2pfs.client.rpc.routes import Route
from p2pfs.client.upload import notes, repeat
from p2pfs.client.upload.changing_files import (
    SMALL_BYTES,
)
from p2pfs.client.upload.receipts import Stored, parse_receipt
from p2pfs.client.upload.send_tree import send_scanned
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import (
    Event,
    base_name,
    has_unsized_content,
    reading,
    scan,
    stat_attributes,
)
from p2pfs.pins.delta_verbs import PREVIOUS, Previous, PreviousQuery
from p2pfs.pins.verbs import IMPORT, LINKOBJECT, STORE, FullLinkRequest, Imported, StoreOptions
from p2pfs.protocol import wire
lazy from p2pfs.client.upload.send_changes import ChangeStore
lazy from p2pfs.client.upload.stream_changes import StreamSender
lazy from p2pfs.client.upload.writer import Feed
lazy from p2pfs.formats.ipld.import_profile import profile


class ReuseOptions(NamedTuple):
    """How a store finds what it need not send: see `Client.store`."""

    like: str | None = None
    rehash: bool = False
    default_chunker: str | None = None
    on_compare: OnProgress | None = None
    object_name: str = ""
    """The object that the content is to replace."""


_DEFAULTS = ReuseOptions()


def store(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: StoreOptions, deadline: Deadline,
    progress: OnProgress | None, selection: FileSelection | None = None, reuse: ReuseOptions = _DEFAULTS,
) -> Stored:
    """Store an open file or a path. `selection` selects the entries of a directory."""
    selection = selection or FileSelection()
    if not isinstance(source, (str, os.PathLike)):
        return repeat.upload(
            source, selection, lambda: _store_open_file(calls, source, options, deadline, progress, selection, reuse),
            lambda: has_no_commit(options),
        )
    path, seen = local_path(source), repeat.Fingerprint(selection)

    def send() -> Stored:
        events = scan(path, selection) if calls.pool.is_local else seen.of(scan(path, selection))
        return _store_path(calls, path, events, options, deadline, progress, selection, reuse)

    def is_harmless() -> bool:
        """The same content only confirms its version. But an append would be doubled, and a condition would fail."""
        if has_no_commit(options):
            return True
        return not options.append and options.if_version is None and seen.matches(scan(path, selection.fresh_copy()))

    return repeat.upload(path, selection, send, is_harmless)


def has_no_commit(options: StoreOptions) -> bool:
    """Return whether a STORE makes nothing visible."""
    return options.dry_run or not options.pinned


def _store_path(
    calls: Calls, path: str, events: Iterator[Event], options: StoreOptions, deadline: Deadline,
    progress: OnProgress | None, selection: FileSelection, reuse: ReuseOptions,
) -> Stored:
    # Reject a path that cannot be stored at all before contacting a node.
    first = next(events)
    size = total_size(path, selection) if progress is not None else None
    options, previous = _prepare(calls, options, reuse, deadline, first.kind == "enter" or first.size > SMALL_BYTES)
    if previous is None:
        return send_scanned(calls, itertools.chain([first], events), options, deadline, progress, selection, size)
    changes = ChangeStore(calls, deadline, options, selection, progress, reuse.on_compare, size)
    return changes.run(first, events, previous, reuse.rehash)


def _prepare(
    calls: Calls, options: StoreOptions, reuse: ReuseOptions, deadline: Deadline, is_compared: bool
) -> tuple[StoreOptions, Previous | None]:
    """Complete the options. If the source `is_compared`, also return what with."""
    previous, is_compared = None, is_compared and not options.append
    if is_compared or reuse.like is not None or reuse.default_chunker is not None:
        name = reuse.object_name or options.name
        query = PreviousQuery(name, reuse.like, options.chunker, options.hash, reuse.default_chunker)
        previous = calls.call(deadline, PREVIOUS, query)
        options = options._replace(chunker=previous.chunker)
    return notes.announce(options), previous if is_compared else None


def default_name(source: str | os.PathLike[str]) -> str:
    """Return the last component of a path."""
    return os.fsdecode(base_name(os.fsencode(local_path(source))))


def _store_open_file(
    calls: Calls, file: IO[bytes], options: StoreOptions, deadline: Deadline, progress: OnProgress | None,
    selection: FileSelection, reuse: ReuseOptions,
) -> Stored:
    # A local node takes bytes in less time than comparing them would need.
    options, previous = _prepare(calls, options, reuse, deadline, is_compared=not calls.pool.is_local)
    route = repeat.route_for(file)
    start = file.tell() if route is Route.REPEATABLE else None

    def send(previous: Previous | None) -> Stored:
        sent_options = options if previous is None else options._replace(hash=previous.hash)
        with open_request(calls, STORE, sent_options, deadline, progress, route=route) as out:
            fd, attributes = regular_file_fd(file), b""
            if not selection.is_strict and out.is_local and fd is not None:
                out.record("LIVE")
            if selection.keeps_attributes and fd is not None:
                out.buffer_record("META", *(found := stat_attributes(os.fstat(fd))))
                attributes = found.encode()
            record_file_object(selection, file)
            selection.keeps_attributes &= fd is not None
            if previous is None or previous.cid is None:
                send_open_file(out, file)
            else:
                out.record("FILE", b"-")
                chosen = profile(previous.chunker, previous.hash)
                StreamSender(calls, deadline, out, previous.cid, chosen, attributes).send(stream_chunks(out, file))
            notes.send(out, options, selection)
            return parse_receipt(out.end(), selection)

    try:
        return send(previous)
    except errors.Stale as error:
        with contextlib.suppress(OSError):  # a GzipFile calls itself seekable even over a pipe
            if start is not None:
                file.seek(start)
        if start is None or file.tell() != start:
            raise errors.Stale(f"{error}; nothing was stored, and a stream cannot be read again: repeat it") from None
    return send(None)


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
    return f"{name.rstrip('/')}/{default_name(path)}"


def link_object(
    calls: Calls, cid: CID, name: str, is_private: bool, deadline: Deadline, key: bytes = b"", write_id: str = ""
) -> str:
    """Make stored content an object, and return its full name. `key` is the one that it was encrypted with."""
    write_id = write_id or repeat.new_write_id(calls)
    request = FullLinkRequest(cid, name, int(is_private), write_id, key)
    return calls.call(deadline, LINKOBJECT, request, route=repeat.route_of_write(write_id)).name


def import_car(
    calls: Calls, source: str | os.PathLike[str] | IO[bytes], options: StoreOptions, deadline: Deadline,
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
        file = source

        def send() -> Imported:
            with open_request(calls, IMPORT, options, deadline, progress, route=repeat.route_for(file)) as out:
                send_stream(out, file, label)
                return out.end()

        return repeat.upload(file, FileSelection(), send, lambda: True)  # a CAR names its roots


def total_size(path: str, selection: FileSelection) -> int:
    """Return the total size of the selected files at or below the path."""
    return sum(event.size for event in scan(path, selection.fresh_copy()))


def send_open_file(out: RequestStream[Any], file: IO[bytes]) -> None:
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


def send_stream(out: RequestStream[Any], file: IO[bytes], label: str | None = None) -> None:
    """Send the rest of a file object as PART records and END, with one PART in memory at a time."""
    for piece in stream_chunks(out, file, label):
        out.record("PART", body=piece)
    out.record("END")


def stream_chunks(out: RequestStream[Any], file: IO[bytes], label: str | None = None) -> Iterator[bytes]:
    """Yield the rest of a file object as data arrives, sending keepalives meanwhile.

    If the client opened the file, `label` is its name, and OS errors become NotFound or Refused. Errors from a caller's
    own object propagate unchanged.
    """
    fd = _pollable_fd(file)
    if fd is None and isinstance(file, Feed):
        file.on_wait = out.keepalive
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
