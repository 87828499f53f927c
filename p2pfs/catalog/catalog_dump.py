"""Maintains `catalog.jsonl`, a text copy of the catalog for people and for a lone node with a damaged database.

The file has one JSON object per line. The first is a header, `{"format": "p2pfs-catalog", "meta": {...}, "records": N,
"version": 2, ..., "whole": 1}`. The snapshot follows: N records, including tombstones, in the format of
`catalog.pins` and each with a checksum. Then comes the journal: every record merged since. If an append fails,
`whole` is 0 until the file is rewritten. A reader may merge the records in any order, since the newest for each key
wins.

The header's `state` is overwritten after each append. It reveals truncation, and at startup it shows whether the file
matches the database without reading the records.

Appends are not synced, because the database already was. A second SQLite file would be no substitute: whatever damages
one, such as a bad disk or a tool that treats it as text, may damage the other.
"""

import contextlib
import errno
import json
import logging
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import BinaryIO, NamedTuple

import xxhash

from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.disks.datadir import TEMP_SUFFIX, sync_folder
from p2pfs.disks.device_reads import evict
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum, parse_checked

log = logging.getLogger(__name__)

FORMAT = "p2pfs-catalog"
VERSION = 2
"""Version 1, which had no journal and no `meta`, can still be read."""
_COMPLETE, _INCOMPLETE = b'"whole": 1}\n', b'"whole": 0}\n'
"""The two endings of a header. The digit is overwritten in place, which works even on a full disk."""
MAX_LINE = 1024 * 1024
"""The longest line that is read, in bytes. A record takes at most about 8 KiB."""
MAX_HEADER = 16 * 1024 * 1024
"""The longest header, in bytes. Its metadata takes about 100 bytes for each member that this node ever synced with, and
up to 170 for each of the thousands that other nodes may report.
"""
_STATE = re.compile(rb'"state": "([0-9a-f]{16}) ([0-9a-f]{16}) ([0-9a-f]{32})", "whole": [01]}\n\Z')
CHECK_STEP_BYTES = 1024 * 1024
"""Bytes verified per step of `CatalogJournal.check`."""
SYNC_BYTES = 8 * 1024 * 1024
"""A snapshot is synced after this many bytes, so that the final sync is short."""


class DumpState(NamedTuple):
    """The state of the file after the last write that left it matching the catalog."""

    size: int
    """The file size in bytes."""
    lines: int
    """The number of records."""
    fingerprint: int
    """The catalog's 128-bit fingerprint."""

    def encode(self) -> bytes:
        """Encode the state at a fixed length, so that it can be overwritten in place."""
        return b"%016x %016x %032x" % self


class DumpHeader(NamedTuple):
    """The parsed first line of the file."""

    meta: dict[str, str]
    is_complete: bool
    state: DumpState | None
    """None in a file written by an older version."""
    state_offset: int


class CatalogDump:
    """Writes a snapshot that replaces the file at `path` once it is complete. Any write may raise NoSpace."""

    def __init__(self, path: Path, count: int, meta: Mapping[str, str]) -> None:
        """`count` is the current number of records. Records that are merged meanwhile may be added as well."""
        self._path = path
        self._temporary = path.with_name(path.name + TEMP_SUFFIX)
        self.lines = 0
        """The number of records added."""
        self._unsynced = 0
        with self._errors():
            self._file = open(self._temporary, "wb")  # noqa: SIM115  closed by close()
            self._state_offset = _state_offset(self._file.write(_header(count, meta)))

    def add(self, pins: Iterable[Pin]) -> None:
        """Append records, syncing after every SYNC_BYTES."""
        with self._errors():
            for pin in pins:
                self._unsynced += self._file.write(pin_line(pin))
                self.lines += 1
            if self._unsynced > SYNC_BYTES:
                self._sync()

    def _sync(self) -> None:
        self._file.flush()
        os.fsync(self._file.fileno())
        self._unsynced = 0

    def finish(self, fingerprint: int = 0) -> DumpState:
        """Durably replace the target file. `fingerprint` is that of the catalog whose records were added."""
        with self._errors():
            state = DumpState(self._file.tell(), self.lines, fingerprint)
            self._file.seek(self._state_offset)
            self._file.write(state.encode())
            self._sync()
            os.replace(self._temporary, self._path)
            sync_folder(str(self._path.parent))
            self._file.close()
        return state

    def close(self) -> None:
        """Discard the snapshot unless `finish` was called."""
        if not self._file.closed:
            with contextlib.suppress(OSError):  # flushing the buffer fails on a full disk
                self._file.close()
            with contextlib.suppress(OSError):  # the disk may be read-only; the next snapshot overwrites it
                self._temporary.unlink()

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise errors.NoSpace(f"cannot write the catalog's snapshot {self._path}: {error.strerror}") from error


def write_snapshot(path: Path, pins: Iterable[Pin], count: int, meta: Mapping[str, str] | None = None) -> None:
    """Atomically and durably replace the file with these `count` records. Raises NoSpace."""
    with contextlib.closing(CatalogDump(path, count, meta or {})) as snapshot:
        snapshot.add(pins)
        snapshot.finish()


def pin_line(pin: Pin) -> bytes:
    """Encode a record with its checksum."""
    return add_checksum(pin.to_bytes()) + b"\n"


def _header(count: int, meta: Mapping[str, str], ending: bytes = _COMPLETE) -> bytes:
    fields = {"format": FORMAT, "version": VERSION, "records": count, "meta": dict(meta)}
    fixed = json.dumps(fields | {"meta_xxh3": _checksum(fields["meta"])}, sort_keys=True).encode("ascii")
    return b'%s, "state": "%s", %s' % (fixed.removesuffix(b"}"), DumpState(0, 0, 0).encode(), ending)


def _state_offset(header_bytes: int) -> int:
    return header_bytes - len(DumpState(0, 0, 0).encode() + b'", ' + _COMPLETE)


def _checksum(meta: object) -> str:
    return xxhash.xxh3_64_hexdigest(json.dumps(meta, sort_keys=True).encode("ascii"))


def read_header(path: Path) -> DumpHeader | None:
    """Return the header, or None if the file is missing or its first line is unusable."""
    try:
        with path.open("rb") as file:
            return _parse_header(path, file.readline(MAX_HEADER), _reject)
    except (OSError, errors.Malformed):
        return None


def parse_header(line: bytes) -> DumpHeader | None:
    """Parse a first line, or return None if it is unusable."""
    try:
        return _parse_header(Path(), line, _reject)
    except errors.Malformed:
        return None


def header_line(meta: Mapping[str, str]) -> bytes:
    """Return a first line that makes no claim about the number of records after it."""
    return _header(0, meta)


def _reject(problem: str) -> None:
    raise errors.Malformed(problem)


def current_state(path: Path, fingerprint: int) -> DumpState | None:
    """Return the file's state if it is complete, matches this fingerprint and has its recorded size, or else None."""
    header = read_header(path)
    if header is None or header.state is None or not header.is_complete:
        return None
    return header.state if (header.state.size, header.state.fingerprint) == (path.stat().st_size, fingerprint) else None


def read_snapshot(
    path: Path, on_error: Callable[[str], None], on_meta: Callable[[dict[str, str]], None] = lambda meta: None
) -> Iterator[Pin]:
    """Yield the records in file order, after passing the header's `meta` to `on_meta`.

    `on_error` is called for each damaged line and if records are missing or truncated. The other records are still
    yielded. An unterminated last line beyond the size in the header is an interrupted write and is ignored. A disk
    error is passed to `on_error` and ends the iteration. Raises NotFound if there is no file, and Malformed if it is
    not a snapshot or has a newer version.
    """
    try:
        fd = os.open(path, os.O_RDONLY)
    except OSError as error:
        raise errors.NotFound(f"no snapshot of the catalog: {path}: {error.strerror}") from error
    with open(fd, "rb") as file:
        lines = _lines(path, file, on_error)
        first = next(lines, b"")
        header, size = _parse_header(path, first, on_error), len(first)
        on_meta(header.meta)
        if not header.is_complete:
            on_error(f"{path}: some records could not be added to it")
        for number, line in enumerate(lines, 2):
            size += len(line)
            try:
                yield Pin.from_wire(parse_checked(line))
            except (ValueError, RecursionError, errors.ProtocolError) as error:
                if line.endswith(b"\n") or len(line) == MAX_LINE:
                    on_error(f"{path}, line {number}: {error}")
                elif header.state is not None and size <= header.state.size:
                    size -= len(line)
        if header.state is not None and size < header.state.size:
            on_error(f"{path} is truncated: {size} of {header.state.size} bytes can be read")


def _lines(path: Path, file: BinaryIO, on_error: Callable[[str], None]) -> Iterator[bytes]:
    limit = MAX_HEADER
    try:
        while line := file.readline(limit):
            yield line
            limit = MAX_LINE
    except OSError as error:
        on_error(f"{path} cannot be read to its end: {error.strerror}")


def _parse_header(path: Path, line: bytes, on_error: Callable[[str], None]) -> DumpHeader:
    try:
        header = json.loads(line)
    except (ValueError, RecursionError):
        header = None
    if not isinstance(header, dict) or header.get("format") != FORMAT:
        raise errors.Malformed(f"{path} is not a catalog snapshot")
    if header.get("version") not in (1, VERSION):
        raise errors.Malformed(f"{path} has version {header.get('version')!a}; this p2pfs reads {VERSION}")
    meta = header.get("meta", {})
    texts = meta.items() if isinstance(meta, dict) else ()
    valid_meta = {key: value for key, value in texts if isinstance(value, str) and (key + value).isascii()}
    if "meta_xxh3" in header and header["meta_xxh3"] != _checksum(valid_meta):
        on_error(f"{path}, line 1: its checksum does not match")
        valid_meta = {}
    state_match = _STATE.search(line)
    state = DumpState(*(int(number, 16) for number in state_match.groups())) if state_match else None
    return DumpHeader(valid_meta, not line.endswith(_INCOMPLETE), state, _state_offset(len(line)))


class CatalogJournal:
    """Appends records to a snapshot. The database provides durability, so appends never sync or fail a merge."""

    def __init__(self, path: Path, fingerprint: Callable[[], int]) -> None:
        """`fingerprint` returns the catalog's current fingerprint."""
        self.path = path
        self._fingerprint = fingerprint
        state = current_state(path, fingerprint())
        self.lines = state.lines if state else 0
        """The number of records in the file. Valid only while `is_current`."""
        self._size = state.size if state else 0
        self.is_current = state is not None
        """Whether the file has everything in the catalog. If not, it needs a rewrite."""
        self._fd: int | None = None
        self._header: DumpHeader | None = None
        """The header of the open file."""
        self._replacement: CatalogDump | None = None
        """The replacement snapshot, while a rewrite is in progress."""

    def append(self, pins: Collection[Pin]) -> None:
        """Append records in one write. A failure is logged and marks the journal as out of date and incomplete."""
        if self._replacement is not None:
            try:
                self._replacement.add(pins)
            except errors.NoSpace as error:
                log.warning("the catalog's journal was not rewritten: %s", error)
                self._cancel_rewrite()
        data = b"".join(map(pin_line, pins))
        try:
            fd = self._open()
            before = os.fstat(fd)
            if not before.st_nlink:
                self._close_fd()  # any file now or later at this path is missing these records
                raise OSError(errno.ENOENT, "it was removed")
            if os.pwrite(fd, data, before.st_size) != len(data):
                os.ftruncate(fd, before.st_size)
                raise OSError(errno.ENOSPC, "the disk is full")
            self.lines += len(pins)
            self._write_state(fd, before.st_size, len(data))
        except OSError as error:
            if self.is_current:
                log.error("the catalog's journal %s is not current: %s; rewriting it", self.path, error.strerror)
            self.is_current = False
            self._mark_incomplete()

    def _write_state(self, fd: int, size: int, appended: int) -> None:
        """Update the header after an append to a file of `size` bytes. Raises OSError."""
        if not self.is_current:
            return
        if self._header is None or size != self._size:
            raise OSError(errno.EIO, "another process has modified it")
        self._size += appended
        os.pwrite(fd, DumpState(self._size, self.lines, self._fingerprint()).encode(), self._header.state_offset)

    def check(self) -> Iterator[int]:
        """Verify the file in steps, each yielding a positive number. A damaged file is marked as out of date."""
        if not self.is_current:
            return
        try:
            if current_state(self.path, self._fingerprint()) is None:
                raise OSError(errno.EIO, "its header or size is not as it was written")
            with self.path.open("rb") as file:
                evict(file.fileno())
                file.readline(MAX_HEADER)
                while lines := file.readlines(CHECK_STEP_BYTES):
                    if not all(map(has_valid_checksum, lines)):
                        raise OSError(errno.EIO, "the checksum of a line does not match")
                    yield len(lines)
        except OSError as error:
            log.error("the catalog's journal %s is damaged: %s; rewriting it", self.path, error.strerror)
            self.invalidate()

    def _mark_incomplete(self) -> None:
        """Mark the file as incomplete in its header, in case it is read before the next rewrite."""
        try:
            fd = self._open()
            header = os.pread(fd, MAX_HEADER, 0).partition(b"\n")[0] + b"\n"
            if header.endswith(_COMPLETE):
                os.pwrite(fd, _INCOMPLETE, len(header) - len(_INCOMPLETE))
                os.fdatasync(fd)
        except OSError as error:
            log.error("the catalog's journal %s cannot be marked as incomplete: %s", self.path, error.strerror)

    def _open(self) -> int:
        if self._fd is None:
            self._fd = os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
            size = os.fstat(self._fd).st_size
            if not size:
                os.pwrite(self._fd, _header(0, {}, _INCOMPLETE), 0)  # its previous content is unknown
            elif os.pread(self._fd, 1, size - 1) != b"\n":
                os.pwrite(self._fd, b"\n", size)
            self._header = read_header(self.path)
        return self._fd

    def rewrite(self, pages: Iterable[list[Pin]], count: int, meta: Mapping[str, str]) -> Iterator[int]:
        """Replace the file with a snapshot of these records, one page per step, including concurrent appends.

        Yields the number of records written so far, and replaces the file durably at the end. Raises NoSpace, leaving
        the file unchanged. Another `rewrite` or `invalidate` cancels this one.
        """
        self._cancel_rewrite()
        snapshot = self._replacement = CatalogDump(self.path, count, meta)
        try:
            for page in pages:
                if self._replacement is not snapshot:
                    return
                snapshot.add(page)
                yield snapshot.lines
            if self._replacement is snapshot:
                self._size = snapshot.finish(self._fingerprint()).size
                self._close_fd()
                self.lines, self.is_current = snapshot.lines, True
        finally:
            if self._replacement is snapshot:
                self._cancel_rewrite()

    def invalidate(self) -> None:
        """Mark the file as out of date and cancel any rewrite, so that it is rewritten from the start."""
        self.is_current = False
        self._cancel_rewrite()

    def _cancel_rewrite(self) -> None:
        if self._replacement is not None:
            self._replacement.close()
            self._replacement = None

    def sync(self) -> None:
        """Make what was appended durable. Raises NoSpace."""
        try:
            os.fsync(self._open())
        except OSError as error:
            raise errors.NoSpace(f"cannot sync the catalog's journal {self.path}: {error.strerror}") from error

    def close(self) -> None:
        """Close the file and cancel any rewrite."""
        self._cancel_rewrite()
        self._close_fd()

    def _close_fd(self) -> None:
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None
