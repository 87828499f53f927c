"""What a keeper wants of its owner: to write, to send and to apply."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.core.raft.log import AppliedState, LogEntry
from p2pfs.core.raft.messages import AppendEntries, Message


class NotLeader(Exception):
    """Only the clerk can do that."""

    def __init__(self, leader: str) -> None:
        super().__init__(f"the clerk is {leader or 'not known'}")
        self.leader = leader
        """Its id; empty: not known."""


class Write(NamedTuple):
    """For the disk, in one synced transaction. Also when it says what is there already: earlier ones need the sync."""

    term: int
    vote: str
    cut: int | None = None
    """Entries after this seq go, before the new ones come."""
    entries: tuple[LogEntry, ...] = ()


class Step(NamedTuple):
    """What the owner does now, in this order."""

    write: Write | None = None
    messages: tuple[tuple[str, Message], ...] = ()
    """To whom, and what; `hasty` ones may go while the disk writes."""
    apply: tuple[LogEntry, ...] = ()
    """Committed commands for the table, in one transaction with `level`; entries up to there leave the log on disk. No
    sync is needed.
    """
    level: AppliedState | None = None
    """What the table notes of itself."""
    takes_page: bool = False
    """Put the page's rows into the transaction of `write`, and `level` with them."""
    lags: str = ""
    """This node lags too far: bring it level from there, unless somebody is at it."""
    superseded_by: int = 0
    """Not 0: the history of the leader of that term has replaced this node's. Set the ledger aside with all that it
    has, and go on with an empty one under a new id (`keepers_founding.restarted`).
    """
    unlogged: tuple[LogEntry, ...] = ()
    """Those of `apply` that a learner took without writing them to its log."""

    def hasty(self) -> tuple[Step, Step]:
        """What the clerk sends, and the rest. Other disks then write at the same time as its own."""
        first = tuple(it for it in self.messages if isinstance(it[1], AppendEntries))
        rest = tuple(it for it in self.messages if not isinstance(it[1], AppendEntries))
        return Step(messages=first), self._replace(messages=rest)

    def then(self, other: Step) -> Step:
        """Both as one: this one was returned first, and nothing of it is done yet. Not if one `takes_page`."""
        write, unlogged = self.write, self.unlogged + other.unlogged
        if other.write and self.unlogged:  # That write now comes before they are applied, and must leave no gap.
            other = other._replace(write=other.write._replace(entries=self.unlogged + other.write.entries))
            unlogged = other.unlogged
        if write and other.write:
            cut, entries = write.cut, write.entries
            if other.write.cut is not None:
                cut = other.write.cut if cut is None else min(cut, other.write.cut)
                entries = tuple(entry for entry in entries if entry.seq <= other.write.cut)
            write = other.write._replace(cut=cut, entries=entries + other.write.entries)
        return Step(
            write or other.write, self.messages + other.messages, self.apply + other.apply, other.level or self.level,
            lags=other.lags or self.lags, superseded_by=other.superseded_by or self.superseded_by,
            unlogged=unlogged,
        )
