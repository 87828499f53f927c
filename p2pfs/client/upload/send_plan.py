"""Turns a plan into the records of a STORE, which name what the cluster has and carry the rest."""

import contextlib
import os

from zlib_ng import zlib_ng

from p2pfs import errors
from p2pfs.client import chunks
from p2pfs.client.upload.changing_files import SMALL_BYTES, check_any_readable
from p2pfs.client.upload.plan import ROOT, Entry, Plan, Way
from p2pfs.client.upload.send_tree import StoreStream, TreeSender
from p2pfs.formats.ipld.cid import CID
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import Event, ReadFailed, open_file, reading, stat_attributes

MAX_DEFLATED_SHARE, MIN_JUDGED_BYTES, PLAIN_FACTOR = 0.8, 1024, 32
"""After a piece that shrinks less than that, this many times as much is sent without a try."""


class PlanSender:
    """Sends one plan."""

    def __init__(self, out: StoreStream, plan: Plan, selection: FileSelection) -> None:
        self._out, self._plan, self._selection = out, plan, selection
        self._tree = TreeSender(out, selection)
        self._unread = 0

    def send(self) -> None:
        """Send the root."""
        if (root := self._plan.root).way == Way.NAMED:
            check_any_readable(self._selection, self._plan.count)
        self._send(root)

    def _send(self, entry: Entry) -> None:
        if entry.way == Way.NAMED:
            assert entry.link is not None
            self._out.buffer_record("SAME", entry.name, CID.decode(entry.link))
        elif entry.kind == "enter":
            self._send_directory(entry)
        elif entry.kind == "symlink":
            self._send_attributes(entry)
            self._out.buffer_record("LINK", entry.name, body=entry.target)
        elif not self._send_patched(entry):
            event = Event("file", entry.name, entry.path, entry.size)
            self._unread += not self._tree.send_file(event, is_root=entry.id == ROOT)

    def _send_attributes(self, entry: Entry) -> None:
        if self._selection.keeps_attributes:
            self._out.buffer_record("META", *entry.attributes)

    def _send_directory(self, directory: Entry) -> None:
        self._send_attributes(directory)
        self._out.buffer_record("DIR", directory.name)
        for source, omitted in self._plan.kept(directory):
            self._out.buffer_record("ENTRIES", source, body=omitted)
        for child in self._plan.decided_children(directory):
            self._send(child)
        if directory.id == ROOT:
            check_any_readable(self._selection, self._plan.count - self._unread)
        self._out.buffer_record("END")

    def _send_patched(self, file: Entry) -> bool:
        """Send a file as copies and the bytes between them. Return False if it has none, or has changed since."""
        if next(self._plan.copies(file), None) is None:
            return False
        try:
            fd = open_file(file.path)
        except (errors.NotFound, errors.Refused):
            return False
        try:
            if not _is_as_scanned(file, info := os.fstat(fd)) and info.st_size <= file.size:
                return False
            is_sent = self._send_pieces(file, fd)
        finally:
            os.close(fd)
        self._out.buffer_record("END" if is_sent else "DROP")
        return is_sent

    def _send_pieces(self, file: Entry, fd: int) -> bool:
        out, offset = self._out, 0
        self._literals = _Literals(out)
        assert file.link is not None
        self._send_attributes(file)
        out.buffer_record("EXPECT", CID.decode(file.link), file.size)
        out.buffer_record("FILE", file.name)
        with contextlib.suppress(ReadFailed):
            for copy in self._plan.copies(file):
                self._send_range(file, fd, offset, copy.offset)
                out.buffer_record("COPY", copy.file, copy.source, copy.length)
                offset = copy.offset + copy.length
            self._send_range(file, fd, offset, file.size)
            if _is_as_scanned(file, info := os.fstat(fd)):
                return True
            may_grow = not self._selection.is_strict and info.st_size > file.size
            return may_grow and self._plan.still_begins_with(file, fd, lambda _: out.keepalive())
        return False

    def _send_range(self, file: Entry, fd: int, start: int, stop: int) -> None:
        pieces = chunks.read_range(fd, start, stop)
        while True:
            with reading(file.path):
                piece = next(pieces, None)
            if piece is None:
                return
            self._literals.send(piece)


class _Literals:
    """Sends the new bytes of one file, deflated as long as that pays."""

    def __init__(self, out: StoreStream) -> None:
        self._out = out
        self._deflater = zlib_ng.compressobj(2, wbits=-zlib_ng.MAX_WBITS)
        self._plain_bytes = 0
        """How much is sent as it is before the next try."""

    def send(self, data: bytes) -> None:
        while data and self._plain_bytes <= 0:
            piece, data = data[:SMALL_BYTES], data[SMALL_BYTES:]
            deflated = self._deflater.compress(piece) + self._deflater.flush(zlib_ng.Z_SYNC_FLUSH)
            self._out.buffer_record("DEFLATED", body=deflated)
            if len(deflated) > MAX_DEFLATED_SHARE * len(piece) > MIN_JUDGED_BYTES:
                self._plain_bytes = PLAIN_FACTOR * len(piece)
        if data:
            self._plain_bytes -= len(data)
            (self._out.buffer_record if len(data) <= SMALL_BYTES else self._out.record)("PART", body=data)


def _is_as_scanned(file: Entry, info: os.stat_result) -> bool:
    return info.st_size == file.size and stat_attributes(info) == file.attributes
