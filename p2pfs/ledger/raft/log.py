"""The in-memory Raft log, and the types that describe entries, applied state and snapshots.

Applied entries are deleted from disk. The most recent ones stay in memory for nodes that lag slightly; a node that lags
further catches up from pages of rows (`SnapshotChunk`).
"""

import itertools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import xxhash

KEPT_BYTES = 4 * 1024**2
"""Bytes of applied entries to keep in memory. They grow to twice this size between trims."""
ENTRY_BYTES = 100
"""Approximate overhead of an entry, excluding its body."""
EPOCH_TERMS = 2**24
"""Terms per recovery epoch. A new epoch begins when the cluster recovers from permanently losing its quorum. Its terms
outrank those of any node that returns from an older epoch, however often that node has campaigned.
"""
MAX_TERMS = 1024
"""Number of terms whose first entry a table remembers, to find where two histories fork."""
HASH_MASK = 2**53 - 1


def epoch_of(term: int) -> int:
    """Return the recovery epoch of a term."""
    return term // EPOCH_TERMS


class Position(NamedTuple):
    """An entry's index and term. They identify it unless a voter was rolled back; `LogEntry.hash` always does."""

    seq: int
    term: int


class LogEntry(NamedTuple):
    """A command, a change of voters or a no-op in the Raft log."""

    seq: int
    """The log index, counted from 1 across all terms."""
    term: int
    body: bytes
    """An opaque command, or empty."""
    voters: tuple[str, ...] | None = None
    """If set, the new voters. They take effect when the entry is appended, before it is committed."""
    hash: int = 0
    """Hash chained through all entries up to this one; 0 (unknown) if the entry came from or through an older version.
    """

    @property
    def position(self) -> Position:
        """The entry's index and term."""
        return Position(self.seq, self.term)


class TermStart(NamedTuple):
    """The index and hash of the first entry of a term."""

    seq: int
    hash: int


class AppliedState(NamedTuple):
    """How far the log has been applied to a table. It is updated in the same transactions as the table."""

    seq: int = 0
    term: int = 0
    voters: tuple[str, ...] = ()
    """The voters as of `seq`."""
    snapshot_seq: int = 0
    """If nonzero, a snapshot is installed up to this index. The table is incomplete: it must not be read, and no
    command applies to it. If negative, the whole table must be fetched again.
    """
    snapshot_end: int = 0
    """The table is complete when the snapshot chunks reach this index."""
    hash: int = 0
    """The hash of the last applied entry."""
    terms: tuple[TermStart, ...] = ()
    """The latest terms of the history, oldest first. During a snapshot transfer they are those of the source table."""

    @property
    def position(self) -> Position:
        """The index and term of the last applied entry."""
        return Position(self.seq, self.term)

    @property
    def resume_after(self) -> int:
        """The index after which the next snapshot chunk must begin."""
        return self.snapshot_seq or self.seq


class SnapshotChunk(NamedTuple):
    """The header of a page of rows and tombstones: all whose last change has an index in (`after`, `up_to`]."""

    after: int
    """If 0, the receiver empties its table first. This serves nodes that lag by more than the tombstone lifetime."""
    up_to: int
    source: AppliedState
    """The state of the sender's table, read in the same transaction as the rows."""


class PersistentState(NamedTuple):
    """The persistent Raft state that a node starts with. `PersistentState()` is that of a new ledger."""

    term: int = 0
    vote: str = ""
    applied: AppliedState = AppliedState()
    entries: tuple[LogEntry, ...] = ()
    """The entries that are not applied yet, in order."""
    is_partial: bool = False
    """The table was salvaged, and may lack rows."""


class Log:
    """The entries in memory: the most recently applied ones and all unapplied ones."""

    def __init__(self, applied: AppliedState, entries: Sequence[LogEntry]) -> None:
        self.applied = applied
        self.base = applied.position if applied.seq else Position(0, 0)
        """The position just before the first entry in memory."""
        self._base_hash = applied.hash
        self._entries: list[LogEntry] = []
        self._kept_bytes = 0
        """Size of the applied entries in memory."""
        self._voters = [(applied.seq, applied.voters)]
        """Voter configurations with their start indexes. The first is committed, and at most one other is not."""
        self._add(entries)

    @property
    def last(self) -> Position:
        """The position of the last entry."""
        return self._entries[-1].position if self._entries else self.base

    @property
    def voters(self) -> tuple[str, ...]:
        """The latest voter configuration, committed or not."""
        return self._voters[-1][1]

    @property
    def are_voters_committed(self) -> bool:
        """Whether the latest voter configuration is committed."""
        return self._voters[-1][0] <= self.applied.seq

    def term_at(self, seq: int) -> int | None:
        """Return the term of an entry in memory or of the one at `base`; None for any other index."""
        if seq == self.base.seq:
            return self.base.term
        index = seq - self.base.seq - 1
        return self._entries[index].term if 0 <= index < len(self._entries) else None

    def hash_at(self, seq: int) -> int:
        """Return the hash of an entry in memory or of the one at `base`; 0 if it is unknown."""
        if seq == self.base.seq:
            return self._base_hash
        index = seq - self.base.seq - 1
        return self._entries[index].hash if 0 <= index < len(self._entries) else 0

    def contains(self, position: Position, hash: int) -> bool:
        """Return whether that entry is in memory or at `base`. If so, the two logs match up to it."""
        mine = self.hash_at(position.seq)
        return self.term_at(position.seq) == position.term and (mine == hash or not mine or not hash)

    def append(self, term: int, salt: int, body: bytes, voters: tuple[str, ...] | None = None) -> LogEntry:
        """Append a leader's own entry. `salt` is random for each election, so a reused term gets different hashes."""
        seq = self.last.seq + 1
        chained = xxhash.xxh3_64_intdigest(f"{self.hash_at(seq - 1)} {seq} {term} {voters} ".encode() + body, salt)
        entry = LogEntry(seq, term, body, voters, chained & HASH_MASK)
        self._add([entry])
        return entry

    def entries_after(self, seq: int, limit: int, max_bytes: int) -> tuple[LogEntry, ...]:
        """Return the entries after `seq` that fit the limits, and at least one if any exist. `seq` must not precede
        `base`.
        """
        start = end = seq - self.base.seq
        size = 0
        while end < len(self._entries) and end - start < limit:
            size += len(self._entries[end].body) + ENTRY_BYTES
            if size > max_bytes and end > start:
                break
            end += 1
        return tuple(self._entries[start:end])

    def merge(self, entries: Iterable[LogEntry]) -> tuple[LogEntry, ...]:
        """Append entries that continue the log, truncating any that conflict. Return those that were new."""
        unapplied = (entry for entry in entries if entry.seq > self.applied.seq)
        new = list(itertools.dropwhile(lambda entry: self.contains(entry.position, entry.hash), unapplied))
        if new:
            self._truncate(new[0].seq - 1)
            self._add(new)
        return tuple(new)

    def apply(self, up_to: int) -> tuple[LogEntry, ...]:
        """Mark the entries up to index `up_to` as committed and applied. Return those that were not applied before."""
        start = self.applied.seq - self.base.seq
        committed = tuple(self._entries[start : max(start, up_to - self.base.seq)])
        if committed:
            while len(self._voters) > 1 and self._voters[1][0] <= committed[-1].seq:
                del self._voters[0]
            term, terms = self.applied.term, self.applied.terms
            for entry in committed:
                if entry.term != term:
                    term, terms = entry.term, (*terms[1 - MAX_TERMS :], TermStart(entry.seq, entry.hash))
            self.applied = AppliedState(
                *committed[-1].position, self._voters[0][1], hash=committed[-1].hash, terms=terms
            )
            self._kept_bytes += sum(len(entry.body) + ENTRY_BYTES for entry in committed)
            self._compact()
        return committed

    def after_snapshot(self, applied: AppliedState) -> Log:
        """Return the log that follows an installed snapshot. Later entries are kept if the log contains its last entry.
        """
        continues = self.contains(applied.position, applied.hash)
        return Log(applied, self._entries[applied.seq - self.base.seq :] if continues else ())

    def _add(self, entries: Iterable[LogEntry]) -> None:
        for entry in entries:
            self._entries.append(entry)
            if entry.voters is not None:
                self._voters.append((entry.seq, entry.voters))

    def _truncate(self, seq: int) -> None:
        del self._entries[seq - self.base.seq :]
        self._voters = [row for row in self._voters if row[0] <= seq]

    def _compact(self) -> None:
        """Drop the oldest applied entries. This is batched because deleting shifts the rest of the list."""
        if self._kept_bytes <= 2 * KEPT_BYTES:
            return
        count = 0
        while self._kept_bytes > KEPT_BYTES:
            self._kept_bytes -= len(self._entries[count].body) + ENTRY_BYTES
            count += 1
        self.base, self._base_hash = self._entries[count - 1].position, self._entries[count - 1].hash
        del self._entries[:count]
