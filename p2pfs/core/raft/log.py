"""What one node has of the ledger's commands: the table up to a point, and the entries after it.

Applied entries leave the disk. The last of them stay in memory for those who lag a little; who lags further is brought
level by pages of rows (`SnapshotChunk`).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import xxhash

KEPT_BYTES = 4 * 1024**2
"""Of applied entries in memory; now and then it is twice as much."""
ENTRY_BYTES = 100
"""What an entry takes beside its body, about."""
ERA = 2**24
"""Terms of an era. A new one begins when most keepers are gone for good and the others go on: these outrank who comes
back from an older one, however often it stood for clerk meanwhile.
"""
MAX_TERMS = 1024
"""Terms whose first entry a table remembers, to find where two histories fork."""
HASH_MASK = 2**53 - 1


def era_of(term: int) -> int:
    """To which era a term belongs."""
    return term // ERA


class Position(NamedTuple):
    """An entry's place. It identifies the entry unless a voter was rolled back; `LogEntry.hash` always does."""

    seq: int
    term: int


class LogEntry(NamedTuple):
    """Of the log."""

    seq: int
    """1, 2, 3 ... over all terms."""
    term: int
    body: bytes
    """A command, opaque here; empty: none."""
    voters: tuple[str, ...] | None = None
    """Not None: from here on these are the keepers, even before the entry is committed."""
    hash: int = 0
    """Chained through all entries up to this one. 0: unknown, because it came from or through an older version."""

    @property
    def position(self) -> Position:
        """Its place."""
        return Position(self.seq, self.term)


class TermStart(NamedTuple):
    """The first entry that a leader wrote."""

    seq: int
    hash: int


class AppliedState(NamedTuple):
    """Up to where a table is. It changes in the transactions that change the table."""

    seq: int = 0
    term: int = 0
    voters: tuple[str, ...] = ()
    """The keepers as of there."""
    patched: int = 0
    """Not 0: the table has pages up to there and is not whole: nobody may read it, and no command applies to it.
    Negative: all of it has to come anew.
    """
    goal: int = 0
    """It is whole when the pages reach this."""
    hash: int = 0
    """Of the last entry that is in it."""
    terms: tuple[TermStart, ...] = ()
    """The latest terms of its history, oldest first. While it is patched: those of the table that the pages are of."""

    @property
    def position(self) -> Position:
        """The last entry that is in it."""
        return Position(self.seq, self.term)

    @property
    def has(self) -> int:
        """After which seq the next page has to begin."""
        return self.patched or self.seq


class SnapshotChunk(NamedTuple):
    """The head of a page: all rows, and tombstones, whose last change is after `after` and not after `up_to`."""

    after: int
    """0: the receiver empties its table first. For who lags further than tombstones live."""
    up_to: int
    of: AppliedState
    """The sender's table when it read the rows, in one transaction."""


class Saved(NamedTuple):
    """What is on disk when a node starts. A new ledger: `Saved()`."""

    term: int = 0
    vote: str = ""
    level: AppliedState = AppliedState()
    entries: tuple[LogEntry, ...] = ()
    """Those after the level, in order."""
    is_partial: bool = False
    """The table was salvaged, and may lack rows."""


class Log:
    """The entries in memory: some that are applied, and all that are not."""

    def __init__(self, level: AppliedState, entries: Sequence[LogEntry]) -> None:
        self.level = level
        self.begin = level.position if level.seq else Position(0, 0)
        """What comes after this is in memory."""
        self._begin_hash = level.hash
        self._entries: list[LogEntry] = []
        self._kept_bytes = 0
        """Of those that are applied."""
        self._voters = [(level.seq, level.voters)]
        """Since which entry who votes; the first is settled, of the others at most one is not."""
        self._add(entries)

    @property
    def last(self) -> Position:
        """Of the last entry."""
        return self._entries[-1].position if self._entries else self.begin

    @property
    def voters(self) -> tuple[str, ...]:
        """The keepers, by the last entry that names any, committed or not."""
        return self._voters[-1][1]

    @property
    def are_voters_settled(self) -> bool:
        """The entry that named them is committed."""
        return self._voters[-1][0] <= self.level.seq

    def term_at(self, seq: int) -> int | None:
        """The term of an entry in memory, or of the one before them."""
        if seq == self.begin.seq:
            return self.begin.term
        index = seq - self.begin.seq - 1
        return self._entries[index].term if 0 <= index < len(self._entries) else None

    def hash_at(self, seq: int) -> int:
        """As `term_at`; 0: unknown."""
        if seq == self.begin.seq:
            return self._begin_hash
        index = seq - self.begin.seq - 1
        return self._entries[index].hash if 0 <= index < len(self._entries) else 0

    def holds(self, position: Position, hash: int) -> bool:
        """Is that entry in memory, or the one before them? Then two logs are equal up to there."""
        mine = self.hash_at(position.seq)
        return self.term_at(position.seq) == position.term and (mine == hash or not mine or not hash)

    def append(self, term: int, salt: int, body: bytes, voters: tuple[str, ...] | None = None) -> LogEntry:
        """Add a leader's own entry. `salt` is drawn at its election, so a term that is used twice has other hashes."""
        seq = self.last.seq + 1
        chained = xxhash.xxh3_64_intdigest(f"{self.hash_at(seq - 1)} {seq} {term} {voters} ".encode() + body, salt)
        entry = LogEntry(seq, term, body, voters, chained & HASH_MASK)
        self._add([entry])
        return entry

    def after(self, seq: int, most: int, most_bytes: int) -> tuple[LogEntry, ...]:
        """The entries from there on, as many as fit, and one at least; `seq` is not before `begin`."""
        start = end = seq - self.begin.seq
        size = 0
        while end < len(self._entries) and end - start < most:
            size += len(self._entries[end].body) + ENTRY_BYTES
            if size > most_bytes and end > start:
                break
            end += 1
        return tuple(self._entries[start:end])

    def take(self, entries: Iterable[LogEntry]) -> tuple[LogEntry, ...]:
        """Have these, which go on from what the log holds; what contradicts them goes. Returns the new ones."""
        unapplied = (entry for entry in entries if entry.seq > self.level.seq)
        new = list(itertools.dropwhile(lambda entry: self.holds(entry.position, entry.hash), unapplied))
        if new:
            self._cut(new[0].seq - 1)
            self._add(new)
        return tuple(new)

    def apply(self, up_to: int) -> tuple[LogEntry, ...]:
        """These are committed: the table has them from now on. Returns those that it has not yet."""
        start = self.level.seq - self.begin.seq
        done = tuple(self._entries[start : max(start, up_to - self.begin.seq)])
        if done:
            while len(self._voters) > 1 and self._voters[1][0] <= done[-1].seq:
                del self._voters[0]
            term, terms = self.level.term, self.level.terms
            for entry in done:
                if entry.term != term:
                    term, terms = entry.term, (*terms[1 - MAX_TERMS :], TermStart(entry.seq, entry.hash))
            self.level = AppliedState(*done[-1].position, self._voters[0][1], hash=done[-1].hash, terms=terms)
            self._kept_bytes += sum(len(entry.body) + ENTRY_BYTES for entry in done)
            self._forget()
        return done

    def moved(self, level: AppliedState) -> Log:
        """The log beside a table that came from elsewhere: entries after it stay if they go on from there."""
        goes_on = self.holds(level.position, level.hash)
        return Log(level, self._entries[level.seq - self.begin.seq :] if goes_on else ())

    def _add(self, entries: Iterable[LogEntry]) -> None:
        for entry in entries:
            self._entries.append(entry)
            if entry.voters is not None:
                self._voters.append((entry.seq, entry.voters))

    def _cut(self, seq: int) -> None:
        del self._entries[seq - self.begin.seq :]
        self._voters = [row for row in self._voters if row[0] <= seq]

    def _forget(self) -> None:
        """Let go of the oldest applied entries, many at once, for the rest moves up."""
        if self._kept_bytes <= 2 * KEPT_BYTES:
            return
        count = 0
        while self._kept_bytes > KEPT_BYTES:
            self._kept_bytes -= len(self._entries[count].body) + ENTRY_BYTES
            count += 1
        self.begin, self._begin_hash = self._entries[count - 1].position, self._entries[count - 1].hash
        del self._entries[:count]
