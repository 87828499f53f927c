"""The side effects that the Raft state machine asks its caller to perform: write, send and apply."""

from typing import NamedTuple

from p2pfs.ledger.raft.log import AppliedState, LogEntry
from p2pfs.ledger.raft.messages import AppendEntries, Message


class NotLeader(Exception):
    """The operation needs the leader, and this node is not leading or is transferring leadership."""

    def __init__(self, leader: str) -> None:
        super().__init__(f"the leader is {leader or 'not known'}")
        self.leader = leader
        """The leader's id; empty if it is unknown."""


class LogWrite(NamedTuple):
    """State to persist in one synced transaction. Sync even if nothing changes: earlier writes rely on it."""

    term: int
    vote: str
    truncate_after: int | None = None
    """Delete the entries after this index before appending the new ones."""
    entries: tuple[LogEntry, ...] = ()


class RaftStep(NamedTuple):
    """The effects of one call, which the caller performs in field order."""

    write: LogWrite | None = None
    messages: tuple[tuple[str, Message], ...] = ()
    """Pairs of recipient and message. Those that `split_appends` splits off may be sent during the disk write."""
    apply: tuple[LogEntry, ...] = ()
    """Committed entries to apply in one transaction with `applied`, which also deletes them from the log on disk. No
    sync is needed.
    """
    applied: AppliedState | None = None
    """The applied state to store with the table."""
    installs_chunk: bool = False
    """Store the snapshot chunk's rows and `applied` in the same transaction as `write`."""
    catch_up_from: str = ""
    """If set, this node lags too far and must catch up from the named node, unless it is already catching up."""
    superseded_by: int = 0
    """If nonzero, the history of this term's leader has replaced the local one. Set the whole ledger aside and continue
    with an empty one under a new id (`bootstrap.refetch_state`).
    """
    unlogged: tuple[LogEntry, ...] = ()
    """The entries in `apply` that a learner accepted without writing them to its log."""

    def split_appends(self) -> tuple[RaftStep, RaftStep]:
        """Split into AppendEntries messages and the rest, so that followers write in parallel with the leader."""
        appends = tuple(it for it in self.messages if isinstance(it[1], AppendEntries))
        rest = tuple(it for it in self.messages if not isinstance(it[1], AppendEntries))
        return RaftStep(messages=appends), self._replace(messages=rest)

    def merge(self, other: RaftStep) -> RaftStep:
        """Merge with a later step. This one must not have been started, and neither may have `installs_chunk`."""
        write, unlogged = self.write, self.unlogged + other.unlogged
        if other.write and self.unlogged:  # The write now precedes applying them and must leave no gap.
            other = other._replace(write=other.write._replace(entries=self.unlogged + other.write.entries))
            unlogged = other.unlogged
        if write and other.write:
            truncate_after, entries = write.truncate_after, write.entries
            if other.write.truncate_after is not None:
                truncate_after = other.write.truncate_after if truncate_after is None else min(
                    truncate_after, other.write.truncate_after
                )
                entries = tuple(entry for entry in entries if entry.seq <= other.write.truncate_after)
            write = other.write._replace(truncate_after=truncate_after, entries=entries + other.write.entries)
        return RaftStep(
            write or other.write, self.messages + other.messages, self.apply + other.apply,
            other.applied or self.applied, catch_up_from=other.catch_up_from or self.catch_up_from,
            superseded_by=other.superseded_by or self.superseded_by, unlogged=unlogged,
        )
