"""Sends a local file, symbolic link or directory tree to the node."""

from __future__ import annotations

import os
from collections.abc import Iterable

from p2pfs import errors
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.client.upload.live_files import SMALL_BYTES, InLine, Summed, changed, pieces, refuse_nothing, steadily
from p2pfs.core.file_selection import FileSelection
from p2pfs.core.ipld.directory import show
from p2pfs.tree import Event, Unread, attributes_of, hides_bytes, is_same, open_file, reading


class TreeSender:
    """Converts the events of a scan into STORE records."""

    def __init__(self, out: RequestStream, choice: FileSelection) -> None:
        self._out = out
        self._choice = choice

    def send(self, events: Iterable[Event]) -> None:
        """Send all events. Raises what `tree.scan` raises, and Refused, also if nothing in a directory was readable."""
        depth = count = 0
        for event in events:
            if self._choice.keeps_attributes and event.found is not None and event.kind != "file":
                self._out.gather("META", *attributes_of(event.found))
            if event.kind == "enter":
                self._out.gather("DIR", event.name)
                depth += 1
            elif event.kind == "leave":
                depth -= 1
                if not depth:
                    refuse_nothing(self._choice, count)
                self._out.gather("END")
            elif event.kind == "symlink":
                self._out.gather("LINK", event.name, body=event.target)
                count += 1
            elif not depth:
                self._file(event, is_root=True)
            else:
                try:
                    self._file(event, is_root=False)
                    count += 1
                except (Unread, errors.NotFound) as error:
                    self._choice.miss(event.path, error)

    def _file(self, event: Event, is_root: bool) -> None:
        """Send a regular file, by descriptor where possible. Small files in a directory are sent inline."""
        fd = open_file(event.path)
        try:
            if not is_root and self._is_sent_at_once(event, fd):
                return
            size = os.fstat(fd).st_size
            with reading(event.path):
                is_of_unknown_size = hides_bytes(fd, size)
            if self._out.is_local and not is_of_unknown_size and (is_root or size > SMALL_BYTES):
                if self._choice.keeps_attributes:
                    self._out.gather("META", *attributes_of(os.fstat(fd)))
                self._out.record("FD", event.name, fds=(fd,))
                return
            kept = fd if self._choice.keeps_attributes else None
            with InLine(self._out, event.name, not is_root, kept) as file:
                if is_of_unknown_size:
                    file.send(pieces(event.path, fd, None))
                else:
                    self._send(file, event.path, fd)
        finally:
            os.close(fd)

    def _is_sent_at_once(self, event: Event, fd: int) -> bool:
        """Try the fast path for a small file that is not changing, and return whether it was sent."""
        found = os.fstat(fd)
        if found.st_size > SMALL_BYTES:
            return False
        try:
            data = os.pread(fd, SMALL_BYTES + 1, 0)
        except OSError:
            return False
        is_steady = is_same(found, os.fstat(fd))
        if not is_steady and self._choice.is_strict:
            raise changed(show(event.path))
        if len(data) != found.st_size or not is_steady:
            return False
        if self._choice.keeps_attributes:
            self._out.gather("META", *attributes_of(found))
        self._out.gather("SMALL", event.name, body=data)
        return True

    def _send(self, file: InLine, path: bytes, fd: int) -> None:
        def send(size: int) -> int:
            data = Summed(pieces(path, fd, size))
            file.send(data)
            return data.total()

        steadily(self._choice, path, show(path), fd, send, lambda size: Summed(pieces(path, fd, size)).total())
