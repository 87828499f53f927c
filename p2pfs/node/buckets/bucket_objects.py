"""Finds, lists, writes and removes bucket objects for clients that do not use the S3 gateway."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from operator import methodcaller
from typing import Any

from p2pfs import errors, green
from p2pfs.core.buckets import transactions
from p2pfs.core.buckets.names import is_utf8
from p2pfs.core.buckets.rows import BUCKET, OBJECT, VERSION, BucketInfo, Object, bucket_of, bucket_row_key, object_of
from p2pfs.core.buckets.transactions import ALL_VERSIONS, Change, KeyState
from p2pfs.core.buckets.turns import Turns
from p2pfs.core.buckets.version_pages import read_versions
from p2pfs.core.meta.ledger import MIN_VERSION, NEWCOMER, Row, RowKey, prefix_end
from p2pfs.node.meta.ledger_bulk import batches, scan_rows
from p2pfs.node.meta.proposer import Proposer, check_outcome
from p2pfs.node.meta.raft_node import RaftNode
from p2pfs.store.meta.ledger_reader import LedgerReader

PAGE = 1000
KEY_PAGE = 100


class Objects:
    """Access to buckets. Reads see every acknowledged write, and raise Unready if this node cannot guarantee that."""

    def __init__(self, raft_node: RaftNode, proposer: Proposer, stamp_ms: Callable[[], int]) -> None:
        """`stamp_ms` returns the time to record in rows."""
        self._raft_node = raft_node
        self._proposer = proposer
        self._stamp_ms = stamp_ms
        self._scan = partial(scan_rows, raft_node, PAGE)
        self._scan_key = partial(scan_rows, raft_node, KEY_PAGE)
        self.turns = Turns(time.monotonic, green.sleep, green.Event, random.SystemRandom().random)

    def has_bucket(self, name: str) -> bool:
        """Return whether the bucket exists in the local ledger. Always true after a loss of metadata, since it may."""
        return bool(self._proposer.loss_reason) or self._row(bucket_row_key(name)) is not None

    def encrypts(self, name: str) -> bool:
        """Return whether the local ledger has this bucket, with default encryption."""
        row = self._row(bucket_row_key(name))
        return row is not None and bucket_of(row).requires_encryption

    def bucket(self, name: str) -> BucketInfo:
        """Return the bucket's settings. Raises NotFound."""
        self._proposer.refresh()
        row = self._row(bucket_row_key(name))
        if row is None:
            raise errors.NotFound(f"there is no bucket {name[:63]!r}")
        return bucket_of(row)

    def find(self, name: str, key: str) -> Row | None:
        """Return an object's current version, or None. Raises NotFound if the bucket does not exist."""
        self.bucket(name)
        return self._row(RowKey(OBJECT, name, key))

    def find_version(self, name: str, key: str, id: int) -> Row | None:
        """Like `find` for the version with this ID, which may be the current one. A delete marker gives None."""
        self.bucket(name)
        row = next(iter(self._read_versions(name, key, id + 1, 1, key + "\0")), None)
        return row if row is not None and (found := object_of(row)).id == id and found.cid else None

    def buckets(self) -> Iterator[dict[str, Any]]:
        """Yield all buckets in name order, with their usage. The byte count includes older versions."""
        self._proposer.refresh()
        for row in self._scan(RowKey(BUCKET)):
            name = row.row_key.key
            usages = [self._raft_node.read(lambda it, kind=kind: it.usage(kind, name)) for kind in (OBJECT, VERSION)]  # type: ignore[misc]  # noqa: B023 - called at once
            yield {
                "name": name, "objects": usages[0].rows, "bytes": sum(it.bytes for it in usages),
                "created": bucket_of(row).at / 1000,
            }

    def list_objects(self, name: str, prefix: str = "") -> Iterator[Row]:
        """Yield the objects with a key prefix, in byte order of their keys. Raises NotFound."""
        self.bucket(name)
        yield from self._scan(RowKey(OBJECT, name, prefix, MIN_VERSION), prefix_end(prefix))

    def list_versions(self, name: str, prefix: str = "") -> Iterator[Row]:
        """Like `list_objects`, with each key's older versions and delete markers, newest first."""
        self.bucket(name)
        key, before = prefix, ALL_VERSIONS
        while page := self._read_versions(name, key, before, PAGE, prefix_end(prefix)):
            yield from page
            key, before = page[-1].row_key.key, object_of(page[-1]).id

    def _read_versions(self, name: str, key: str, before: int, limit: int, until: str | None) -> list[Row]:
        def read(reader: LedgerReader) -> list[Row]:
            with reader.read_transaction():
                page = read_versions(reader.wire_after, name, key, before, limit, until)
            return [Row(RowKey(*row[:4]), *row[4:6]) for row in page]

        return self._raft_node.read(read)

    def _row(self, row_key: RowKey) -> Row | None:
        if not is_utf8(row_key.bucket + row_key.key):
            return None
        return self._raft_node.read(lambda it: it.row(row_key))

    # --- changes -------------------------------------------------------------------------------------

    def put(self, name: str, objects: Iterable[Object]) -> None:
        """Make each the current version of its key, in a transaction of its own. Raises NotFound, Refused."""
        new = {it.key: it for it in objects}
        self._change(name, list(new), lambda it: transactions.put(it, new[it.key].replace(at=self._stamp_ms())))

    def remove(self, name: str, key: str) -> None:
        """Remove a key, or add a delete marker if the bucket is versioned. Raises NotFound, Refused."""
        def decide(state: KeyState) -> Change:
            if state.current is None:
                raise errors.NotFound(f"there is no {key[:200]!r} in the bucket {name}")
            return transactions.delete(state, self._stamp_ms())

        self._change(name, [key], decide)

    def _change(self, name: str, keys: list[str], decide: Callable[[KeyState], Change]) -> None:
        """Try all keys at once. Those that conflict then wait for their turns."""
        def plan(row_keys: list[RowKey]) -> list[Change]:
            bucket, current = self.bucket(name), self._raft_node.read(methodcaller("rows_at", row_keys))
            return [decide(KeyState.of_rows(bucket, it.key, current.get(it), self._scan_key)) for it in row_keys]

        def commit_in_turn(row_key: RowKey) -> None:
            self.turns.commit(row_key, lambda: plan([row_key])[0], self._proposer.commit)

        pending = [RowKey(OBJECT, name, key) for key in keys]
        if len(pending) > 1:
            changes = [change.txn._replace(turn=NEWCOMER) for change in plan(pending)]
            outcomes = [outcome for batch in batches(changes) for outcome in self._proposer.commit_all(batch)]
            for outcome in outcomes:
                check_outcome(outcome)
            pending = [it for it, outcome in zip(pending, outcomes, strict=True) if isinstance(outcome, RowKey)]
        green.run_all("objects", [partial(commit_in_turn, it) for it in pending])
