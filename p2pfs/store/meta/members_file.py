"""Persists the member list, so that a restarted node knows where the other members are and how many there are.

The file has one membership row per line, in its JSON wire format. It is separate from the catalog, because a node that
lost its catalog must not conclude that it is alone and acknowledge writes that only it holds. Each row has a checksum
and the file has a second copy, so one damaged or outdated file loses no member.
"""

from __future__ import annotations

import itertools
import json
import logging
from collections.abc import Iterable
from pathlib import Path

from p2pfs import errors
from p2pfs.core.json_records import decode
from p2pfs.core.swim.member import MAX_ROWS, Member
from p2pfs.store.datadir import write_atomically
from p2pfs.store.json_checksum import add_checksum, parse_checked

log = logging.getLogger(__name__)

FILE = "members.jsonl"
COPIES = (FILE, "members.copy")
MAX_LINE = 8192
"""The longest row, in bytes. A longer line is invalid, including its remainder."""


def save_members(data_dir: Path, rows: Iterable[Member]) -> None:
    """Durably replace both copies of the list. Raises NoSpace, Busy, Refused."""
    lines = [add_checksum(json.dumps(row.to_wire(), sort_keys=True).encode("ascii")) + b"\n" for row in rows]
    for name in COPIES:
        write_atomically(data_dir / name, b"".join(lines))


def load_members(data_dir: Path) -> list[Member]:
    """Return the newest row for each member from either copy. Unreadable lines are skipped."""
    newest: dict[str, Member] = {}
    for row in (row for name in COPIES for row in _load(data_dir / name)):
        if row.id not in newest or row.precedence > newest[row.id].precedence:
            newest[row.id] = row
    return list(newest.values())


def has_other_members(data_dir: Path) -> bool:
    """Return whether the list has a member that may come back."""
    return _may_return(load_members(data_dir))


def lists_other_members(data: bytes) -> bool:
    """Like `has_other_members`, for the content of one file."""
    return _may_return(_parse(data.splitlines()[:MAX_ROWS], FILE))


def _may_return(members: list[Member]) -> bool:
    return any(member.state in ("alive", "suspect", "dead") for member in members)


def is_list_lost(data_dir: Path) -> bool:
    """Return whether neither copy has a row or is the empty file of a lone node. Also true before the first save."""
    is_alone = any(path.is_file() and not path.stat().st_size for path in (data_dir / name for name in COPIES))
    return not is_alone and not load_members(data_dir)


def _load(path: Path) -> list[Member]:
    try:
        with path.open("rb") as file:
            lines = list(itertools.islice(iter(lambda: file.readline(MAX_LINE), b""), MAX_ROWS))
    except FileNotFoundError:
        return []
    except OSError as error:
        log.error("the list of members in %s cannot be read: %s", path, error.strerror)
        return []
    return _parse(lines, path)


def _parse(lines: list[bytes], path: Path | str) -> list[Member]:
    rows = []
    for number, line in enumerate(lines, 1):
        try:
            rows.append(decode(Member, parse_checked(line)))
        except (ValueError, RecursionError, errors.ProtocolError) as error:
            log.warning("%s, line %d is skipped: %s", path, number, error)
    return rows
