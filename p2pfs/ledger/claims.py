"""Decides on the leader which of the writers that compete for a row goes next: the one that has waited longest.

Without this, the writer that is closest to the leader would win every time. A writer whose transaction conflicts gets a
*claim* on the rows that it read. Until it is back, younger writers may not change them (`buckets/turns.py`).

Claims only order writers, and preconditions alone keep the rows right. So a new leader starts without claims.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from p2pfs.ledger.rows import CLAIMED, RowKey, Txn

CLAIM_S = 2.0
"""How long a claim lasts if its writer does not come back."""


class _Claim(NamedTuple):
    names: frozenset[tuple[str, str, str]]
    """The kind, bucket and key of each row."""
    waiting_since_s: float
    until_s: float


class Claims:
    """The claims of all writers. A transaction without a `turn` is not held up."""

    def __init__(self) -> None:
        self._by_writer: dict[int, _Claim] = {}

    def decide(self, change: Txn, now_s: float, evaluate: Callable[[Txn], RowKey | None]) -> RowKey | None:
        """Return the result of `evaluate`, or CLAIMED if an older writer has claimed a row that would be written."""
        if change.turn is None:
            return evaluate(change)
        writer, since_s = change.turn.writer, now_s - change.turn.waited_ms / 1000
        self._by_writer.pop(writer, None)
        if self._by_writer and self._is_claimed(change, since_s, now_s):
            return CLAIMED
        conflict = evaluate(change)
        if conflict is not None and writer:
            names = frozenset(row_key[:3] for row_key in (conflict, *(row_key for row_key, _ in change.seen)))
            self._by_writer[writer] = _Claim(names, since_s, now_s + CLAIM_S)
        return conflict

    def _is_claimed(self, change: Txn, since_s: float, now_s: float) -> bool:
        self._by_writer = {writer: it for writer, it in self._by_writer.items() if it.until_s > now_s}
        written = {row_key[:3] for row_key, _ in change.rows}
        return any(it.waiting_since_s <= since_s and it.names & written for it in self._by_writer.values())
