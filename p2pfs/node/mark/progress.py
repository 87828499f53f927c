"""Saves how far a long mark has come, so that it goes on after a restart. In any doubt, it starts over."""

from __future__ import annotations

import contextlib
import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from p2pfs.node.meta.gc_roots import Position
from p2pfs.store.blocks.live_table import Flushed
from p2pfs.store.json_checksum import add_checksum, has_valid_checksum

VERSION = 1


@dataclass
class MarkProgress:
    """A mark reads the catalog's pins, then the ledger's rows, and then the removed content."""

    since_ms: int
    """Content removed before this time is not retained."""
    began_at: float
    """A Unix time."""
    table: str
    """The name of the live table's directory."""
    begin: Position | None
    pins: int = 0
    last_pin: dict[str, Any] | None = None
    seq: int | None = None
    """The last change whose rows are marked. None while the catalog is read."""
    files: str = ""
    """See `GcRoots.files`."""
    reached: Position | None = None
    flushed: Flushed | None = None

    def save(self, path: Path) -> None:
        """Nothing is synced: after a power cut, a checksum may fail. Never raises."""
        with contextlib.suppress(OSError):
            (new := path.with_suffix(".new")).write_bytes(add_checksum(json.dumps({VERSION: asdict(self)}).encode()))
            new.replace(path)


def load(path: Path, position: Position | None, files: str) -> MarkProgress | None:
    """Return the saved progress if the roots have only moved on since, and remove it otherwise."""
    with contextlib.suppress(OSError, KeyError):
        if has_valid_checksum(line := path.read_bytes()):
            fields = json.loads(line)[str(VERSION)]
            begin, reached = Position(*fields.pop("begin")), Position(*fields.pop("reached"))
            if position and files and fields["files"] == files and reached.leads_to(position):
                return MarkProgress(begin=begin, **fields)
    remove(path)
    return None


def remove(path: Path) -> None:
    """Never raises."""
    with contextlib.suppress(OSError):
        path.unlink()
