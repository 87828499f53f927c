"""Finds what lifecycle rules remove from one bucket, as transactions that fail if a row has changed meanwhile."""

from __future__ import annotations

import collections
import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence
from operator import methodcaller

from p2pfs import errors
from p2pfs.core.buckets.lifecycle import (
    DAY_MS,
    Rule,
    active_rules,
    due_ms,
    expiration_ms,
    is_noncurrent_due,
    removes_markers,
    removes_noncurrent,
    removes_surplus,
)
from p2pfs.core.buckets.rows import OBJECT, PART, UPLOAD, VERSION, BucketInfo, Object, object_of, upload_id
from p2pfs.core.buckets.transactions import KeyState, delete
from p2pfs.core.meta.ledger import MIN_VERSION, Row, RowKey, Txn, prefix_end
from p2pfs.node.meta.ledger_bulk import row_pages, scan_rows
from p2pfs.node.meta.raft_node import RaftNode
from p2pfs.store.meta.ledger_reader import LedgerReader

PAGE = 500
FOLLOWED_VERSIONS = 20
"""After a write to a key, this many of its versions beyond the kept ones are judged by their age."""
ABORT_DAYS = 7
"""Days after which a multipart upload is aborted, unless a rule of its bucket says otherwise."""
MAX_WITNESSES = 101
"""Limit on the kept versions that a removal checks. Amazon S3 keeps up to 100."""

Step = Iterator[Txn]
"""Transactions that do not depend on each other. They are read lazily, once those of earlier steps are committed."""
Histories = Iterator[tuple[Row | None, Iterator[Row]]]
"""Each key's current version or None, and its older versions and markers, newest first."""
KeyRange = tuple[str, str | None]


class Expiry:
    """The rules of a bucket at one time."""

    def __init__(self, raft_node: RaftNode, bucket: BucketInfo, now_ms: int) -> None:
        self._raft_node = raft_node
        self._bucket = bucket
        self._now_ms = now_ms
        self.rules = active_rules(bucket.lifecycle)

    def of_all(self) -> Iterator[Step]:
        """Yield the steps for the whole bucket. A rule for `tmp/` reads no other rows."""
        for rule in self.rules:
            keys = rule["prefix"], prefix_end(rule["prefix"])
            if "expire_days" in rule or 0 < rule.get("expire_at", 0) <= self._now_ms:
                yield self._objects([rule], self._rows(OBJECT, keys))
            if removes_noncurrent(rule):
                yield self._noncurrent(rule, self._histories(keys))
            if removes_markers(rule):
                yield self._markers(rule, self._histories(keys))
        yield self._uploads()
        yield self._parts()

    def of_changes(self, changes: Sequence[Row]) -> Iterator[Step]:
        """Yield the steps for what these rows and tombstones have made due. Age makes things due only at midnight."""
        yield self._objects(self.rules, [it for it in changes if it.row_key.kind == OBJECT and it.value])
        for rule in self.rules if self._bucket.versioning else ():
            keys = sorted({it.row_key.key for it in changes if it.row_key.key.startswith(rule["prefix"])})
            if removes_noncurrent(rule):
                limit = min(rule.get("old_kept", 0), MAX_WITNESSES) + FOLLOWED_VERSIONS
                yield self._noncurrent(rule, self._newest(keys, limit, goes_on=removes_surplus(rule)))
            if removes_markers(rule):
                yield self._markers(rule, self._newest(keys, 2, goes_on=False))

    def _objects(self, rules: Sequence[Rule], rows: Iterable[Row]) -> Step:
        """Expire the objects older than a rule's days, or all matching objects once its date has passed."""
        for row in rows:
            obj = _dated(row)
            if any((at_ms := expiration_ms(rule, obj)) is not None and at_ms <= self._now_ms for rule in rules):
                older = functools.partial(self._older, obj.key)
                yield delete(KeyState.of(self._bucket, obj.key, obj, older, row.value), self._now_ms).txn

    def _older(self, key: str, before: int) -> Iterator[Object]:
        after = RowKey(VERSION, self._bucket.name, key, -before)
        return map(object_of, scan_rows(self._raft_node, PAGE, after, key + "\0"))

    def _noncurrent(self, rule: Rule, histories: Histories) -> Step:
        """Remove versions that have been noncurrent for too long, except the newest `old_kept` and locked ones."""
        for newest, older in histories:
            versions = itertools.chain([newest] if newest else [], older)
            kept = collections.deque(itertools.islice(versions, rule.get("old_kept", 0) + 1), MAX_WITNESSES)
            for successor, row in itertools.pairwise(itertools.chain([kept[-1]], versions)):
                if is_noncurrent_due(rule, _dated(row), _dated(successor), self._now_ms):
                    yield self._removal(row, _witnesses(list(kept)))

    def _markers(self, rule: Rule, histories: Histories) -> Step:
        """Remove delete markers that no longer hide any version, at once or when they are as old as the rule's days."""
        for newest, older in histories:
            first, *others = itertools.islice(older, 2)
            is_lone = newest is None and not others and not _dated(first).cid
            if is_lone and (rule["expire_marks"] or due_ms(_dated(first).at, rule["expire_days"]) <= self._now_ms):
                yield self._removal(first)

    def _newest(self, keys: list[str], limit: int, goes_on: bool) -> Histories:
        """Read the first `limit` versions of each key in one job. If it `goes_on`, the others follow lazily."""
        def read(reader: LedgerReader) -> list[tuple[Row | None, list[Row]]]:
            with reader.read_transaction():
                pages = {key: reader.after(RowKey(VERSION, name, key, MIN_VERSION), limit, key + "\0") for key in keys}
                return [(reader.row(RowKey(OBJECT, name, key)), page) for key, page in pages.items() if page]

        name = self._bucket.name
        for current, page in self._raft_node.read(read):
            last = page[-1].row_key
            rest = scan_rows(self._raft_node, PAGE, last, last.key + "\0") if goes_on and len(page) == limit else ()
            yield current, itertools.chain(page, rest)

    def _histories(self, keys: KeyRange) -> Histories:
        name, current = self._bucket.name, dict[RowKey, Row]()

        def rows() -> Iterator[Row]:
            nonlocal current
            for page in row_pages(self._raft_node, RowKey(VERSION, name, keys[0], MIN_VERSION), PAGE, keys[1]):
                wanted = {RowKey(OBJECT, name, it.row_key.key) for it in page}
                current = self._raft_node.read(methodcaller("rows_at", wanted))
                yield from page

        for key, older in itertools.groupby(rows(), lambda row: row.row_key.key):
            yield current.get(RowKey(OBJECT, name, key)), older

    def _uploads(self) -> Step:
        for row in self._rows(UPLOAD):
            days = min((
                rule["abort_days"] for rule in self.rules
                if rule.get("abort_days") and row.row_key.key.startswith(rule["prefix"])
            ), default=ABORT_DAYS)
            if due_ms(_dated(row).at, days) <= self._now_ms:
                yield self._removal(row)

    def _parts(self) -> Step:
        """Remove the parts that belong to no upload."""
        active = {upload_id(row.row_key.version) for row in self._rows(UPLOAD)}
        cutoff_ms = self._now_ms - DAY_MS  # spares the parts of uploads that began after that scan
        for row in self._rows(PART):
            if row.row_key.key not in active and _dated(row).at < cutoff_ms:
                yield self._removal(row)

    def _removal(self, row: Row, witnesses: Sequence[Row] = ()) -> Txn:
        seen = *((it.row_key, it.seq) for it in (row, *witnesses)), (self._bucket.row_key, self._bucket.seq)
        return Txn(((row.row_key, None),), seen)

    def _rows(self, kind: str, keys: KeyRange = ("", None)) -> Iterator[Row]:
        return scan_rows(self._raft_node, PAGE, RowKey(kind, self._bucket.name, keys[0], MIN_VERSION), keys[1])


def _witnesses(kept: list[Row]) -> list[Row]:
    """Return the rows that must not change for an older version to stay surplus: a client may delete newer ones.

    A busy key's current version is left out if possible. Deleting it moves the next one, unless that is a marker.
    """
    return kept[1:] if kept[0].row_key.kind == OBJECT and (len(kept) == 1 or _dated(kept[1]).cid) else kept


def _dated(row: Row) -> Object:
    """Decode a row. Raises Corrupt if it has no time, which would make it older than every rule."""
    if not (obj := object_of(row)).at:
        raise errors.Corrupt(f"the row of {row.row_key.bucket}/{row.row_key.key[:200]} has no time")
    return obj
