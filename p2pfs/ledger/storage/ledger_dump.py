"""The ledger as JSON lines: the format of a node's second copy (`ledger.jsonl`) and of exports.

A header is followed by rows, each with its checksum, and checkpoints. A later row replaces an earlier one with the same
key, and a row without a value deletes it. A checkpoint has the digest of all rows that exist at that point, so a reader
can detect missing lines. docs/internals/STORE.md describes the fields.
"""

import json
from typing import Any, NamedTuple

import xxhash

from p2pfs import errors
from p2pfs.ledger.rows import Row

FORMAT, VERSION = "p2pfs-ledger", 1
MAX_LINE_BYTES = 256 * 1024
DIGEST_MASK = 2**63 - 1
"""Checksums and digests have 63 bits, so that they are non-negative integers in SQLite."""
_ENCODER = json.JSONEncoder(separators=(",", ":"))


class DumpCheckpoint(NamedTuple):
    """The state after the rows that precede it."""

    seq: int
    digest: int
    """The sum of the checksums of all rows with a value, masked with DIGEST_MASK."""
    raft: Any = None
    """What a node needs to rejoin the Raft group from its second copy; absent from exports."""


def checksum(*fields: object) -> int:
    """Return the XXH3 of the fields' text, joined by NUL. Fields are strings, integers or None."""
    return xxhash.xxh3_64_intdigest("\0".join(map(str, fields)).encode("utf-8", "surrogatepass")) & DIGEST_MASK


def row_checksum(row: Row) -> int:
    """Return a checksum that is equal on all nodes that have applied the same changes."""
    return checksum(*row.row_key, row.seq, row.value)


def header_line(**fields: str) -> bytes:
    """Encode the first line of a dump."""
    return _line({"format": FORMAT, "version": VERSION, **fields})


def row_line(row: Row) -> bytes:
    """Encode a row or a tombstone with its checksum."""
    return _line([*row.to_wire(), row_checksum(row)])


def checkpoint_line(checkpoint: DumpCheckpoint) -> bytes:
    """Encode a checkpoint, which verifies the rows before it."""
    return _line({**checkpoint._asdict(), "checksum": checksum(_line(checkpoint).decode())})


def parse_header(line: bytes) -> dict[str, Any]:
    """Parse the first line. Raises Corrupt if it is not a header, and Refused for an unsupported version."""
    header = _parse(line)
    if not isinstance(header, dict) or header.get("format") != FORMAT:
        raise errors.Corrupt("the first line is not the header of a p2pfs ledger")
    if header.get("version") != VERSION:
        raise errors.Refused(f"the ledger dump has version {ascii(header.get('version'))[:20]}, not {VERSION}")
    return header


def parse_line(line: bytes) -> Row | DumpCheckpoint:
    """Parse and verify any line but the first. Raises Corrupt."""
    parsed = _parse(line)
    if isinstance(parsed, list):
        try:
            row = Row.from_wire(parsed[:-1])
        except errors.ProtocolError as error:
            raise errors.Corrupt(str(error)) from None
        if row_checksum(row) == parsed[-1]:
            return row
    elif isinstance(parsed, dict) and type(parsed.get("seq")) is int and type(parsed.get("digest")) is int:
        checkpoint = DumpCheckpoint(parsed["seq"], parsed["digest"], parsed.get("raft"))
        if checksum(_line(checkpoint).decode()) == parsed.get("checksum"):
            return checkpoint
    raise errors.Corrupt("a line does not match its checksum")


def _line(value: object) -> bytes:
    return _ENCODER.encode(value).encode("ascii") + b"\n"


def _parse(line: bytes) -> object:
    if len(line) > MAX_LINE_BYTES:
        raise errors.Corrupt(f"a line is longer than {MAX_LINE_BYTES} bytes")
    try:
        return json.loads(line)
    except (ValueError, RecursionError):
        raise errors.Corrupt("a line is not JSON") from None
