"""The ledger rows of a mirror (docs/internals/STORE.md#mirrors).

Objects and versions are ordinary rows, so that S3 reads them. Pins, access keys and bucket settings are kept under
kinds of the mirror's own, where they have no effect.
"""

import fnmatch
from typing import Literal, NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import BUCKET, VERSION_KINDS, dump_value
from p2pfs.formats.json_records import decode, encode
from p2pfs.ledger.rows import MIRROR, Row, RowKey, value_of
from p2pfs.mirror.mass_deletion import LossWindow
from p2pfs.restore.ledger_merge import Scope
from p2pfs.restore.pin_rows import PIN, distinct

PROGRESS, REQUESTS, CHECKPOINT, FAILED = "progress", "requests", "checkpoint", "failed"
RETAINED = "retained-"
"""Followed by a kind: the rows that the source has replaced or deleted."""
FOLLOWER = f"{MIRROR}-follower"
PROMOTED = f"{MIRROR}-promoted"
"""Marks a promoted bucket. The versions that are no later than this row are still as the mirror left them."""
EVERYWHERE = "*"
MAX_GAPS = 100


class Mirror(NamedTuple):
    """A mirror's settings. Whoever writes its copy requires this row to be unchanged."""

    name: str
    source: str
    credentials: str
    """A JSON object, encrypted like the secret of an access key."""
    created_ms: int
    retain_s: float
    interval_s: float
    rate: int = 0
    """Bytes per second, or 0 for no limit."""
    only: tuple[str, ...] = ()
    state: Literal["adopting", "following", "promoting", "promoted", "removing"] = "following"
    promoted_epoch: int = 0

    @property
    def row_key(self) -> RowKey:
        """The key of its own row."""
        return RowKey(MIRROR, "", self.name)

    @property
    def is_s3(self) -> bool:
        """Whether the source is an S3 server instead of a cluster."""
        return "://" in self.source

    def kind(self, name: str) -> str:
        """Return a kind that belongs to this mirror."""
        return f"{MIRROR}:{self.name}:{name}"

    def local_key(self, row_key: RowKey) -> RowKey:
        """Return where a row of the source is kept."""
        return row_key if row_key.kind in VERSION_KINDS else row_key._replace(kind=self.kind(row_key.kind))

    def promoted_key(self, bucket: str) -> RowKey:
        """Return the key of the row that marks a bucket as promoted by this mirror."""
        return RowKey(PROMOTED, "", bucket, distinct(self.name))

    def failure_key(self, row_key: RowKey) -> RowKey:
        """Return where it is recorded that a row of the source could not be copied."""
        return RowKey(self.kind(FAILED), group_of(row_key), row_key.key, distinct(row_key.kind, row_key.version))

    def selects(self, row_key: RowKey) -> bool:
        """Return whether a row of the source is wanted. Access keys are only part of a whole copy."""
        if not self.only:
            return True
        if row_key.kind == PIN:
            return any(fnmatch.fnmatchcase(row_key.key, it) for it in self.only if not it.startswith(SCHEME))
        scopes = [Scope.parse(it) for it in self.only if it.startswith(SCHEME)]
        return any(it.bucket == row_key.key if row_key.kind == BUCKET else it.includes(row_key) for it in scopes)


class Progress(NamedTuple):
    """How far a copy is. It is written in the same transactions as the copy. All times are the mirror's."""

    epoch: int
    """Identifies the next checkpoint. Rows carry it as `arrived`. It is a time, so that no two mirrors reuse one."""
    has_changes: bool = True
    """Whether the copy differs from the last checkpoint."""
    complete_ms: int = 0
    """The copy has all that the source had at this time."""
    compared_ms: int = 0
    """When everything was last compared. While it is 0, the cursor means nothing."""
    cursor: tuple[int, int] = (0, 0)
    scope: int = 0
    """A hash of the source and the selection for which the cursor holds."""
    is_final: bool = False
    """Whether a promotion has made a checkpoint of all that arrived."""
    losses: tuple[LossWindow, ...] = ()
    alerts: int = 0
    """The number of mass deletions so far."""
    intact_epoch: int = 0
    """The last checkpoint before the losses of the open alert."""
    served: int = 0
    """The last request after which a round has ended."""
    finished: int = 0
    """Likewise, for the rounds that no error has stopped."""
    error: str = ""
    received_bytes: int = 0
    repaired: int = 0
    """The rows whose content the last verification had to fetch again."""
    omitted: tuple[str, ...] = ()
    """Describes what the source has and p2pfs cannot keep."""


class Requests(NamedTuple):
    """What operators have asked of a mirror."""

    last: int = 0
    verify: int = 0
    """The last request that was for a verification."""
    acknowledged: int = 0
    """The value of `Progress.alerts` at the last acknowledgement."""


class Checkpoint(NamedTuple):
    """The end of a round that changed the copy: a state that the source had, except in the `gaps`."""

    epoch: int
    at_ms: int
    """When the source had that state, at the latest."""
    closed_ms: int
    """When all of it had arrived."""
    gaps: tuple[str, ...] = ()
    """The groups in which rows could not be copied, or EVERYWHERE."""
    until_ms: int = 0
    """The time of the next state, if that one is no longer retained."""


class Failure(NamedTuple):
    """A row of the source that could not be copied."""

    kind: str
    version: int
    reason: str

    def source_key(self, stored: RowKey) -> RowKey:
        """The inverse of `Mirror.failure_key`."""
        return RowKey(self.kind, "" if self.kind == BUCKET else stored.bucket, stored.key, self.version)


class Follower(NamedTuple):
    """At a source: what a mirror has reported."""

    name: str
    complete_ms: int
    condition: str = ""
    """Empty from a mirror older than 0.10."""
    only: tuple[str, ...] = ()


def group_of(row_key: RowKey) -> str:
    """Return a row's bucket, a pin's partition, or "" for an access key."""
    return row_key.key if row_key.kind == BUCKET else row_key.bucket


def dump_record(record: object) -> str:
    """Encode a record as a row's value."""
    return dump_value(encode(record))


def load_record[R](shape: type[R], row: Row | None) -> R:
    """Decode a row's value. A missing row has the defaults. Raises Corrupt."""
    return decode(shape, value_of(row) if row else {}, error=errors.Corrupt)
