"""What exports, imports and the commands for conflicts answer."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple


class RowResult(NamedTuple):
    """What became of one bucket, access key, object or version."""

    kind: str
    """`bucket`, `key` (an access key), `object`, `version`; of conflicts also `upload` and `part`."""
    name: str
    version_id: str
    outcome: str
    """The name of a count in `Merged`."""
    reason: str = ""
    displaced: int = 0


OnRow = Callable[[RowResult], None]


class Exported(NamedTuple):
    """An export of all buckets."""

    path: str
    buckets: int
    access_keys: int
    objects: int
    versions: int
    """Earlier versions and delete markers."""
    new_blocks: int
    new_bytes: int
    missing: int
    """Objects and versions whose content could not be read from the cluster."""
    removed_exports: int
    removed_bytes: int
    warnings: list[str]


class Merged(NamedTuple):
    """An import, or a restore or discard of conflicts: the number of rows by their outcome."""

    restored: int = 0
    replaced: int = 0
    """Written in the place of something else."""
    removed: int = 0
    unchanged: int = 0
    """The cluster had it already."""
    discarded: int = 0
    kept: int = 0
    """Not written, because the cluster has something newer, locked or different."""
    skipped: int = 0
    """Not written for another reason."""
    missing: int = 0
    """Not written, because blocks are missing."""
    displaced: int = 0
    """Rows that were replaced or removed, and are now conflicts of the history `displaced_history`."""
    displaced_history: str = ""
    ignored_lines: int = 0
    """At the end of a node's second copy, behind its last checkpoint."""


class Conflict(NamedTuple):
    """An acknowledged change that only a discarded history had."""

    history: str
    kind: str
    name: str
    version_id: str
    change: str
    """`write`, `delete-marker` or `remove`."""
    cid: str | None
    size: int
    written: float | None


class Leader(NamedTuple):
    """The node that orders changes of buckets."""

    id: str
    name: str
