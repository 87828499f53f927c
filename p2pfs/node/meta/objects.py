"""Finds, lists, writes and removes bucket objects for clients that do not use the S3 gateway."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.meta import buckets
from p2pfs.core.meta.buckets import BUCKET, OBJECT, VERSION, Older, Rows
from p2pfs.core.meta.ledger import ABSENT, THERE, Change, Row, RowKey
from p2pfs.node.meta.proposer import Proposer
from p2pfs.node.meta.raft_node import RaftNode

ATTEMPTS = 8
"""Attempts for one change while other writers modify the same key."""
PAGE = 1000
_FIRST = -(2**63)


class Objects:
    """Access to buckets. Reads see every acknowledged write, and raise Unready if this node cannot guarantee that."""

    def __init__(self, raft_node: RaftNode, proposer: Proposer, stamp_ms: Callable[[], int]) -> None:
        """`stamp_ms` returns the time to record in rows."""
        self._raft_node = raft_node
        self._proposer = proposer
        self._stamp_ms = stamp_ms

    def has_bucket(self, name: str) -> bool:
        """Return whether the bucket exists in the local ledger. Always true after a loss of metadata, since it may."""
        return bool(self._proposer.loss) or self._row(RowKey(BUCKET, "", name)) is not None

    def bucket(self, name: str) -> Row:
        """Return the bucket's row. Raises NotFound."""
        self._proposer.refresh()
        found = self._row(RowKey(BUCKET, "", name))
        if found is None:
            raise errors.NotFound(f"there is no bucket {name[:63]!r}")
        return found

    def find(self, name: str, key: str) -> Row | None:
        """Return an object's current version, or None. Raises NotFound if the bucket does not exist."""
        self.bucket(name)
        return self._row(RowKey(OBJECT, name, key))

    def buckets(self) -> Iterator[dict[str, Any]]:
        """Yield all buckets in name order, with their usage. The byte count includes older versions."""
        self._proposer.refresh()
        for row in self._after(RowKey(BUCKET)):
            name = row.place.key
            kinds = [self._raft_node.read(lambda it, kind=kind: it.usage(kind, name)) for kind in (OBJECT, VERSION)]  # type: ignore[misc]  # noqa: B023 - called at once
            yield {
                "name": name, "objects": kinds[0].rows, "bytes": sum(it.bytes for it in kinds),
                "created": buckets.value_of(row)["at"] / 1000,
            }

    def listed(self, name: str, prefix: str = "") -> Iterator[Row]:
        """Yield the objects with a key prefix, in byte order of their keys. Raises NotFound."""
        self.bucket(name)
        first = self._row(RowKey(OBJECT, name, prefix))
        if first is not None:
            yield first
        yield from self._after(RowKey(OBJECT, name, prefix), buckets.after_prefix(prefix))

    def _after(self, place: RowKey, until: str | None = None) -> Iterator[Row]:
        while rows := self._raft_node.read(lambda it, place=place: it.after(place, PAGE, until)):  # type: ignore[misc]
            yield from rows
            place = rows[-1].place

    def _row(self, place: RowKey) -> Row | None:
        return self._raft_node.read(lambda it: it.row(place))

    # --- changes -------------------------------------------------------------------------------------

    def put(self, name: str, key: str, value: dict[str, Any]) -> None:
        """Write `value` as the current version of a key. Raises NotFound, Refused."""
        self._change(name, key, lambda bucket, newest, older: buckets.written(
            bucket, key, newest, older, {"at": self._stamp_ms(), **value}
        ))

    def remove(self, name: str, key: str) -> None:
        """Remove a key, or add a delete marker if the bucket is versioned. Raises NotFound, Refused."""
        def decide(bucket: Row, newest: Row | None, older: Older) -> Rows:
            if newest is None:
                raise errors.NotFound(f"there is no {key[:200]!r} in the bucket {name}")
            return buckets.removed(bucket, key, newest, older, self._stamp_ms())

        self._change(name, key, decide)

    def _change(self, name: str, key: str, decide: Callable[[Row, Row | None, Older], Rows]) -> None:
        def older() -> Iterator[Row]:
            return self._after(RowKey(VERSION, name, key, _FIRST), key + "\0")

        for _ in range(ATTEMPTS):
            bucket, newest = self.bucket(name), self._row(RowKey(OBJECT, name, key))
            seen = ((bucket.place, THERE), (RowKey(OBJECT, name, key), ABSENT if newest is None else newest.seq))
            if not isinstance(self._proposer.change(Change(tuple(decide(bucket, newest, older)), seen)), RowKey):
                return
        raise errors.Refused(f"too many concurrent writes to {buckets.SCHEME}{name}/{key[:200]}; try again")
