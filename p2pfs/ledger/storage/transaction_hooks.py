"""What the subjects above the ledger add to it, which itself knows only rows and transactions.

A `Trigger` runs on the leader while it decides on transactions. It may reject one, or add rows to the same Raft entry,
so that they take effect together with their cause. Other nodes only apply the resulting rows.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from p2pfs.ledger.rows import Overlay, Row, RowKey, Txn
from p2pfs.ledger.storage.reader import LedgerReader


@dataclass(frozen=True, eq=False)
class Summary[T]:
    """A value for each bucket that has rows of these kinds. The ledger keeps it until one of them changes."""

    kinds: Collection[str]
    read: Callable[[LedgerReader, str], T]


class Summarizer(Protocol):
    """See `Ledger.summary`."""

    def __call__[T](self, summary: Summary[T]) -> Mapping[str, T]: ...  # noqa: D102


class Batch:
    """The table as the transactions that were accepted so far leave it."""

    def __init__(
        self, reader: LedgerReader, summary: Summarizer, seen: Collection[RowKey], seq: int, is_short_of_space: bool
    ) -> None:
        """`seen` has the rows that the preconditions name."""
        self.reader, self.summary = reader, summary
        """Both show the table as it was before the batch."""
        self.is_short_of_space = is_short_of_space
        """Whether half of the disk's reserve is used. Deletions need the rest."""
        existing = reader.rows_at(seen)
        self.overlay = Overlay({row_key: row.seq for row_key, row in existing.items()}, seq)
        self._stored: dict[RowKey, Row | None] = dict.fromkeys(seen) | existing

    def stored(self, row_key: RowKey) -> Row | None:
        """Return a row as it was before the batch."""
        if row_key not in self._stored:
            self._stored[row_key] = self.reader.row(row_key)
        return self._stored[row_key]

    def current(self, row_key: RowKey) -> str | None:
        """Return a row's value now."""
        return self.overlay.current_value(row_key, self.stored)


class Trigger:
    """Serves one batch. For each transaction in turn, the leader calls `prepare`, `reject` and perhaps `accept`."""

    def __init__(self, batch: Batch) -> None:
        self._batch = batch

    def prepare(self, change: Txn) -> int:
        """Work out the rows that the transaction would cause, and return their `weight`."""
        return 0

    def reject(self, change: Txn) -> RowKey | None:
        """Return the row that forbids the transaction, if any."""
        return None

    def accept(self) -> None:
        """Note that the last transaction has been applied."""

    def rows(self) -> Iterable[tuple[RowKey, str]]:
        """Return the rows to add at the end of the entry."""
        return ()


def _deletes(change: Txn) -> bool:
    return any(value is None for _, value in change.rows)


class Rules(NamedTuple):
    """All that a node's subjects add to its ledger."""

    triggers: Sequence[Callable[[Batch], Trigger]] = ()
    summaries: Sequence[Summary[Any]] = ()
    """Those that are always current in `Ledger.summaries`, for callers that must not block."""
    transient_kinds: Collection[str] = ()
    """Rows that a discarded history may take with it: no operator should have to resolve them."""
    frees_space: Callable[[Txn], bool] = _deletes
    """Whether a transaction may draw on the reserve of a full disk."""
