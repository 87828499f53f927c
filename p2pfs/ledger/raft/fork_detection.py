"""Detects whether two nodes have applied the same Raft history, and where two histories fork.

Raft assumes that a voter never forgets. One that is restored from a backup does, and may then help to commit other
entries at indexes, and even in terms, that were used before. So entries carry a chained hash, and a table remembers the
first entry of each term, much as PostgreSQL keeps a timeline history.
"""

from p2pfs.ledger.raft.log import AppliedState, Log
from p2pfs.ledger.raft.messages import AppendEntries


def contradicts(log: Log, append: AppendEntries) -> bool:
    """Return whether this node has applied an entry that is not in the sender's history."""
    applied = log.applied
    if applied.term < append.term and 0 < append.first <= applied.seq:
        return True  # A leader has all committed entries of earlier terms before its own.
    index = min(applied.seq - append.before.seq, len(append.entries))
    if index < 0 or (append.before.seq and not append.before.term):
        return False  # The message says nothing about what was applied here.
    last = append.entries[index - 1] if index else None
    position, hash = (last.position, last.hash) if last else (append.before, append.before_hash)
    return position.term > applied.term if log.term_at(position.seq) is None else not log.contains(position, hash)


def reuses_term(log: Log, append: AppendEntries) -> bool:
    """Return whether the log has entries of the sender's term that the sender did not write: the term had two leaders.
    """
    if log.applied.term == append.term and contradicts(log, append):
        return True
    return any(
        log.term_at(entry.seq) == append.term and not log.contains(entry.position, entry.hash)
        for entry in append.entries
    )


def last_common(one: AppliedState, other: AppliedState) -> int | None:
    """Return the last index that both histories share, or None if the recorded terms cannot determine it."""
    end = min(_end(one), _end(other))
    mine, theirs = ([start for start in applied.terms if start.seq <= end] for applied in (one, other))
    if not (mine and theirs and mine[-1].hash and theirs[-1].hash):
        return None
    shared = max((start.seq for start in set(mine) & set(theirs) if start.hash), default=0)
    return min((start.seq - 1 for start in (*mine, *theirs) if start.seq > shared), default=end) if shared else 0


def have_forked(one: AppliedState, other: AppliedState) -> bool | None:
    """Return whether neither history is a prefix of the other, or None if the recorded terms cannot determine it."""
    common = last_common(one, other)
    return None if common is None else common < min(_end(one), _end(other))


def outranks(one: AppliedState, other: AppliedState) -> bool:
    """Return whether the first of two forked histories survives. The larger group wins, then the longer history."""
    return (len(one.voters), one.seq, one.hash) > (len(other.voters), other.seq, other.hash)


def _end(applied: AppliedState) -> int:
    return applied.snapshot_end if applied.snapshot_seq else applied.seq
