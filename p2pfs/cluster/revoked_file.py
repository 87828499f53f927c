"""Persists the list of revoked ids, one per line, in two copies next to the member list."""

import logging
from pathlib import Path

from p2pfs import errors
from p2pfs.cluster.swim.revocation import ID, MAX_IDS
from p2pfs.disks.datadir import read_copies, write_copies

log = logging.getLogger(__name__)

FILE = "revoked"
COPIES = (FILE, "revoked.copy")
MAX_BYTES = MAX_IDS * 64


def save_revoked(data_dir: Path, ids: list[str]) -> None:
    """Durably replace both copies of the list. Raises NoSpace, Busy, Refused."""
    write_copies(data_dir, COPIES, "".join(f"{id}\n" for id in ids).encode("ascii"))


def load_revoked(data_dir: Path) -> list[str]:
    """Return the ids in either copy. Invalid lines are logged and skipped.

    Raises Refused if a file exists but cannot be read, because ignoring it would readmit revoked ids.
    """
    return list(dict.fromkeys(id for copy in _load(data_dir) for id in copy))


def repair_revoked(data_dir: Path, ids: list[str]) -> None:
    """Rewrite the copies unless both have exactly these ids. A failure is logged, and the next start retries."""
    copies = _load(data_dir)
    if (ids and len(copies) < len(COPIES)) or any(set(copy) != set(ids) for copy in copies):
        try:
            save_revoked(data_dir, ids)
        except errors.P2pfsError as error:
            log.warning("the two copies of the list of revoked ids differ: %s", error)


def _load(data_dir: Path) -> list[list[str]]:
    return [_parse(*it) for it in read_copies(data_dir, COPIES, MAX_BYTES)]


def _parse(path: Path, data: bytes | OSError) -> list[str]:
    if isinstance(data, OSError):
        raise errors.Refused(
            f"the list of revoked ids, {path}, cannot be read: {data.strerror}; copy it from another node"
        )
    lines = data.decode("latin-1").split("\n")
    for number, line in enumerate(lines, 1):
        if line and not ID.fullmatch(line):
            log.error("%s, line %d is not an id and is skipped", path, number)
    return [line for line in lines if ID.fullmatch(line)]
