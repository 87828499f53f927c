"""Sends a local file, symbolic link or directory tree to the node, as it is scanned."""

import contextlib
import itertools
import os
from collections.abc import Iterable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream, open_request
from p2pfs.client.upload import notes
from p2pfs.client.upload.changing_files import (
    SMALL_BYTES,
    Checksummed,
    InlineSender,
    changed_error,
    check_any_readable,
    read_chunks,
    steadily,
)
from p2pfs.client.upload.receipts import Stored, parse_receipt
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import (
    Event,
    ReadFailed,
    has_unsized_content,
    is_unchanged,
    open_file,
    reading,
    stat_attributes,
)
from p2pfs.pins.verbs import STORE, Receipt, StoreOptions
from p2pfs.protocol import wire
from p2pfs.transfers.verbs import FILE_RECORDS, StoreProgress
lazy from p2pfs.client.upload.known_files import FileState, KnownFiles


class StoreStream(RequestStream[Receipt]):
    """A STORE that passes the links which the node reports on to `known`. So a first store hashes nothing here."""

    known: KnownFiles | None = None

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._files = 0
        self._unreported: dict[int, FileState] = {}

    def begin_file(self, path: bytes, fd: int, info: os.stat_result) -> None:
        """Note what the file of the next file record is like, before it is read."""
        self._unreported.pop(self._files + 1, None)  # one that could not be read had no record
        if self.known is not None and (state := self.known.watch(path, fd, info)):
            self._unreported[self._files + 1] = state

    def record(self, name: str, *args: Any, body: bytes | memoryview | None = None, fds: tuple[int, ...] = ()) -> None:
        """See `RequestStream.record`."""
        self._files += name in FILE_RECORDS
        super().record(name, *args, body=body, fds=fds)

    def buffer_record(self, name: str, *args: Any, body: bytes | None = None) -> None:
        """See `RequestStream.buffer_record`."""
        self._files += name in FILE_RECORDS
        super().buffer_record(name, *args, body=body)

    def finish(self, options: StoreOptions, selection: FileSelection, path: bytes) -> Stored:
        """Send the notes, and wait for the result of storing this path."""
        notes.send(self, options, selection)
        return parse_receipt(self.end(), selection, path)

    def _parse_progress(self, part: bytes) -> int:
        report = wire.decode_body(StoreProgress, part)
        for number, cid, size, tsize in report.links:
            if self.known is not None and (state := self._unreported.pop(number, None)) is not None:
                self.known.add(state, DagLink(CID.decode(bytes.fromhex(cid)), size, tsize))
        return report.bytes


class TreeSender:
    """Converts the events of a scan into STORE records."""

    def __init__(self, out: StoreStream, selection: FileSelection) -> None:
        self._out = out
        self._selection = selection

    def send(self, events: Iterable[Event]) -> None:
        """Send all events. Raises what `tree_walk.scan` raises, and Refused, also if nothing in a directory was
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
            else:
                count += self.send_file(event, is_root=not depth)

    def send_file(self, event: Event, is_root: bool) -> bool:
        """Send a regular file. Return False if it is in a directory, cannot be read, and is skipped."""
        try:
            self._send_file(event, is_root)
        except (ReadFailed, errors.NotFound) as error:
            if is_root:
                raise
            self._selection.skip(event.path, error)
            return False
        return True

    def _send_file(self, event: Event, is_root: bool) -> None:
        """Send a regular file, by descriptor where possible. Small files in a directory are sent inline."""
        fd = open_file(event.path)
        try:
            info = os.fstat(fd)
            self._out.begin_file(event.path, fd, info)
            if not is_root and self._try_send_small(event, fd, info):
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

    def _try_send_small(self, event: Event, fd: int, st: os.stat_result) -> bool:
        """Try the fast path for a small file that is not changing, and return whether it was sent."""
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


def send_scanned(
    calls: Calls, events: Iterable[Event], options: StoreOptions, deadline: Deadline, progress: OnProgress | None,
    selection: FileSelection, size: int | None = None, known: KnownFiles | None = None,
) -> Stored:
    """Store all that a scan finds. `size` is its total, for the progress. `known` learns the links of its files."""
    first = next(events := iter(events))
    with open_store(calls, options, deadline, progress, selection, size, known) as out:
        TreeSender(out, selection).send(itertools.chain([first], events))
        return out.finish(options, selection, first.path)


@contextlib.contextmanager
def open_store(
    calls: Calls, options: StoreOptions, deadline: Deadline, progress: OnProgress | None, selection: FileSelection,
    size: int | None, known: KnownFiles | None,
) -> Iterator[StoreStream]:
    """Open the STORE of a scanned path. The caller sends its root, and calls `finish`."""
    request = options._replace(reports_links=known is not None)
    with open_request(calls, STORE, request, deadline, progress, StoreStream) as out:
        assert isinstance(out, StoreStream)
        out.size, out.known = size, known
        if not selection.is_strict and out.is_local:
            out.record("LIVE")
        yield out
