"""Reads and verifies a ledger dump, which is either an export or a node's journal (its second copy of the ledger).

Rows are buffered on disk, so memory use is bounded.
"""

import contextlib
import itertools
import json
import sqlite3
from collections.abc import Iterator
from typing import IO, Any

from p2pfs import errors
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.ledger.storage import ledger_dump
from p2pfs.ledger.storage.ledger_dump import DIGEST_MASK, MAX_LINE_BYTES, DumpCheckpoint
from p2pfs.restore import ledger_merge
from p2pfs.restore.pin_rows import PIN

_WHERE_KEY = "(bucket, key, kind, version) = (?, ?, ?, ?)"


@contextlib.contextmanager
def temporary_database() -> Iterator[sqlite3.Connection]:
    """Open a private temporary database that SQLite deletes on close. Raises NoSpace."""
    try:
        with contextlib.closing(sqlite3.connect("")) as db:
            yield db
    except sqlite3.OperationalError as error:
        raise errors.NoSpace(f"cannot write a temporary file ({error}); set TMPDIR to a folder with space") from error


class Dump:
    """The rows of a dump as of its last checkpoint."""

    def __init__(self, db: sqlite3.Connection, file: IO[bytes]) -> None:
        """Read the whole file. Raises Corrupt, Malformed, and Refused for a newer format version."""
        self._db = db
        self._digest = 0
        self.seq = 0
        self.header: dict[str, Any] = ledger_dump.parse_header(file.readline(MAX_LINE_BYTES + 1))
        self.ignored_lines = 0
        """Lines after a journal's last checkpoint, which the node was still writing."""
        db.execute(
            "CREATE TABLE rows (bucket, key, kind, version, seq, value, checksum, "
            "PRIMARY KEY (bucket, key, kind, version)) WITHOUT ROWID"
        )
        self._read(file)

    @property
    def is_export(self) -> bool:
        """True for an export, False for a journal that a node appends to."""
        return self.header.get("source") == "export"

    def _read(self, file: IO[bytes]) -> None:
        number, verified = 1, 0
        for number, (line, is_last) in enumerate(_lines(file), 2):
            try:
                record = ledger_dump.parse_line(line)
                if isinstance(record, DumpCheckpoint):
                    self._commit(record)
                    verified = number
                else:
                    self._apply(record)
            except errors.Corrupt as error:
                if is_last and not line.endswith(b"\n") and not self.is_export:
                    break
                hint = f"; its first {verified} lines are a valid, earlier dump" if verified else ""
                raise errors.Corrupt(f"line {number}: {error}{hint}") from None
        if not verified or (self.is_export and verified != number):
            raise errors.Corrupt("it does not end with a checkpoint, so rows may be missing")
        self._db.rollback()
        self.ignored_lines = number - verified

    def _commit(self, checkpoint: DumpCheckpoint) -> None:
        if checkpoint.digest != self._digest & DIGEST_MASK:
            raise errors.Corrupt("the rows do not add up to the checkpoint, so some are missing")
        self._db.commit()
        self.seq = checkpoint.seq

    def _apply(self, row: Row) -> None:
        row_key = (row.row_key.bucket, row.row_key.key, row.row_key.kind, row.row_key.version)
        for (old,) in self._db.execute(f"SELECT checksum FROM rows WHERE {_WHERE_KEY}", row_key):  # noqa: S608
            self._digest -= old
        if row.value is None:
            self._db.execute(f"DELETE FROM rows WHERE {_WHERE_KEY}", row_key)  # noqa: S608
            return
        checksum = ledger_dump.row_checksum(row)
        self._digest += checksum
        value = row.value.encode("utf-8", "surrogatepass")
        self._db.execute(
            "INSERT OR REPLACE INTO rows VALUES (?, ?, ?, ?, ?, ?, ?)", (*row_key, row.seq, value, checksum)
        )

    def has_row(self, row: Row) -> bool:
        """Return whether there is a row with the same key."""
        kind, bucket, key, version = row.row_key
        query = f"SELECT 1 FROM rows WHERE {_WHERE_KEY}"  # noqa: S608
        return bool(self._db.execute(query, (bucket, key, kind, version)).fetchone())

    def has_version(self, row_key: RowKey, id: object) -> bool:
        """Return whether the object with this key has a version with this id, current or not."""
        values = self._db.execute("SELECT value FROM rows WHERE (bucket, key) = (?, ?)", (row_key.bucket, row_key.key))
        return any(json.loads(value).get("id") == id for (value,) in values)

    def rows(self) -> Iterator[Row]:
        """Yield all that can be imported."""
        return itertools.chain(self.ledger_rows(), self.pins())

    def ledger_rows(self) -> Iterator[Row]:
        """Yield the buckets and access keys, then the versions of each key, newest first."""
        return self._select("kind != ? ORDER BY bucket, key, kind, version")

    def pins(self) -> Iterator[Row]:
        """Yield the versions of each name, newest first."""
        return self._select("kind = ? ORDER BY key, seq DESC")

    def _select(self, condition: str) -> Iterator[Row]:
        query = f"SELECT kind, bucket, key, version, seq, value FROM rows WHERE {condition}"  # noqa: S608
        for *row_key, seq, value in self._db.execute(query, (PIN,)):
            if not ledger_merge.is_transient(row_key[0]):
                yield Row(RowKey(*row_key), seq, value.decode("utf-8", "surrogatepass"))


def _lines(file: IO[bytes]) -> Iterator[tuple[bytes, bool]]:
    """Yield each line, truncated just past the limit, and whether it is the last."""
    line = file.readline(MAX_LINE_BYTES + 1)
    while line:
        rest = line
        while rest and not rest.endswith(b"\n"):
            rest = file.readline(MAX_LINE_BYTES)
        next_line = file.readline(MAX_LINE_BYTES + 1)
        yield line, not next_line
        line = next_line


@contextlib.contextmanager
def read_dump(path: str) -> Iterator[Dump]:
    """Open a dump and verify all its lines and checkpoints. Raises Corrupt, Malformed, Refused, OSError."""
    with temporary_database() as db:
        try:
            with open(path, "rb") as file:
                dump = Dump(db, file)
            for row in dump.rows():
                ledger_merge.parse_value(row)
        except (errors.Corrupt, errors.Malformed, errors.Refused) as error:
            raise type(error)(f"{path}: {error}") from None
        yield dump
