"""Reads a mirror's rows from this node's ledger."""

import functools
import itertools
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from operator import attrgetter, methodcaller
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets.rows import BUCKET, VERSION_KINDS
from p2pfs.ledger.bulk import pages
from p2pfs.ledger.rows import MAX_SEQ, MIN_VERSION, MIRROR, MIRRORED, Row, RowKey, prefix_end, value_of
from p2pfs.ledger.storage.reader import LedgerReader, LedgerUsage
from p2pfs.mirror import point_in_time
from p2pfs.mirror.records import (
    CHECKPOINT,
    EVERYWHERE,
    FAILED,
    PROGRESS,
    PROMOTED,
    REQUESTS,
    RETAINED,
    Checkpoint,
    Failure,
    Mirror,
    Progress,
    Requests,
    load_record,
)
from p2pfs.restore.pin_rows import PIN

PAGE_ROWS = 100
"""Small, because the 256 groups of pins are read side by side."""
Read = Callable[[Callable[[LedgerReader], Any]], Any]
BY_NAME = attrgetter("row_key.key")


class Totals(NamedTuple):
    """How much a copy has."""

    objects: int
    pins: int
    bytes: int
    retained: int
    retained_bytes: int
    failed: dict[str, int]
    """By group."""


class MirrorView:
    """One mirror. Unless stated, rows have the keys that they have at the source. All methods raise Unready."""

    def __init__(self, read: Read, name: str) -> None:
        """`read` runs a query. Raises NotFound."""
        self.read = read
        if (row := self.row(RowKey(MIRROR, "", name))) is None:
            raise errors.NotFound(f"there is no mirror {name[:80]!r}; p2pfs-cli mirror ls lists them")
        self.mirror = load_record(Mirror, row)
        self.progress_key, self.requests_key = RowKey(self.mirror.kind(PROGRESS)), RowKey(self.mirror.kind(REQUESTS))
        progress = self.row(self.progress_key)
        self.progress = load_record(Progress, progress)
        self.seen = {it.row_key: it.seq for it in (row, progress) if it}
        """The rows on which this view rests."""
        self.requests = load_record(Requests, self.row(self.requests_key))
        self.buckets = {it.row_key.key for it in self.stored(MIRRORED) if value_of(it)["mirror"] == name}
        """The buckets that it has claimed, including those that the source has deleted."""

    @functools.cached_property
    def promoted(self) -> dict[str, int]:
        """The buckets whose versions are retained when they change, each with the `seq` of its marker."""
        return {it.row_key.key: it.seq for it in self.stored(PROMOTED) if value_of(it)["mirror"] == self.mirror.name}

    @property
    def has_alert(self) -> bool:
        """Whether a mass deletion has yet to be acknowledged."""
        return self.progress.alerts > self.requests.acknowledged and self.mirror.state == "following"

    def require_state(self, *states: str) -> None:
        """Raise Refused unless the mirror is in one of these states."""
        if self.mirror.state not in states:
            raise errors.Refused(f"the mirror {self.mirror.name} is {self.mirror.state}")

    def row(self, local_key: RowKey) -> Row | None:
        """Return any row of the ledger."""
        row: Row | None = self.read(methodcaller("row", local_key))
        return row

    def stored(self, local_kind: str, group: str = "", prefix: str = "") -> Iterator[Row]:
        """Yield any rows of the ledger, with the keys that they have here."""
        return itertools.chain.from_iterable(pages(
            lambda after: self.read(methodcaller("after", after, PAGE_ROWS, prefix_end(prefix))),
            RowKey(local_kind, group, prefix, MIN_VERSION),
        ))

    def groups(self, kind_prefix: str) -> dict[tuple[str, str], LedgerUsage]:
        """Return the local kinds and groups in which the mirror has rows of its own."""
        start = self.mirror.kind(kind_prefix)
        return {it: usage for it, usage in self.read(LedgerReader.usage_by_bucket).items() if it[0].startswith(start)}

    def own_rows(self, kind_prefix: str) -> Iterator[Row]:
        """Yield the rows of those groups, with the keys that they have here."""
        return itertools.chain.from_iterable(itertools.starmap(self.stored, self.groups(kind_prefix)))

    def scan(self, kind: str, group: str = "", prefix: str = "") -> Iterator[Row]:
        """Yield the current copy of one kind and group."""
        for row in self.stored(self.mirror.local_key(RowKey(kind)).kind, group, prefix):
            yield row._replace(row_key=row.row_key._replace(kind=kind))

    def lookup(self, row_keys: Iterable[RowKey]) -> dict[RowKey, Row]:
        """Return the current copies of those of these rows that have one."""
        names = {self.mirror.local_key(it): it for it in row_keys}
        found = self.read(methodcaller("rows_at", names))
        return {names[it]: row._replace(row_key=names[it]) for it, row in found.items()}

    def failures(self) -> Iterator[tuple[RowKey, str]]:
        """Yield the rows that could not be copied, with the reasons."""
        for row in self.own_rows(FAILED):
            failure = load_record(Failure, row)
            yield failure.source_key(row.row_key), failure.reason

    def failed_rows(self, kind: str, group: str) -> Iterator[Row]:
        """Yield a tombstone for each row of one kind and group that could not be copied, in order."""
        stored = self.own_rows(FAILED) if kind == BUCKET else self.stored(self.mirror.kind(FAILED), group)
        for _, rows in itertools.groupby(stored, BY_NAME):
            row_keys = sorted(load_record(Failure, row).source_key(row.row_key) for row in rows)
            yield from (Row(it, 0, None) for it in row_keys if it.kind == kind)

    def stored_failures(self, row_keys: Iterable[RowKey]) -> dict[RowKey, str | None]:
        """Return the values of the failures of these rows, by `Mirror.failure_key`."""
        rows = self.read(methodcaller("rows_at", list(map(self.mirror.failure_key, row_keys))))
        return {row_key: row.value for row_key, row in rows.items()}

    def totals(self) -> Totals:
        """Count the copy, without reading it."""
        usage, kind = self.read(LedgerReader.usage_by_bucket), self.mirror.kind
        objects = [it for (name, bucket), it in usage.items() if name in VERSION_KINDS and bucket in self.buckets]
        pins = [it for (name, _), it in usage.items() if name == kind(PIN)]
        retained = [it for (name, _), it in usage.items() if name.startswith(kind(RETAINED))]
        return Totals(
            sum(it.rows for it in objects), sum(it.rows for it in pins), sum(it.bytes for it in (*objects, *pins)),
            sum(it.rows for it in retained), sum(it.bytes for it in retained),
            {group: it.rows for (name, group), it in usage.items() if name == kind(FAILED)},
        )

    def checkpoints(self) -> Iterator[Checkpoint]:
        """Yield the checkpoints, newest first."""
        return (load_record(Checkpoint, row) for row in self.stored(self.mirror.kind(CHECKPOINT)))

    def checkpoint_key(self, epoch: int) -> RowKey:
        """Return the key of a checkpoint's row."""
        return RowKey(self.mirror.kind(CHECKPOINT), version=-epoch)

    def checkpoint_before(self, epoch: int) -> Checkpoint | None:
        """Return the last state without the changes of an epoch."""
        rows = self.read(methodcaller("after", self.checkpoint_key(epoch), 1))
        return load_record(Checkpoint, rows[0]) if rows else None

    def choose(self, as_of_ms: int | None, is_incomplete: bool, groups: Collection[str] | None = None) -> Checkpoint:
        """Return the last state up to a time. Raises NotFound, and Refused if it has gaps in these groups."""
        def has_gaps(it: Checkpoint) -> bool:
            return any(groups is None or gap == EVERYWHERE or gap in groups for gap in it.gaps)

        earlier = (it for it in self.checkpoints() if it.at_ms <= (MAX_SEQ - 1 if as_of_ms is None else as_of_ms))
        if (chosen := next(earlier, None)) is None:
            oldest = min((it.at_ms for it in self.checkpoints() if it.at_ms < MAX_SEQ), default=None)
            raise errors.NotFound(
                f"the oldest state that {self.mirror.name} has is of {as_of_text(oldest)}" if oldest else
                f"the history of {self.mirror.name} has expired" if self.mirror.state == "promoted" else
                f"{self.mirror.name} has no complete state; --incomplete takes what has arrived"
            )
        if 0 < chosen.until_ms <= (as_of_ms or 0):
            raise errors.NotFound(f"that state is no longer retained; an earlier one is of {as_of_text(chosen.at_ms)}")
        if has_gaps(chosen) and not is_incomplete:
            whole = next(itertools.filterfalse(has_gaps, earlier), None)
            raise errors.Refused(
                f"not everything of {as_of_text(chosen.at_ms)} could be copied; --incomplete takes what has arrived"
                + (f", and --as-of={as_of_text(whole.at_ms)} the last complete state" if whole else "")
            )
        return chosen

    def histories(
        self, kinds: Collection[str], groups: Iterable[str] = ("",), prefix: str = ""
    ) -> Iterator[tuple[list[Row], list[Row]]]:
        """Yield each key's current rows, and its retained ones."""
        pairs = list(itertools.product(kinds, groups))
        current = [self.scan(kind, group, prefix) for kind, group in pairs]
        retained = [self.stored(self.mirror.kind(RETAINED + kind), group, prefix) for kind, group in pairs]
        for found in point_in_time.joined([*current, *retained], BY_NAME):
            yield list(itertools.chain(*found[: len(pairs)])), list(itertools.chain(*found[len(pairs) :]))

    def states(
        self, epoch: int, kinds: Collection[str], groups: Iterable[str] = ("",), prefix: str = ""
    ) -> Iterator[tuple[list[Row], list[Row]]]:
        """Yield each key's rows as they are now, and as they were at a checkpoint."""
        for now, retained in self.histories(kinds, groups, prefix):
            if kinds == VERSION_KINDS:
                yield now, point_in_time.arranged(point_in_time.as_of(epoch, self._copied(now), retained))
            else:
                yield now, point_in_time.as_of(epoch, now, retained)

    def _copied(self, versions: list[Row]) -> list[Row]:
        """Leave out what clients have written since the promotion."""
        if self.mirror.state != "promoted":
            return versions
        # Up to 0.8, a promotion left no marker.
        return [
            it for it in versions
            if (it.seq <= seq if (seq := self.promoted.get(it.row_key.bucket)) else "arrived" in value_of(it))
        ]


def as_of_text(at_ms: int) -> str:
    """Format a time so that `--as-of` finds exactly its state."""
    return f"{time.strftime('%Y-%m-%dT%H:%M:%S', time.gmtime(at_ms // 1000))}.{at_ms % 1000:03}Z"
