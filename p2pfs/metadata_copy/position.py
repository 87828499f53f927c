"""Tells how far a catalog and a ledger have come, in `data_dir` or in a disk's copy, and records that at each start.

A copy is newer if it has come further than `data_dir` had at the first start after the copy was written. The present
position would not do: an outdated `data_dir` that runs without its disks soon overtakes them, on another history.
"""

import contextlib
import json
import os
import re
import time
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.catalog.catalog import Catalog
from p2pfs.catalog.catalog_dump import MAX_HEADER
from p2pfs.cluster.hlc import stamp_of
from p2pfs.disks.datadir import write_atomically
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.ledger.raft.log import Log
from p2pfs.ledger.storage import ledger_dump
from p2pfs.ledger.storage.raft_storage import RaftStorage
from p2pfs.metadata_copy.disk_copy import (
    CATALOG,
    CHUNK_BYTES,
    FOLDER,
    LARGE_BYTES,
    LEDGER,
    Entry,
    Manifest,
    read_tails,
)
from p2pfs.metadata_copy.tail import Batch, ledger_lines, pin_lines

STARTS_FILE = "starts.jsonl"
MAX_STARTS = 1000
_MAX_START_BYTES = 200
_STAMP = re.compile(rb'"stamp":([0-9]{1,19})')
_LEDGER_END_BYTES = 4 * 1024**2


class Position(NamedTuple):
    """How far the metadata has come."""

    stamp: int = 0
    """The newest stamp in the catalog."""
    seq: int = 0
    """The last change of the ledger."""
    digest: int = 0
    """The digest of the ledger's rows."""

    def has_newer_ledger(self, other: Position) -> bool:
        """Return whether this ledger is further, by more than changes that leave the rows alone, such as elections."""
        return self.seq > other.seq and self.digest != other.digest

    def is_newer(self, other: Position) -> bool:
        """Return whether this catalog or this ledger is further."""
        return self.stamp > other.stamp or self.has_newer_ledger(other)


class Copy(NamedTuple):
    """A disk's copy of the metadata."""

    disk: str
    manifest: Manifest
    position: Position
    sequence: int
    """That of its last write: of the manifest, or of the tail, which may be of a later run."""


class Start(NamedTuple):
    """The position at one start of the node."""

    sequence: int
    """Comparable to those of manifests: every later copy has a higher one."""
    position: Position


def own_position(catalog: Catalog, ledger: RaftStorage) -> Position:
    """Return the position of `data_dir`. Purged tombstones and changes that are only logged count too."""
    saved = ledger.saved()
    stamp = max(catalog.newest_stamp(), stamp_of(catalog.digests().purged_ms))
    return Position(stamp, Log(saved.applied, saved.entries).last.seq, ledger.digest)


def locate_copy(disk: str, manifest: Manifest, data_dir: str) -> Copy:
    """Find the position of a copy's intact lines and its tail, with zeros for what `data_dir` has whole."""
    batches = read_tails([disk], manifest)
    stamp, checkpoint = max(map(stamp_in, pin_lines(batches)), default=0), _last_checkpoint(ledger_lines(batches, 0))
    if (entry := manifest.files.get(CATALOG)) and not _is_contained(disk, entry, os.path.join(data_dir, CATALOG)):
        for line in stored_lines(disk, entry):
            if (found := stamp_in(line)) > stamp and has_valid_checksum(line):
                stamp = found
    if (entry := manifest.files.get(LEDGER)) and not _has_last_changes(disk, entry, os.path.join(data_dir, LEDGER)):
        checkpoint = max(checkpoint, _stored_checkpoint(disk, entry))
    sequence = max([manifest.sequence, *(it.sequence for it in batches)])
    return Copy(disk, manifest, Position(stamp, *checkpoint), sequence)


def later_ledger_lines(disk: str, manifest: Manifest, batches: Sequence[Batch]) -> list[bytes]:
    """Return the lines of these batches that continue a copy's ledger."""
    entry = manifest.files.get(LEDGER)
    return ledger_lines(batches, _stored_checkpoint(disk, entry)[0] if entry and batches else 0)


def _stored_checkpoint(disk: str, entry: Entry) -> tuple[int, int]:
    return _last_checkpoint(stored_lines(disk, entry, entry.size - _LEDGER_END_BYTES))


def _last_checkpoint(lines: Iterable[bytes]) -> tuple[int, int]:
    """Return its seq and digest, or zeros."""
    seq = digest = 0
    for line in lines:
        with contextlib.suppress(errors.Corrupt, errors.ProtocolError, TypeError):
            if line.startswith(b"{") and isinstance(it := ledger_dump.parse_line(line), ledger_dump.DumpCheckpoint):
                seq, digest = it.seq, it.digest
    return seq, digest


def stamp_in(line: bytes) -> int:
    """Return the stamp in a line of the catalog's journal, or 0. This is much faster than parsing the line."""
    return int(match[1]) if (match := _STAMP.search(line)) else 0


def stored_lines(disk: str, entry: Entry, start: int = 0) -> Iterator[bytes]:
    """Yield the readable lines of a stored file, unverified: the lines of both journals have their own checksums."""
    with contextlib.suppress(OSError), open(os.path.join(disk, FOLDER, entry.file), "rb") as file:
        left = entry.size - file.seek(max(0, start))
        while line := file.readline(min(left, MAX_HEADER)):
            left -= len(line)
            yield line


def _has_last_changes(disk: str, entry: Entry, path: str) -> bool:
    """Like `_is_contained`. For a large ledger, the end stands for the rest, since it has the digest of all rows."""
    if entry.size <= LARGE_BYTES:
        return _is_contained(disk, entry, path)
    with contextlib.suppress(OSError), open(path, "rb") as own, Path(disk, FOLDER, entry.file).open("rb") as stored:
        start = entry.size - _LEDGER_END_BYTES
        own.seek(start + len(own.readline(MAX_HEADER)) - len(stored.readline(MAX_HEADER)))
        stored.seek(start)
        return len(end := stored.read(_LEDGER_END_BYTES)) == _LEDGER_END_BYTES and own.read(len(end)) == end
    return False


def _is_contained(disk: str, entry: Entry, path: str) -> bool:
    """Return whether a journal begins with the lines of a stored one. Of that, only the header is read."""
    header = next(stored_lines(disk, entry), b"")
    crc32, left = zlib.crc32(header), entry.size - len(header)
    with contextlib.suppress(OSError), open(path, "rb") as file:
        file.readline(MAX_HEADER)
        while chunk := file.read(min(left, CHUNK_BYTES)):
            crc32, left = zlib.crc32(chunk, crc32), left - len(chunk)
    return not left and crc32 == entry.crc32


def parse_starts(data: bytes) -> list[Start]:
    """Return the starts in the intact lines, oldest first."""
    starts = []
    for line in filter(has_valid_checksum, data.splitlines()):
        with contextlib.suppress(ValueError, KeyError, TypeError, RecursionError):
            fields = json.loads(line)
            numbers = [fields[name] for name in ("sequence", *Position._fields)]
            if all(type(it) is int for it in numbers):
                starts.append(Start(numbers[0], Position(*numbers[1:])))
    return sorted(starts)


def load_starts(data_dir: str) -> list[Start]:
    """Return the recorded starts. Without them, copies are compared with the present position."""
    with contextlib.suppress(OSError), Path(data_dir, STARTS_FILE).open("rb") as file:
        return parse_starts(file.read(MAX_STARTS * _MAX_START_BYTES))
    return []


def save_starts(data_dir: str, starts: list[Start]) -> None:
    """Durably replace the record. Raises NoSpace, Busy, Refused."""
    rows = ({"sequence": it.sequence, **it.position._asdict()} for it in starts[-MAX_STARTS:])
    lines = (add_checksum(json.dumps(row).encode()) + b"\n" for row in rows)
    write_atomically(os.path.join(data_dir, STARTS_FILE), b"".join(lines))


def next_sequence(earlier: Iterable[int]) -> int:
    """Return a sequence number above these, even if the clock was set back."""
    return max([time.time_ns(), *earlier]) + 1


def start_after(starts: list[Start], copy: Copy) -> Start | None:
    """Return the first start after a copy was written."""
    return next((it for it in starts if it.sequence > copy.sequence), None)


def record_up_to_date(data_dir: str, copies: Sequence[Copy], *own: Position) -> None:
    """Record that `data_dir` has what these copies can give, so that none counts as newer again. Raises NoSpace."""
    positions = [*own, *(it.position for it in copies)]
    furthest = max(positions, key=lambda it: it.seq)._replace(stamp=max(it.stamp for it in positions))
    earlier = [*(it.sequence for it in copies), *(it.sequence for it in load_starts(data_dir))]
    save_starts(data_dir, [Start(next_sequence(earlier), furthest)])
