"""Writes a mirror's copy. Nothing else does, and it retains every row that it replaces."""

import collections
import itertools
import logging
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import batched
from typing import Any

from p2pfs import errors, green
from p2pfs.base.rate_limit import RateLimit
from p2pfs.buckets.lifecycle import Rule, active_rules
from p2pfs.buckets.mirror_write_guard import MIRROR_ORIGIN, claim_key
from p2pfs.buckets.rows import BUCKET, OBJECT, VERSION_KINDS, bucket_row_key, dump_value
from p2pfs.formats.problems import printable_text
from p2pfs.ledger.rows import ABSENT, EXISTS, Row, RowKey, Txn, value_of, weight
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.mirror import point_in_time
from p2pfs.mirror.copy_reader import MirrorView
from p2pfs.mirror.mass_deletion import content_epoch, expires_early, keeps_content, newly_due, windows_after_round
from p2pfs.mirror.node_services import MirrorSite
from p2pfs.mirror.records import EVERYWHERE, MAX_GAPS, PROMOTED, Checkpoint, Failure, dump_record
from p2pfs.mirror.source_rows import source_fields, standby_settings

log = logging.getLogger(__name__)

BATCH_ROWS = 200
BATCH_BYTES = 160 * 1024
MAX_BUCKETS = 10_000
MAX_HELD_BYTES = 2**61
"""Keeps a source from overflowing the ledger's sums with invented sizes."""
HUGE_BYTES = 2**40
"""Larger rows may fill only half of that, so that they cannot crowd out the others."""


class Superseded(errors.Unready):
    """Someone else has changed the mirror or one of its rows, so this `Copy` must not be used any more."""


class Copy(MirrorView):
    """A mirror's copy, for one round or command. Several greenlets may use it.

    The writing methods raise Superseded, Unreachable and NoSpace. After any of these, open another one.
    """

    def __init__(self, site: MirrorSite, name: str) -> None:
        site.ledger.proposer.refresh()
        super().__init__(site.ledger.raft_node.read, name)
        self.site = site
        self._lock = green.Semaphore(1)
        self._limit = RateLimit(self.mirror.rate, self.mirror.rate // 10) if self.mirror.rate else None
        self._rows: dict[RowKey, str | None] = {}
        self._expected: dict[RowKey, int] = {}
        self._weight = 0
        self._promotions = collections.Counter(it.row_key.key for it in self.stored(PROMOTED))
        """By bucket, how many promoted mirrors may retain a version that is replaced."""
        self._held_bytes: int | None = None
        self._lifecycle: dict[str, list[Rule]] = {}
        self._error: errors.P2pfsError | None = None

    def note(self, **progress: Any) -> None:
        """Change fields of the progress. They are saved with the next write."""
        self.progress = self.progress._replace(**progress)

    def receive(self, size: int) -> None:
        """Count bytes that are about to be read from the source, and wait as the rate limit demands."""
        self.note(received_bytes=self.progress.received_bytes + size)
        if self._limit and (wait_s := self._limit.reserve(time.monotonic(), size)):
            green.sleep(wait_s)

    def write(self, rows: Iterable[Row]) -> None:
        """Apply `checked` rows and tombstones with distinct keys, and forget their failures.

        Their content must be durable, as their `replicas` and `coding` say. Objects need their bucket to be written.
        """
        for batch in batched(rows, BATCH_ROWS):
            with self._lock:
                row_keys = [it.row_key for it in batch]
                current, failures = self.lookup(row_keys), self.stored_failures(row_keys)
                for row in batch:
                    self._set_failure(row.row_key, failures, self._write(row, current.get(row.row_key)))
                self._flush()

    def fail(self, reasons: Mapping[RowKey, str]) -> None:
        """Record why rows cannot be copied. Their earlier copies stay."""
        for batch in batched(reasons, BATCH_ROWS):
            with self._lock:
                failures = self.stored_failures(batch)
                for row_key in batch:
                    self._set_failure(row_key, failures, reasons[row_key] or "the source gave no reason")
                self._flush()

    def end_round(self, at_ms: int, complete_ms: int | None, is_whole: bool = True) -> None:
        """Record that the copy is what the source had at some time from `complete_ms` to `at_ms`, but for failures."""
        if self.progress.has_changes and self.mirror.state == "following":
            self.fail(dict.fromkeys(self._orphaned(), "the source has objects in this bucket, but not the bucket"))
        totals, now_ms, epoch = self.totals(), self.site.clock.stamp_ms(), self.progress.epoch
        gaps = tuple(totals.failed) if is_whole and len(totals.failed) <= MAX_GAPS else (EVERYWHERE,)
        if any(it.lost_rows for it in self.progress.losses) and not totals.objects + totals.pins:
            self._raise_alert()
        if self.progress.has_changes:
            self._put(self.checkpoint_key(epoch), dump_record(Checkpoint(epoch, at_ms, now_ms, gaps)))
            self.note(epoch=max(epoch + 1, now_ms), has_changes=False)
        if complete_ms and not gaps:
            self.note(complete_ms=complete_ms)
        self.note(losses=windows_after_round(
            self.progress.losses, now_ms, self.progress.epoch - 1, totals.objects + totals.pins, totals.bytes
        ))
        self.commit()

    def change_settings(self, **settings: Any) -> None:
        """Change the mirror's own row."""
        self.mirror = self.mirror._replace(**settings)
        self.commit({self.mirror.row_key: dump_record(self.mirror)})

    def stop(self, **settings: Any) -> None:
        """Change the mirror's own row, whatever a round has written meanwhile. That supersedes every `Copy`."""
        mirror = self.mirror._replace(**settings)
        seen = [(mirror.row_key, self.seen[mirror.row_key])]
        if 0 < mirror.promoted_epoch < self.progress.epoch and mirror.state == "promoting":  # it may have just expired
            seen.append((self.checkpoint_key(mirror.promoted_epoch), EXISTS))
        if isinstance(
            self.site.ledger.proposer.commit(Txn(((mirror.row_key, dump_record(mirror)),), (*seen,))), RowKey
        ):
            raise Superseded(f"the mirror {mirror.name} was changed meanwhile; try again")

    def amend(self, checkpoint: Checkpoint) -> None:
        """Replace a checkpoint's row. It goes without the progress, because a full disk takes only one such row."""
        row_key = self.checkpoint_key(checkpoint.epoch)
        change = Txn(((row_key, dump_record(checkpoint)),), (*self.seen.items(), (row_key, EXISTS)))
        if isinstance(self.site.ledger.proposer.commit(change), RowKey):
            raise Superseded(f"the mirror {self.mirror.name} was changed meanwhile; try again")
        self.site.ledger.proposer.sync()

    def erase(self, local_keys: Iterable[RowKey]) -> Iterator[None]:
        """Delete rows for good, yielding now and then."""
        return self.rewrite(zip(local_keys, itertools.repeat(None)))

    def rewrite(self, local_rows: Iterable[tuple[RowKey, str | None]]) -> Iterator[None]:
        """Write rows without retaining what they replace, yielding now and then."""
        for batch in batched(local_rows, BATCH_ROWS):
            current = self.lookup(it for it, _ in batch if it.kind in VERSION_KINDS and it.bucket in self._promotions)
            for row_key, value in batch:
                self._put(row_key, value, current.get(row_key))
                self._flush(BATCH_BYTES)
            self._flush()
            yield

    def commit(self, local_rows: Mapping[RowKey, str | None] | None = None, seen: Sequence[Row] = ()) -> None:
        """Save the progress and these rows in one transaction, provided that `seen` are unchanged."""
        if self._error:  # the progress may count rows that were not written
            raise self._error
        rows = {self.progress_key: dump_record(self.progress), **self._rows, **(local_rows or {})}
        expected = self.seen | self._expected | {it.row_key: it.seq for it in seen}
        self._rows, self._expected, self._weight = {}, {}, 0
        try:
            seq = self.site.ledger.proposer.commit(
                Txn(tuple(rows.items()), tuple(expected.items()), origin=MIRROR_ORIGIN)
            )
            if isinstance(seq, RowKey):
                raise Superseded(f"the mirror {self.mirror.name} was changed meanwhile; try again")
            self.seen.update((it, seq) for it in self.seen if it in rows)
            self.site.ledger.proposer.sync()
        except errors.P2pfsError as error:
            self._error = error
            raise

    def _orphaned(self) -> set[RowKey]:
        used = {bucket for kind, bucket in self.read(LedgerReader.usage_by_bucket) if kind in VERSION_KINDS}
        row_keys = set(map(bucket_row_key, used & self.buckets))
        return row_keys - self.lookup(row_keys).keys()

    def _put(self, local_key: RowKey, value: str | None, replaced: Row | None = None) -> None:
        self._rows[local_key] = value
        self._weight += weight(local_key, value)
        if replaced:  # the leader's copies of it must fit into the same entry
            self._weight += self._promotions[local_key.bucket] * weight(local_key, replaced.value)

    def _flush(self, above: int = 0) -> None:
        if self._weight > above:
            self.commit()

    def _write(self, row: Row, current: Row | None) -> str:
        """Add a row to the transaction, or return why it cannot be copied."""
        row_key, old, new = row.row_key, value_of(current) if current else {}, value_of(row)
        if row_key.kind in VERSION_KINDS and row_key.bucket not in self.buckets:
            return ""
        if source_fields(old) == source_fields(new):
            if "replicas" not in new or old.get("coding") == new.get("coding"):
                return ""
            new |= {"arrived": old.get("arrived", 0), "since": content_epoch(old)}  # the content was stored anew
        elif not self._hold(new.get("size", 0)):
            return "the source claims an impossible total size"
        elif row_key.kind == BUCKET and (reason := self._write_bucket(row_key, new)):
            return reason
        else:
            if current:
                self._put(*point_in_time.retain(self.mirror, current, self.progress.epoch))
                if keeps_content(old, new) and "cid" in old and not self._expires_early(current, row):
                    new["since"] = content_epoch(old)
                else:
                    self._count_loss(old)
            self.note(has_changes=True)
            new["arrived"] = self.progress.epoch
        self._put(self.mirror.local_key(row_key), row.value and dump_value(new), current)
        self._expected[self.mirror.local_key(row_key)] = current.seq if current else ABSENT
        return ""

    def _write_bucket(self, row_key: RowKey, settings: Mapping[str, Any]) -> str:
        if row_key.key not in self.buckets:
            if self.row(claim := claim_key(row_key.key)) or self.row(row_key):
                return "this cluster has another bucket of that name"
            if len(self.buckets) >= MAX_BUCKETS:
                return f"a mirror has at most {MAX_BUCKETS} buckets"
            self._put(claim, dump_value({"mirror": self.mirror.name}))
            self._expected |= {claim: ABSENT, row_key: ABSENT}
            self.buckets.add(row_key.key)
        self._change_rules(row_key.key, active_rules(settings.get("lifecycle", ())))
        self._put(row_key, standby_settings(settings) if settings else None)
        return ""

    def _hold(self, size: int) -> bool:
        """Count the size of a new row, unless the sum would be too large. What expires makes room again."""
        if not size or self.mirror.state != "following":
            return True
        if self._held_bytes is None:
            totals = self.totals()
            self._held_bytes = totals.bytes + totals.retained_bytes
        if fits := self._held_bytes + size <= (MAX_HELD_BYTES // 2 if size > HUGE_BYTES else MAX_HELD_BYTES):
            self._held_bytes += size
        return fits

    def _expires_early(self, old: Row, new: Row) -> bool:
        rules = self._rules(new.row_key.bucket) if new.row_key.kind == OBJECT else []
        return expires_early(old, new, rules, self.site.clock.now_ms())

    def _count_loss(self, old: Mapping[str, Any]) -> None:
        self.note(losses=tuple(it.after_loss(old) for it in self.progress.losses))
        if any(it.is_massive for it in self.progress.losses):
            self._raise_alert()

    def _rules(self, bucket: str) -> list[Rule]:
        if bucket not in self._lifecycle:
            row = self.lookup([row_key := bucket_row_key(bucket)]).get(row_key)
            self._lifecycle[bucket] = active_rules(value_of(row).get("lifecycle", ())) if row else []
        return self._lifecycle[bucket]

    def _change_rules(self, bucket: str, rules: list[Rule]) -> None:
        """Raise the alert for what the rules will delete: the source may be gone before it has applied them."""
        old, self._lifecycle[bucket] = self._rules(bucket), rules
        if self.mirror.state == "following" and any(it not in old for it in rules):
            now_ms = self.site.clock.now_ms()
            for rows, _ in self.histories(VERSION_KINDS, [bucket]):
                for obj in newly_due(point_in_time.arranged(rows), old, rules, now_ms):
                    self.note(losses=tuple(it.after_due(obj.json_fields()) for it in self.progress.losses))
            if any(it.due_rows and it.will_be_massive for it in self.progress.losses):
                self._raise_alert()

    def _raise_alert(self) -> None:
        if self.mirror.state == "following" and not self.has_alert:
            log.warning("the source of the mirror %s is deleting or overwriting much of its data", self.mirror.name)
            self.note(intact_epoch=min(it.epoch for it in self.progress.losses if it.lost_rows or it.due_rows))
        self.note(alerts=self.progress.alerts + 1, losses=tuple(it.after_alert() for it in self.progress.losses))

    def _set_failure(self, row_key: RowKey, before: Mapping[RowKey, str | None], reason: str) -> None:
        failure_key = self.mirror.failure_key(row_key)
        value = dump_record(Failure(row_key.kind, row_key.version, printable_text(reason))) if reason else None
        if value != before.get(failure_key):
            self._put(failure_key, value)
            self.note(has_changes=True)
            if row_key.kind == BUCKET and not reason:  # its objects were passed over
                self.note(compared_ms=0)
        self._flush(BATCH_BYTES)
