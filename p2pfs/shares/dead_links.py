"""Deletes the share links to a name that is gone, in the Raft entry that gives the name to something new."""

import collections
from collections.abc import Iterable, Iterator

from p2pfs.buckets.rows import BUCKET, OBJECT
from p2pfs.ledger.rows import RowKey, Txn, prefix_end, weight
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.ledger.storage.transaction_hooks import Batch, Summary, Trigger
from p2pfs.shares import share_links
from p2pfs.shares.share_links import Link, Target, folders_of

PAGE_ROWS = 1000
LinkIndex = dict[tuple[str, str], dict[str, dict[RowKey, Target]]]
"""All links, by the `source` and `root` of their targets, and then by the `path`."""


def read_links(reader: LedgerReader) -> Iterator[tuple[RowKey, Target]]:
    """Yield all links."""
    cursor = RowKey(share_links.KIND)
    while page := reader.after(cursor, PAGE_ROWS):
        yield from ((row.row_key, link.target) for row in page if (link := Link.from_row(row)))
        cursor = page[-1].row_key


def index_links(links: Iterable[tuple[RowKey, Target]]) -> LinkIndex:
    """Arrange links by what they open."""
    index: LinkIndex = collections.defaultdict(lambda: collections.defaultdict(dict))
    for row_key, target in links:
        index[target.source, target.root][target.path][row_key] = target
    return dict(index)


LINKS = Summary((share_links.KIND,), lambda reader, _: index_links(read_links(reader)))


class DeadLinks(Trigger):
    """Deletes the links that open nothing now, and would open something after a change."""

    def __init__(self, batch: Batch) -> None:
        super().__init__(batch)
        self._index: LinkIndex = batch.summary(LINKS).get("", {})
        self._revived: list[RowKey] = []

    def prepare(self, change: Txn) -> int:
        """See `Trigger`."""
        if not self._index:
            return 0
        written = (row_key for row_key, value in change.rows if value is not None)
        self._revived = sorted({it for row_key in written for it in self._revived_by_row(row_key)})
        return sum(weight(it, None) for it in self._revived)

    def accept(self) -> None:
        """See `Trigger`."""
        if self._revived:
            self._batch.overlay.try_apply(Txn(tuple((row_key, None) for row_key in self._revived)))

    def _revived_by_row(self, row_key: RowKey) -> Iterator[RowKey]:
        bucket = {BUCKET: row_key.key, OBJECT: row_key.bucket}.get(row_key.kind, "")
        paths = self._index.get((share_links.BUCKET, bucket))
        if not paths or self._batch.current(row_key) is not None:
            return
        if row_key.kind == BUCKET:
            yield from (link for links in paths.values() for link in links)
            return
        for path in (*folders_of(row_key.key), row_key.key):
            if path in paths and not (path.endswith("/") and self._has_objects(bucket, path)):
                yield from paths[path]

    def _has_objects(self, bucket: str, prefix: str) -> bool:
        cursor = RowKey(OBJECT, bucket, prefix)
        while self._batch.current(cursor) is None:
            if not (following := self._batch.reader.after(cursor, 1, prefix_end(prefix))):
                return False
            cursor = following[0].row_key
        return True
