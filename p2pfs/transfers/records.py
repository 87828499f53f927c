"""Reads what a client uploads: the records of files, directories and symlinks. It hears of the progress meanwhile."""

import collections
import contextlib
import math
import os
import stat
from collections.abc import Callable, Iterable, Iterator

from p2pfs import errors, green
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.content.ingest import Ingest, PendingDirectory
from p2pfs.content.leaf_ingest import FileIngest
from p2pfs.content.progress import report_progress
from p2pfs.disks.buffers import CHECK_S
from p2pfs.formats.ipld.balanced import DagLink
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.ipld.unixfs import encode_attributes
from p2pfs.local.tree_walk import ReadFailed, stat_attributes
from p2pfs.net.server import Session
from p2pfs.protocol.verbs import MAX_SMALL, Progress
from p2pfs.protocol.wire import Line
from p2pfs.transfers.file_sources import add_descriptor, add_live_descriptor, add_stream
from p2pfs.transfers.intake import BytesSource, Intake, SocketSource
from p2pfs.transfers.part_reader import PartReader
from p2pfs.transfers.reuse import Reuse
from p2pfs.transfers.verbs import FILE_RECORDS, LeftOut, StoreProgress

MAX_DEPTH = 512
NON_ENTRY_RECORDS = ("PART", "LIVE", "META", "EXPECT")
"""Records that do not start an entry."""
MAX_FILES_IN_FLIGHT = 32
"""Of one directory tree, whose leaves are still being stored while the next file is read."""
MAX_LINKS = 8192
"""The most links in one report of progress. A client that misses one only has to read that file again."""

type _Stored = tuple[DagLink, str | None]
"""A file's link, and its plain SHA-256 if that was wanted."""


def ingest_progress(
    session: Session, ingest: Ingest, messages: Callable[[], Iterable[object]] | None = None
) -> contextlib.AbstractContextManager[None]:
    """Report progress during a `with` block, and abort the ingest if the client disconnects."""
    return report_progress(session, lambda: Progress(ingest.bytes), ingest.fail, messages)


@contextlib.contextmanager
def reading_own_blocks() -> Iterator[None]:
    """A store reads back only what its client has sent, so another try can replace a block that is out of reach."""
    try:
        yield
    except (errors.NotFound, errors.Unavailable) as error:
        raise errors.TooFewNodes(f"{error}; store it again") from error


def _next_record(session: Session, intake: Intake) -> Line:
    """Like `Session.next_record`, but the intake waits for the client."""
    if not session.has_record():
        intake.wait(PartReader(session), 1)
    return session.next_record()


class RecordParser:
    """Reads the root entry of a request: a file, a directory tree or a symlink."""

    def __init__(
        self, session: Session, ingest: Ingest, intake: Intake, wants_sha256: bool, wants_md5: bool = False,
        reuse: Reuse | None = None, reports_links: bool = False, on_directory: Callable[[], None] = lambda: None,
    ) -> None:
        """Without `reuse`, the records that name stored content are refused.

        `on_directory` is called as soon as the root turns out to be one, and may refuse it by raising.
        """
        self._on_directory = on_directory
        self._reuse = reuse
        self._links: collections.deque[tuple[int, str, int, int]] | None = None
        if reports_links:
            self._links = collections.deque(maxlen=16 * MAX_LINKS)
        self._files = 0
        self.is_root_reused = False
        self._session = session
        self._ingest = ingest
        self._intake = intake
        self._wants_sha256 = wants_sha256
        self._wants_md5 = wants_md5
        self._root: list[tuple[DagLink, str | None]] = []
        self._folders: list[PendingDirectory] = []
        self._names: list[bytes] = []  # of the open directories, for messages
        self._is_live = False
        self._attributes = b""
        """Attributes of the next entry."""
        self._expected: tuple[CID, int] | None = None
        """The CID and size that the client has computed for the next FILE."""
        self._is_dropped = False
        self._file_slots = green.Semaphore(MAX_FILES_IN_FLIGHT)
        self.left_out: list[LeftOut] = []
        self.checksums: dict[str, str] = {}
        """The digests that `wants_md5` or a SOCKET record asked for."""

    def read(self) -> tuple[DagLink, str | None]:
        """Return the root's link and, for a file, its plain SHA-256. Re-raises the error of any entry."""
        while True:
            record = _next_record(self._session, self._intake)
            self._ingest.check()
            self._is_dropped = False
            self._handle(record)
            if not self._folders and record.verb.name not in NON_ENTRY_RECORDS and not self._is_dropped:
                break
        if self._reuse is not None:
            self._reuse.flush()
        self._ingest.join()
        return self._root[0]

    def progress(self) -> Iterator[StoreProgress]:
        """Yield a report of progress, or as many as the links that are waiting need."""
        links = self._links or collections.deque()
        for _ in range(0, len(links) or 1, MAX_LINKS):
            yield StoreProgress(self._ingest.bytes, tuple(links.popleft() for _ in range(min(len(links), MAX_LINKS))))

    def read_notes(self) -> PinNotes:
        """Read the record that follows the root, and add the files that this node had to skip."""
        while (record := _next_record(self._session, self._intake)).verb.name != "NOTES":
            if record.verb.name != "PART" or record.length:
                raise errors.ProtocolError(f"{record.verb.name} is not allowed here")
        notes = PinNotes(not record.args[0], self._session.record_body(record))
        if skipped := self.left_out:
            return notes.with_gaps([it.path.partition("/")[2] for it in skipped if it.kind == "unread"])
        return notes

    def _handle(self, record: Line) -> None:
        kind = record.verb.name
        if kind == "META":
            self._attributes = _attributes(*record.args)
            return
        if kind == "EXPECT":
            self._expected = record.args
            return
        attributes, expected = self._attributes, self._expected
        if self._wants_md5 and (attributes or kind not in ("FILE", "SMALL", "SOCKET", "PART")):
            raise errors.UsageError("md5 is only for a single file that is sent as a stream, without attributes")
        if kind != "PART":
            self._attributes, self._expected = b"", None
        self._files += kind in FILE_RECORDS
        if kind == "FILE":
            self._file(record.args[0], attributes, expected)
        elif kind == "SMALL":
            self._small(record.args[0], self._session.record_body(record), attributes)
        elif kind == "FD":
            self._descriptor(record.args[0], keeps_attributes=bool(attributes))
        elif kind == "SOCKET" and not self._folders:
            self._socket(record, attributes)
        elif kind == "LIVE" and not self._folders:
            self._is_live = True
        elif kind == "LINK":
            target = self._session.record_body(record)
            self._link_callback(record.args[0])(self._ingest.symlink(target, attributes))
        elif kind == "DIR":
            if not self._folders:
                self._on_directory()
            if len(self._folders) >= MAX_DEPTH:
                raise errors.Refused(f"directories nest deeper than {MAX_DEPTH}")
            self._folders.append(PendingDirectory(self._ingest, self._link_callback(record.args[0]), attributes))
            self._names.append(record.args[0])
        elif kind == "SAME" and self._reuse is not None:
            self.is_root_reused = not self._folders
            self._reuse.add(record.args[1], self._link_callback(record.args[0]))
        elif kind == "ENTRIES" and self._reuse is not None and self._folders:
            omitted = set(self._session.record_body(record).split(b"/"))
            for name, cid, tsize in self._reuse.entries(record.args[0], omitted):
                self._link_callback(name)(DagLink(cid, 0, tsize))
        elif kind == "END" and self._folders:
            self._names.pop()
            self._folders.pop().close()
        elif kind != "PART" or record.length:
            raise errors.ProtocolError(f"{kind} is not allowed here")

    def _link_callback(self, name: bytes, sha256: str | None = None) -> Callable[[DagLink], None]:
        if self._folders:
            return self._folders[-1].expect(name)
        return lambda link: self._root.append((link, sha256))

    def _new_file(
        self, attributes: bytes, may_fail: bool = False, on_wait: Callable[[], None] = lambda: None
    ) -> FileIngest:
        wants_sha256 = self._wants_sha256 and not self._folders
        return FileIngest(self._ingest, wants_sha256, may_fail, attributes, self._wants_md5, on_wait)

    def _file(self, name: bytes, attributes: bytes, expected: tuple[CID, int] | None) -> None:
        parts, reused_before = PartReader(self._session, self._reuse), self._reuse.reused_bytes if self._reuse else 0
        cid, size = expected or (None, math.inf)
        if self._folders and size <= MAX_SMALL:  # it shares its syncs with other small files
            data = self._intake.read(parts, MAX_SMALL + 1)
            if len(data) > MAX_SMALL:
                raise errors.ProtocolError(f"{quote_name(name)} has more than the {size} bytes of its EXPECT")
            if not parts.is_dropped:
                self._ingest.small_file(data, self._file_callback(name, parts.expected or cid), attributes)
        else:
            add_stream(file := self._new_file(attributes), parts, self._intake)
            if parts.is_dropped:
                file.wait()
                file.drop()
            else:
                self._finish(name, file, parts.expected or cid)
        self._is_dropped = parts.is_dropped
        if parts.is_dropped and self._reuse is not None:
            self._reuse.reused_bytes = reused_before

    def _small(self, name: bytes, data: bytes, attributes: bytes) -> None:
        if self._folders:
            self._ingest.small_file(data, self._file_callback(name), attributes)
            return
        file = self._new_file(attributes)
        add_stream(file, BytesSource(data), self._intake)
        self._finish(name, file)

    def _socket(self, record: Line, attributes: bytes) -> None:
        size, algorithms = record.args
        algorithms = set(algorithms.split(","))
        self._wants_md5 |= "MD5" in algorithms and not attributes
        algorithms -= {"MD5"} if self._wants_md5 else set()  # the file computes it together with those of other uploads
        file, head = self._new_file(attributes), self._session.record_body(record)
        fd = self._session.take_descriptor(stat.S_ISSOCK, "a connection")
        try:
            with contextlib.closing(SocketSource(self._ingest, fd, head, size, algorithms)) as source:
                add_stream(file, source, self._intake)
        finally:
            os.close(fd)
        self._session.traffic.received_bytes += size - len(head)
        self.checksums = source.checksums
        self._finish(b"", file)

    def _descriptor(self, name: bytes, keeps_attributes: bool) -> None:
        def new_file(file_stat: os.stat_result) -> FileIngest:
            # Use the current attributes: the file may have been modified since the client looked at it.
            attributes = _attributes(*stat_attributes(file_stat)) if keeps_attributes else b""
            return self._new_file(attributes, may_fail=self._is_live, on_wait=is_added.set)

        def store() -> _Stored | None:
            try:
                with self._ingest.source(fd := self._session.take_descriptor()):
                    if self._is_live:
                        return self._store_live(fd, path, new_file, may_skip=is_in_folder)
                    add_descriptor(file := new_file(os.fstat(fd)), fd, path)
                return file.finish()
            finally:
                is_added.set()

        path, is_in_folder, is_added = b"/".join([*self._names, name]), bool(self._folders), green.Event()
        self._add_file(name, store)
        self._ingest.wait_for(is_added)

    def _store_live(
        self, fd: int, path: bytes, new_file: Callable[[os.stat_result], FileIngest], may_skip: bool
    ) -> _Stored | None:
        try:
            link, sha256, is_stable = add_live_descriptor(new_file, fd, path)
        except ReadFailed as error:
            if not may_skip:
                raise
            self._report_skipped(path, str(error), "unread")
            return None
        if not is_stable:
            self._report_skipped(path, f"{quote_name(path)} kept changing; it is stored as it was read", "changed")
        return link, sha256

    def _report_skipped(self, path: bytes, reason: str, kind: str) -> None:
        self.left_out.append(LeftOut(os.fsdecode(path), reason, kind))

    def _finish(self, name: bytes, file: FileIngest, expected: CID | None = None) -> None:
        self._ingest.has_all_leaves = not self._folders
        self._add_file(name, file.finish, expected)
        self.checksums |= {} if self._folders else file.checksums

    def _add_file(self, name: bytes, store: Callable[[], _Stored | None], expected: CID | None = None) -> None:
        """Add the entry that `store` returns. In a directory it runs in the background, so that files share syncs."""
        def store_in_folder() -> None:
            try:
                stored = store()
            finally:
                self._file_slots.release()
            on_done(stored[0]) if stored else folder.close()

        if self._folders:
            while not self._file_slots.acquire(timeout=CHECK_S):
                self._ingest.check()
            folder, on_done = self._folders[-1], self._file_callback(name, expected)
            self._ingest.spawn("file", store_in_folder)
        elif stored := store():
            self._file_callback(name, expected, stored[1])(stored[0])

    def _file_callback(
        self, name: bytes, expected: CID | None = None, sha256: str | None = None
    ) -> Callable[[DagLink], None]:
        add_entry, number = self._link_callback(name, sha256), self._files

        def on_done(link: DagLink) -> None:
            if expected not in (None, link.cid):
                raise errors.Stale(f"{quote_name(name)} was rebuilt as {link.cid}, and not as {expected}")
            if self._links is not None:
                self._links.append((number, link.cid.encode().hex(), link.size, link.tsize))
            add_entry(link)

        return on_done


def _attributes(mode: int | None, seconds: int, nanoseconds: int) -> bytes:
    if nanoseconds >= 1_000_000_000:
        raise errors.ProtocolError(f"{nanoseconds} nanoseconds are more than a second")
    return encode_attributes(mode, (seconds, nanoseconds))
