"""Persists the list of revoked ids, one per line, in two copies next to the member list."""

from __future__ import annotations

import logging
from pathlib import Path

from p2pfs import errors
from p2pfs.core.swim.revocation import ID, MAX_IDS
from p2pfs.store.datadir import write_atomically

log = logging.getLogger(__name__)

FILE = "revoked"
COPIES = (FILE, "revoked.copy")
MAX_BYTES = MAX_IDS * 64


def save_revoked(data_dir: Path, ids: list[str]) -> None:
    """Durably replace both copies of the list. Raises NoSpace, Busy, Refused."""
    for name in COPIES:
        write_atomically(data_dir / name, "".join(f"{id}\n" for id in ids).encode("ascii"))


def load_revoked(data_dir: Path) -> list[str]:
    """Return the ids in either copy. Invalid lines are logged and skipped.

    Raises Refused if a file exists but cannot be read, because ignoring it would readmit revoked ids.
    """
    return list(dict.fromkeys(id for name in COPIES for id in _load(data_dir / name)))


def repair_revoked(data_dir: Path, ids: list[str]) -> None:
    """Rewrite the copies unless both have exactly these ids. A failure is logged, and the next start retries."""
    if any(set(_load(data_dir / name)) != set(ids) for name in COPIES):
        try:
            save_revoked(data_dir, ids)
        except errors.P2pfsError as error:
            log.warning("the two copies of the list of revoked ids differ: %s", error)


def _load(path: Path) -> list[str]:
    try:
        with path.open("rb") as file:
            lines = file.read(MAX_BYTES).decode("latin-1").split("\n")
    except FileNotFoundError:
        return []
    except OSError as error:
        raise errors.Refused(
            f"the list of revoked ids, {path}, cannot be read: {error.strerror}; copy it from another node"
        ) from None
    for number, line in enumerate(lines, 1):
        if line and not ID.fullmatch(line):
            log.error("%s, line %d is not an id and is skipped", path, number)
    return [line for line in lines if ID.fullmatch(line)]
