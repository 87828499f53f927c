"""Result types of exports, imports and conflict operations."""

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.restore.verbs import RowResult

OnRow = Callable[[RowResult], None]


class Exported(NamedTuple):
    """The result of exporting all buckets."""

    path: str
    buckets: int
    access_keys: int
    objects: int
    versions: int
    """Earlier versions and delete markers."""
    new_blocks: int
    new_bytes: int
    missing: int
    """Objects, versions and pins whose content could not be read from the cluster."""
    removed_exports: int
    removed_bytes: int
    warnings: list[str]
    master_keys: list[str] | None = None
    """The fingerprints of the master keys that its encrypted objects need. The backup does not have these keys."""
    pins: int | None = None
    """Including earlier versions."""
    replaced_blocks: int | None = None
    """The blocks that were damaged in the backup, and were fetched again."""


class Merged(NamedTuple):
    """Row counts by outcome, for an import or for restoring or discarding conflicts."""

    restored: int = 0
    replaced: int = 0
    """Written over a different row."""
    removed: int = 0
    unchanged: int = 0
    """Already present in the cluster."""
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
    """Lines after the last checkpoint of a node's ledger journal."""
    kept_settings: int = 0
    """The buckets whose settings an import was to restore, and did not. Their rows also count as `kept`. One that
    differs only in its tags, notifications or quota counts only there."""
