"""Persists the member list, so that a restarted node knows where the other members are and how many there are.

The file has one membership row per line, in its JSON wire format. It is separate from the catalog, because a node that
lost its catalog must not conclude that it is alone and acknowledge writes that only it holds. Each row has a checksum
and the file has a second copy, so one damaged or outdated file loses no member.
"""

import io
import itertools
import json
import logging
from collections.abc import Iterable
from pathlib import Path

from p2pfs import errors
from p2pfs.cluster.swim.member import MAX_ROWS, Member
from p2pfs.disks.datadir import read_copies, write_copies
from p2pfs.disks.json_checksum import add_checksum, parse_checked
from p2pfs.formats.json_records import decode, encode

log = logging.getLogger(__name__)

FILE = "members.jsonl"
COPIES = (FILE, "members.copy")
MAX_LINE = 8192
"""The longest row, in bytes. A longer line is invalid."""


def save_members(data_dir: Path, rows: Iterable[Member]) -> None:
    """Durably replace both copies of the list. Raises NoSpace, Busy, Refused."""
    records = [encode(row, is_sparse=True) for row in rows]
    lines = [add_checksum(json.dumps(record, sort_keys=True).encode("ascii")) + b"\n" for record in records]
    write_copies(data_dir, COPIES, b"".join(lines))


def load_members(data_dir: Path) -> list[Member]:
    """Return the newest row for each member from either copy. Unreadable lines are skipped."""
    newest: dict[str, Member] = {}
    for path, data in read_copies(data_dir, COPIES, MAX_ROWS * MAX_LINE):
        if isinstance(data, OSError):
            log.error("the list of members in %s cannot be read: %s", path, data.strerror)
            continue
        for row in _parse(data, path):
            if row.id not in newest or row.precedence > newest[row.id].precedence:
                newest[row.id] = row
    return list(newest.values())


def has_other_members(data_dir: Path) -> bool:
    """Return whether the list has a member that may come back."""
    return _may_return(load_members(data_dir))


def lists_other_members(data: bytes) -> bool:
    """Like `has_other_members`, for the content of one file."""
    return _may_return(_parse(data, FILE))


def _may_return(members: list[Member]) -> bool:
    return any(member.state in ("alive", "suspect", "dead") for member in members)


def is_list_lost(data_dir: Path) -> bool:
    """Return whether neither copy has a row or is the empty file of a lone node. Also true before the first save."""
    is_alone = any(path.is_file() and not path.stat().st_size for path in (data_dir / name for name in COPIES))
    return not is_alone and not load_members(data_dir)


def _parse(data: bytes, path: Path | str) -> list[Member]:
    rows = []
    for number, line in enumerate(itertools.islice(io.BytesIO(data), MAX_ROWS), 1):
        try:
            rows.append(decode(Member, parse_checked(line[:MAX_LINE])))
        except (ValueError, RecursionError, errors.ProtocolError) as error:
            log.warning("%s, line %d is skipped: %s", path, number, error)
    return rows
