"""The files behind the console's chart and history: one record per line, each with a checksum.

Nothing else depends on them, so damage costs the lines that it hits and is no error.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Generic, TypeVar

from p2pfs import errors
from p2pfs.disks.datadir import is_data_dir, read_file, write_atomically
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.formats.json_records import encode
from p2pfs.health.capacity_trend import SpaceSample
from p2pfs.health.history import Event
from p2pfs.protocol import wire

log = logging.getLogger(__name__)

T = TypeVar("T")


@dataclass(frozen=True)
class RecordFile(Generic[T]):
    """A file in the data directory."""

    name: str
    record: type[T]
    max_bytes: int

    def parse(self, data: bytes) -> list[T]:
        """Decode the intact lines."""
        records = []
        for line in filter(has_valid_checksum, data.splitlines()):
            with contextlib.suppress(errors.ProtocolError):  # a later version's line
                records.append(wire.decode_body(self.record, line))
        return records

    def load(self, data_dir: Path) -> list[T]:
        """Return the records that can be read."""
        try:
            return self.parse(read_file(data_dir / self.name, self.max_bytes) or b"")
        except OSError as error:
            log.warning("cannot read %s: %s; it starts anew", data_dir / self.name, error.strerror)
            return []

    def save(self, data_dir: Path, records: Iterable[T]) -> None:
        """Replace the file, unless the directory is an empty mount point. Raises NoSpace, Busy, Refused."""
        if is_data_dir(data_dir):
            lines = (add_checksum(wire.dump_json(encode(it))) + b"\n" for it in records)
            write_atomically(data_dir / self.name, b"".join(lines))


CAPACITY = RecordFile("capacity.jsonl", SpaceSample, 128 * 1024)
HISTORY = RecordFile("history.jsonl", Event, 1024 * 1024)
