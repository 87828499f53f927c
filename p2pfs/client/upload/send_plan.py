"""Turns a plan into the records of a STORE, which name what the cluster has and carry the rest."""

import contextlib
import os

from p2pfs import errors
from p2pfs.client import chunks
from p2pfs.client.upload.changing_files import check_any_readable
from p2pfs.client.upload.plan import ROOT, Entry, Plan, Way
from p2pfs.client.upload.send_tree import StoreStream, TreeSender
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.zstd_frames import Compressor
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.tree_walk import Event, ReadFailed, open_file, reading, stat_attributes
from p2pfs.protocol.verbs import MAX_PART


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
        out, offset, compressor = self._out, 0, Compressor()
        assert file.link is not None
        self._send_attributes(file)
        out.buffer_record("EXPECT", CID.decode(file.link), file.size)
        out.buffer_record("FILE", file.name)
        with contextlib.suppress(ReadFailed):
            for copy in self._plan.copies(file):
                self._send_range(file, fd, offset, copy.offset, compressor)
                out.buffer_record("COPY", copy.file, copy.source, copy.length)
                offset = copy.offset + copy.length
            self._send_range(file, fd, offset, file.size, compressor)
            if _is_as_scanned(file, info := os.fstat(fd)):
                return True
            may_grow = not self._selection.is_strict and info.st_size > file.size
            return may_grow and self._plan.still_begins_with(file, fd, lambda _: out.keepalive())
        return False

    def _send_range(self, file: Entry, fd: int, start: int, stop: int, compressor: Compressor) -> None:
        pieces = chunks.read_range(fd, start, stop, MAX_PART // 2)  # a piece may grow a little
        while True:
            with reading(file.path):
                piece = next(pieces, None)
            if piece is None:
                return
            self._out.buffer_record("ZSTD", body=compressor.add(piece))


def _is_as_scanned(file: Entry, info: os.stat_result) -> bool:
    return info.st_size == file.size and stat_attributes(info) == file.attributes
