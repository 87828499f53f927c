"""The revoked ids that a node knows, on its disk: one a line, beside the list of members, in two copies."""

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
    """Replace what is kept. Durable on return. Raises NoSpace, Busy, Refused."""
    for name in COPIES:
        write_atomically(data_dir / name, "".join(f"{id}\n" for id in ids).encode("ascii"))


def load_revoked(data_dir: Path) -> list[str]:
    """The ids in either copy. Raises Refused when a file is there and cannot be read: they would get in again.

    A line that is no id is left out, loudly.
    """
    return list(dict.fromkeys(id for name in COPIES for id in _load(data_dir / name)))


def repair_revoked(data_dir: Path, ids: list[str]) -> None:
    """Write the copies again unless both have these ids. A failure is logged: the next start tries again."""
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
            log.error("%s, line %d is no id and is left out", path, number)
    return [line for line in lines if ID.fullmatch(line)]
