"""Finds, lists, writes and removes bucket objects for clients that do not use the S3 gateway."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain
from operator import methodcaller
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets import seals
from p2pfs.core.buckets.names import SCHEME
from p2pfs.core.buckets.transactions import BUCKET, OBJECT, VERSION, OlderVersions, Rows, delete_rows, put_rows
from p2pfs.core.meta.ledger import ABSENT, Row, RowKey, Txn, prefix_end, value_of
from p2pfs.node.meta.ledger_bulk import row_pages
from p2pfs.node.meta.proposer import Proposer, check_quota
from p2pfs.node.meta.raft_node import RaftNode
from p2pfs.store.meta.ledger_reader import LedgerReader

ATTEMPTS = 8
"""Attempts for one change while other writers modify the same key."""
PAGE = 1000
MAX_BATCH_WEIGHT = 200 * 1024
_MIN_VERSION = -(2**63)


class Objects:
    """Access to buckets. Reads see every acknowledged write, and raise Unready if this node cannot guarantee that."""

    def __init__(self, raft_node: RaftNode, proposer: Proposer, stamp_ms: Callable[[], int]) -> None:
        """`stamp_ms` returns the time to record in rows."""
        self._raft_node = raft_node
        self._proposer = proposer
        self._stamp_ms = stamp_ms

    def has_bucket(self, name: str) -> bool:
        """Return whether the bucket exists in the local ledger. Always true after a loss of metadata, since it may."""
        return bool(self._proposer.loss_reason) or self._row(RowKey(BUCKET, "", name)) is not None

    def encrypts(self, name: str) -> bool:
        """Return whether the local ledger has this bucket, with default encryption."""
        row = self._row(RowKey(BUCKET, "", name))
        return row is not None and seals.requires_encryption(value_of(row))

    def bucket(self, name: str) -> Row:
        """Return the bucket's row. Raises NotFound."""
        self._proposer.refresh()
        row = self._row(RowKey(BUCKET, "", name))
        if row is None:
            raise errors.NotFound(f"there is no bucket {name[:63]!r}")
        return row

    def find(self, name: str, key: str) -> Row | None:
        """Return an object's current version, or None. Raises NotFound if the bucket does not exist."""
        self.bucket(name)
        return self._row(RowKey(OBJECT, name, key))

    def find_version(self, name: str, key: str, id: int) -> Row | None:
        """Like `find` for the version with this ID, which may be the current one. A delete marker gives None."""
        row = self.find(name, key)
        if row is None or value_of(row).get("id") != id:
            row = self._row(RowKey(VERSION, name, key, -id))
        return row if row is not None and "cid" in value_of(row) else None

    def buckets(self) -> Iterator[dict[str, Any]]:
        """Yield all buckets in name order, with their usage. The byte count includes older versions."""
        self._proposer.refresh()
        for row in self._scan(RowKey(BUCKET)):
            name = row.row_key.key
            usages = [self._raft_node.read(lambda it, kind=kind: it.usage(kind, name)) for kind in (OBJECT, VERSION)]  # type: ignore[misc]  # noqa: B023 - called at once
            yield {
                "name": name, "objects": usages[0].rows, "bytes": sum(it.bytes for it in usages),
                "created": value_of(row)["at"] / 1000,
            }

    def list_objects(self, name: str, prefix: str = "") -> Iterator[Row]:
        """Yield the objects with a key prefix, in byte order of their keys. Raises NotFound."""
        self.bucket(name)
        first = self._row(RowKey(OBJECT, name, prefix))
        if first is not None:
            yield first
        yield from self._scan(RowKey(OBJECT, name, prefix), prefix_end(prefix))

    def list_versions(self, name: str, prefix: str = "") -> Iterator[Row]:
        """Like `list_objects`, with each key's older versions and delete markers, newest first."""
        self.bucket(name)
        cursor, until = (prefix, _MIN_VERSION), prefix_end(prefix)

        def read_pages(reader: LedgerReader) -> list[list[Row]]:
            # In this order, a version that a write replaces meanwhile is read twice rather than missed.
            starts = RowKey(OBJECT, name, cursor[0], _MIN_VERSION), RowKey(VERSION, name, *cursor)
            return [reader.after(start, PAGE, until) for start in starts]

        while True:
            pages = self._raft_node.read(read_pages)
            end = min((_position(page[-1]) for page in pages if len(page) == PAGE), default=None)
            for position, row in sorted((_position(row), row) for page in pages for row in page):
                if cursor < position and (end is None or position <= end):
                    cursor = position
                    yield row
            if end is None:
                return

    def _scan(self, row_key: RowKey, until: str | None = None) -> Iterator[Row]:
        return chain.from_iterable(row_pages(self._raft_node, row_key, PAGE, until))

    def _row(self, row_key: RowKey) -> Row | None:
        return self._raft_node.read(lambda it: it.row(row_key))

    # --- changes -------------------------------------------------------------------------------------

    def put(self, name: str, key: str, value: dict[str, Any]) -> None:
        """Write `value` as the current version of a key. Raises NotFound, Refused."""
        self.put_all(name, {key: value})

    def put_all(self, name: str, values: dict[str, dict[str, Any]]) -> None:
        """Like `put` for several keys, each in a transaction of its own."""
        def build_rows(key: str, bucket: Row, current: Row | None, older: OlderVersions) -> Rows:
            if "seal" not in values[key] and seals.requires_encryption(value_of(bucket)):
                raise errors.Refused(
                    f"the bucket {name} takes only encrypted objects; store {key[:200]!r} again with p2pfs-cli 0.2 "
                    "or later, or with an S3 client"
                )
            return put_rows(bucket, key, current, older, {"at": self._stamp_ms(), **values[key]})

        self._change(name, list(values), build_rows)

    def remove(self, name: str, key: str) -> None:
        """Remove a key, or add a delete marker if the bucket is versioned. Raises NotFound, Refused."""
        def build_rows(key: str, bucket: Row, current: Row | None, older: OlderVersions) -> Rows:
            if current is None:
                raise errors.NotFound(f"there is no {key[:200]!r} in the bucket {name}")
            return delete_rows(bucket, key, current, older, self._stamp_ms())

        self._change(name, [key], build_rows)

    def _change(
        self, name: str, keys: list[str], build_rows: Callable[[str, Row, Row | None, OlderVersions], Rows]
    ) -> None:
        def transaction(bucket: Row, key: str, current: Row | None) -> Txn:
            def older() -> Iterator[Row]:
                return self._scan(RowKey(VERSION, name, key, _MIN_VERSION), key + "\0")

            preconditions = (
                (bucket.row_key, bucket.seq), (RowKey(OBJECT, name, key), ABSENT if current is None else current.seq)
            )
            return Txn(tuple(build_rows(key, bucket, current, older)), preconditions)

        for _ in range(ATTEMPTS):
            bucket = self.bucket(name)
            row_keys = [RowKey(OBJECT, name, key) for key in keys]
            current = self._raft_node.read(methodcaller("rows_at", row_keys))
            changes = [transaction(bucket, it.key, current.get(it)) for it in row_keys]
            outcomes = [outcome for batch in _batches(changes) for outcome in self._proposer.commit_all(batch)]
            for outcome in outcomes:
                check_quota(outcome)
            keys = [key for key, outcome in zip(keys, outcomes, strict=True) if isinstance(outcome, RowKey)]
            if not keys:
                return
        raise errors.Refused(f"too many concurrent writes to {SCHEME}{name}/{keys[0][:200]}; try again")


def _batches(changes: list[Txn]) -> Iterator[list[Txn]]:
    """Split transactions so that each batch fits in a message to the leader. A replaced version may be large."""
    batch: list[Txn] = []
    weight = 0
    for change in changes:
        if batch and weight + change.weight > MAX_BATCH_WEIGHT:
            yield batch
            batch, weight = [], 0
        batch.append(change)
        weight += change.weight
    yield batch


def _position(row: Row) -> tuple[str, int]:
    """Return where a version belongs in a listing: by key, and newest first."""
    return row.row_key.key, row.row_key.version if row.row_key.kind == VERSION else -value_of(row).get("id", 0)
