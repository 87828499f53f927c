"""Sends a local file, symbolic link or directory tree to the node."""

from __future__ import annotations

import os
from collections.abc import Iterable

from p2pfs import errors
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.client.upload.changing_files import (
    SMALL_BYTES,
    Checksummed,
    InlineSender,
    changed_error,
    check_any_readable,
    read_chunks,
    steadily,
)
from p2pfs.core.file_selection import FileSelection
from p2pfs.core.ipld.directory import quote_name
from p2pfs.local_tree import Event, ReadFailed, has_unsized_content, is_unchanged, open_file, reading, stat_attributes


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
