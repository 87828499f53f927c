"""The tail of a disk's copy: the changes that were acknowledged since the copy's last update.

An update may take minutes, as after the rewrite of a large journal, and needs two syncs. So a write waits only for one
line in `tail.0` or `tail.1`. These files are overwritten in place, which needs no commit of the file system's journal,
and no free space. One is begun anew once the disk's manifest covers all of its lines.

The tails of all disks are read together, so a single one may have gaps.
"""

import contextlib
import errno
import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from p2pfs import errors
from p2pfs.disks.datadir import make_folder, sync_folder
from p2pfs.disks.device_reads import PAGE_BYTES
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.formats.json_records import encode
from p2pfs.protocol import wire

FILES = ("tail.0", "tail.1")
FILE_BYTES = 256 * 1024
"""A file is created with this size, and grows if the copy falls further behind."""
MAX_IDLE_BYTES = 16 * 1024 * 1024


class LedgerChange(NamedTuple):
    """One step of the ledger."""

    seq: int
    lines: str
    """Its rows and its checkpoint, as in `ledger.jsonl`."""


class Batch(NamedTuple):
    """The changes that shared one sync."""

    sequence: int
    """Comparable to those of manifests. It is drawn after the changes have reached `data_dir`."""
    pins: str = ""
    """Lines of `catalog.jsonl`."""
    ledger: tuple[LedgerChange, ...] = ()

    def encode(self) -> bytes:
        """Return its line."""
        return add_checksum(wire.dump_json(encode(self))) + b"\n"


def parse_batch(line: bytes) -> Batch | None:
    """Return None for a line that is damaged, unfinished or partly overwritten."""
    with contextlib.suppress(errors.ProtocolError):
        if has_valid_checksum(line):
            return wire.decode_body(Batch, line)
    return None


def read_batches(folders: Iterable[str], covered: int) -> list[Batch]:
    """Return the batches in the tails of these copies that are later than `covered`, in order."""
    paths = [os.path.join(folder, name) for folder in folders for name in FILES]
    found = {batch.sequence: batch for path in paths for batch, _ in _read(path) if batch.sequence > covered}
    return sorted(found.values())


def pin_lines(batches: Sequence[Batch]) -> list[bytes]:
    """Return the lines for the catalog's journal. They merge in any order, and also twice."""
    return [line for batch in batches for line in batch.pins.encode().splitlines(keepends=True)]


def ledger_lines(batches: Sequence[Batch], after_seq: int) -> list[bytes]:
    """Return the lines that continue a ledger's journal. A gap shows as a wrong digest in the last checkpoint."""
    changes = {it.seq: it.lines for batch in batches for it in batch.ledger if it.seq > after_seq}
    return [line for seq in sorted(changes) for line in changes[seq].encode().splitlines(keepends=True)]


def _read(path: str) -> Iterator[tuple[Batch, int]]:
    """Yield each intact batch with the offset of its end."""
    end = 0
    with contextlib.suppress(OSError), open(path, "rb") as file:
        for line in file:
            end += len(line)
            if line.endswith(b"\n") and (batch := parse_batch(line)):
                yield batch, end


@dataclass
class _File:
    path: str
    end: int = 0
    """Where the next line goes."""
    last: int = 0
    """The sequence number of its newest batch."""


class Tail:
    """Writes the tail in one copy's folder. Thread-safe. All methods raise OSError."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._files = [_File(os.path.join(folder, name)) for name in FILES]
        for file in self._files:
            file.last, file.end = max(((batch.sequence, end) for batch, end in _read(file.path)), default=(0, 0))
        self._files.sort(key=lambda it: -it.last)

    @property
    def last(self) -> int:
        """The sequence number of the newest batch, or 0."""
        return max(it.last for it in self._files)

    def has_spare_file(self, covered: int) -> bool:
        """Return whether a full file could be followed by the other, without growing."""
        return min(it.last for it in self._files) <= covered

    def prepare(self) -> None:
        """Create the files that are missing, but not their folder: the disk may have been unmounted meanwhile."""
        with self._lock:
            self._prepare()

    def append(self, batch: Batch, covered: int) -> None:
        """Durably add a batch. The disk's copy has all batches up to `covered`."""
        line = batch.encode()
        with self._lock:
            make_folder(self._folder)  # this may come before the copy's first update
            self._prepare()
            current, other = self._files
            if current.end + len(line) > FILE_BYTES and other.last <= covered:
                self._files.reverse()
                current, other.end = other, 0
            fd = os.open(current.path, os.O_WRONLY)
            try:
                if not current.end and os.fstat(fd).st_size > MAX_IDLE_BYTES:
                    os.ftruncate(fd, FILE_BYTES)
                # The kernel would first read a page that is not cached, and is only partly overwritten.
                if os.pwrite(fd, line + bytes(-(current.end + len(line)) % PAGE_BYTES), current.end) < len(line):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
                os.fdatasync(fd)
            finally:
                os.close(fd)
            current.end, current.last = current.end + len(line), max(current.last, batch.sequence)

    def _prepare(self) -> None:
        for file in self._files:
            if not os.path.exists(file.path):
                with open(os.open(file.path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as new:
                    sync_folder(self._folder)
                    sync_folder(os.path.dirname(self._folder))
                    file.end = 0
                    new.write(bytes(FILE_BYTES))  # unlike fallocate, this leaves no extent to convert at each sync
                    new.flush()
                    os.fdatasync(new.fileno())
