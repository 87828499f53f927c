"""Finds, lists, writes and removes bucket objects for clients that do not use the S3 gateway."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.meta import buckets
from p2pfs.core.meta.buckets import BUCKET, OBJECT, VERSION, OlderVersions, Rows
from p2pfs.core.meta.ledger import ABSENT, EXISTS, Row, RowKey, Txn
from p2pfs.node.meta.proposer import Proposer
from p2pfs.node.meta.raft_node import RaftNode

ATTEMPTS = 8
"""Attempts for one change while other writers modify the same key."""
PAGE = 1000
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

    def buckets(self) -> Iterator[dict[str, Any]]:
        """Yield all buckets in name order, with their usage. The byte count includes older versions."""
        self._proposer.refresh()
        for row in self._scan(RowKey(BUCKET)):
            name = row.row_key.key
            usages = [self._raft_node.read(lambda it, kind=kind: it.usage(kind, name)) for kind in (OBJECT, VERSION)]  # type: ignore[misc]  # noqa: B023 - called at once
            yield {
                "name": name, "objects": usages[0].rows, "bytes": sum(it.bytes for it in usages),
                "created": buckets.value_of(row)["at"] / 1000,
            }

    def list_objects(self, name: str, prefix: str = "") -> Iterator[Row]:
        """Yield the objects with a key prefix, in byte order of their keys. Raises NotFound."""
        self.bucket(name)
        first = self._row(RowKey(OBJECT, name, prefix))
        if first is not None:
            yield first
        yield from self._scan(RowKey(OBJECT, name, prefix), buckets.prefix_end(prefix))

    def _scan(self, row_key: RowKey, until: str | None = None) -> Iterator[Row]:
        while rows := self._raft_node.read(lambda it, row_key=row_key: it.after(row_key, PAGE, until)):  # type: ignore[misc]
            yield from rows
            row_key = rows[-1].row_key

    def _row(self, row_key: RowKey) -> Row | None:
        return self._raft_node.read(lambda it: it.row(row_key))

    # --- changes -------------------------------------------------------------------------------------

    def put(self, name: str, key: str, value: dict[str, Any]) -> None:
        """Write `value` as the current version of a key. Raises NotFound, Refused."""
        self._change(name, key, lambda bucket, current, older: buckets.put_rows(
            bucket, key, current, older, {"at": self._stamp_ms(), **value}
        ))

    def remove(self, name: str, key: str) -> None:
        """Remove a key, or add a delete marker if the bucket is versioned. Raises NotFound, Refused."""
        def build_rows(bucket: Row, current: Row | None, older: OlderVersions) -> Rows:
            if current is None:
                raise errors.NotFound(f"there is no {key[:200]!r} in the bucket {name}")
            return buckets.delete_rows(bucket, key, current, older, self._stamp_ms())

        self._change(name, key, build_rows)

    def _change(self, name: str, key: str, build_rows: Callable[[Row, Row | None, OlderVersions], Rows]) -> None:
        def older() -> Iterator[Row]:
            return self._scan(RowKey(VERSION, name, key, _MIN_VERSION), key + "\0")

        for _ in range(ATTEMPTS):
            bucket, current = self.bucket(name), self._row(RowKey(OBJECT, name, key))
            preconditions = (
                (bucket.row_key, EXISTS), (RowKey(OBJECT, name, key), ABSENT if current is None else current.seq)
            )
            if not isinstance(
                self._proposer.commit(Txn(tuple(build_rows(bucket, current, older)), preconditions)), RowKey
            ):
                return
        raise errors.Refused(f"too many concurrent writes to {buckets.SCHEME}{name}/{key[:200]}; try again")
