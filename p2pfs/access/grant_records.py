"""One node's set of the client certificates that it knows, and its file.

Sets are merged by union, so members agree whatever the order of their messages, and without a majority.
"""

import logging
from collections.abc import Iterable
from pathlib import Path

import xxhash

from p2pfs import errors
from p2pfs.access.grant_verbs import GrantRecord
from p2pfs.cluster.swim.revocation import ID
from p2pfs.disks.datadir import read_file, write_atomically
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum
from p2pfs.metadata_copy.disk_copy import GRANTS_FILE
from p2pfs.protocol import wire

log = logging.getLogger(__name__)

MAX_RECORDS = 10_000
KEPT_AFTER_EXPIRY_S = 30 * 86400
"""Long enough to see why someone has lost access."""
MAX_FILE_BYTES = 64 * 1024 * 1024


class GrantRecords:
    """The records in memory. Not thread-safe."""

    def __init__(self) -> None:
        self._records: dict[GrantRecord, GrantRecord] = {}
        """By `_without_dates`, so that a certificate that is renewed with the same key and rights has one record."""
        self._digest: str | None = None

    @property
    def is_full(self) -> bool:
        """Whether new records are dropped."""
        return len(self._records) >= MAX_RECORDS

    @property
    def is_empty(self) -> bool:
        """Whether there is no record."""
        return not self._records

    def all(self) -> list[GrantRecord]:
        """Return the records by name, and then by expiry."""
        return sorted(self._records.values(), key=lambda record: (record.name, record.expires, _without_dates(record)))

    def digest(self) -> str:
        """Return a hash that equal sets share."""
        if self._digest is None:
            self._digest = xxhash.xxh3_128_hexdigest(ascii(self.all()).encode())
        return self._digest

    def has(self, record: GrantRecord) -> bool:
        """Return whether the record would add nothing."""
        known = self._records.get(_without_dates(record))
        return known is not None and _rank(known) >= _rank(record)

    def merge(self, records: Iterable[GrantRecord], now_s: float) -> bool:
        """Add records, and return whether any was new. Those that `drop_expired` would drop are ignored."""
        has_changed = False
        for record in records:
            key = _without_dates(record)
            if self.has(record) or _is_outdated(record, now_s) or not ID.fullmatch(record.id):
                continue
            if self.is_full and key not in self._records:
                continue
            self._records[key] = record
            self._digest, has_changed = None, True
        return has_changed

    def drop_expired(self, now_s: float) -> bool:
        """Forget the certificates that expired long ago, and return whether there were any."""
        outdated = [key for key, record in self._records.items() if _is_outdated(record, now_s)]
        for key in outdated:
            del self._records[key]
            self._digest = None
        return bool(outdated)


def _without_dates(record: GrantRecord) -> GrantRecord:
    return record._replace(expires=0, granted=0)


def _rank(record: GrantRecord) -> tuple[int, int]:
    """The later expiry wins, and then a recorded grant over a mere sighting."""
    return record.expires, record.granted or 0


def _is_outdated(record: GrantRecord, now_s: float) -> bool:
    return record.expires + KEPT_AFTER_EXPIRY_S < now_s


def save_grants(data_dir: Path, records: list[GrantRecord]) -> None:
    """Durably replace the file. Raises NoSpace, Busy, Refused."""
    lines = (add_checksum(wire.encode_body(record)) + b"\n" for record in records)
    write_atomically(data_dir / GRANTS_FILE, b"".join(lines))


def load_grants(data_dir: Path) -> list[GrantRecord]:
    """Return the intact records. Damage is only logged: other members have the rest, and access needs none."""
    path = data_dir / GRANTS_FILE
    try:
        lines = (read_file(path, MAX_FILE_BYTES) or b"").splitlines()
    except OSError as error:
        log.error("%s cannot be read, so `grant ls` may lack certificates: %s", path, error)
        return []
    records = [record for record in map(_parse, lines) if record is not None]
    if len(records) < len(lines):
        log.error("%d lines of %s are damaged, so `grant ls` may lack certificates", len(lines) - len(records), path)
    return records


def _parse(line: bytes) -> GrantRecord | None:
    if not has_valid_checksum(line):
        return None
    try:
        return wire.decode_body(GrantRecord, line)
    except errors.P2pfsError:
        return None
