"""The Raft leader's state: log replication, the commit index and the leader lease.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 2014: sections 3.5, 3.6.2 (which entries are committed), 4.2
(one change of voters at a time), 6.4.1 (the lease) and 10.2.1 (pipelining).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from p2pfs.core.raft.log import Log, LogEntry, Position
from p2pfs.core.raft.messages import BATCH_BYTES, MAX_ENTRIES, AppendEntries, AppendResponse

WINDOW = 8
"""Maximum number of messages with entries in flight to one follower."""
CLOCKS = 1.1
"""Bound on the ratio of two clocks' rates: 5 % drift plus a margin."""
SLOW_FLUSH_MS = 200
SLOWER = 4
"""A leader transfers leadership when its writes take SLOW_FLUSH_MS and this many times as long as a follower's."""


class RaftTiming(NamedTuple):
    """The heartbeat interval and the election timeout."""

    beat_s: float = 0.3
    patience_s: float = 2.0
    """The minimum election timeout. A follower grants no votes for this long after hearing from its leader, and
    campaigns after 1 to 1.5 times this long.
    """

    @property
    def lease_s(self) -> float:
        """How long no other leader can be elected after a message that a majority acknowledged, on the leader's clock.
        """
        return self.patience_s / CLOCKS


class FollowerProgress:
    """The leader's view of one follower's log."""

    def __init__(self, next: int) -> None:
        self.match = 0
        """The highest index known to match the leader's log and be synced (matchIndex)."""
        self.next = next
        """The next index to send (nextIndex)."""
        self.heard_s = -math.inf
        """Send time of the latest message that the follower answered."""
        self.sent_s = -math.inf
        self.turned_s = -math.inf
        """When `next` was last reset after a rejection. Rejections of earlier messages are stale."""
        self.is_sure = False
        """The follower has accepted entries, so messages can be pipelined."""
        self.flying: deque[int] = deque()
        """The last index of each unacknowledged message with entries."""
        self.flush_ms = 0


class Leader:
    """The volatile state of a leader during one term."""

    def __init__(self, me: str, term: int, log: Log, timing: RaftTiming, now_s: float, salt: int) -> None:
        self.term = term
        self.salt = salt
        self.first = log.last.seq + 1
        """The index of this term's first entry."""
        self.synced = 0
        """The highest index of the leader's own log that is on disk."""
        self.transferee = ""
        """The target of a leadership transfer. No entries are added until it completes or `transfer_until_s` passes."""
        self.transfer_until_s = 0.0
        self.wanted: tuple[str, ...] = ()
        """The requested voters, at most one more or fewer than now; empty for no change."""
        self._me = me
        self._log = log
        self._timing = timing
        self._since_s = now_s
        self._copies: dict[str, FollowerProgress] = {}

    # --- state -----------------------------------------------------------------------------------------

    def _most_have(self, values: Mapping[str, float], mine: float) -> float:
        """Return the largest value that a majority of the voters has reached."""
        voters = self._log.voters
        reached = sorted((mine if id == self._me else values.get(id, -math.inf) for id in voters), reverse=True)
        return reached[len(voters) // 2]

    def _heard_s(self, now_s: float) -> float:
        return self._most_have({id: copy.heard_s for id, copy in self._copies.items()}, now_s)

    def has_lease(self, now_s: float) -> bool:
        """Return whether the lease is valid, so that no other node can be leader."""
        return now_s < self._heard_s(now_s) + self._timing.lease_s

    def is_alone(self, now_s: float) -> bool:
        """Return whether no majority has responded for two election timeouts, so that another leader may exist."""
        return now_s > max(self._since_s, self._heard_s(now_s)) + 2 * self._timing.patience_s

    def committed(self) -> int:
        """Return the highest index stored on a majority, or 0 if it is of an earlier term and could still be
        overwritten.
        """
        matches = {id: copy.match for id, copy in self._copies.items()}
        seq = int(max(0, self._most_have(matches, self.synced)))
        return seq if self._log.term_at(seq) == self.term else 0

    def heir(self) -> str:
        """Return the most recently heard voter that has the whole log; empty if there is none."""
        level = [
            (copy.heard_s, id) for id, copy in self._copies.items()
            if copy.match == self._log.last.seq and id in self._log.voters
        ]
        return max(level, default=(0.0, ""))[1]

    def has_all(self, id: str) -> bool:
        """Return whether that follower has the whole log."""
        return id in self._copies and self._copies[id].match == self._log.last.seq

    def responsive(self, now_s: float) -> list[str]:
        """Return the other voters that responded recently, those with the fastest disks first."""
        return [id for _, id in sorted(
            (copy.flush_ms or math.inf, id) for id, copy in self._copies.items()
            if id in self._log.voters and copy.match and now_s < copy.heard_s + self._timing.patience_s
        )]

    def faster_voter(self, now_s: float, flush_ms: int) -> str:
        """Return a voter whose disk is so much faster than `flush_ms` that it should lead; empty if there is none."""
        for id in self.responsive(now_s) if flush_ms >= SLOW_FLUSH_MS else ():
            if 0 < SLOWER * self._copies[id].flush_ms <= flush_ms:
                return id
        return ""

    def change(self) -> tuple[str, ...]:
        """Return the voter configuration to append now, or an empty tuple.

        The previous change must be committed, and a new voter must have caught up.
        """
        log = self._log
        if not self.wanted or self.transferee or set(self.wanted) == set(log.voters):
            return ()
        is_settled = log.are_voters_settled and log.level.term == self.term
        news = set(self.wanted) - set(log.voters)
        is_level = all(id in self._copies and self._copies[id].match >= log.level.seq for id in news)
        return self.wanted if is_settled and is_level else ()

    # --- messages --------------------------------------------------------------------------------------

    def appends(self, now_s: float) -> Iterable[tuple[str, AppendEntries]]:
        """Yield the new entries and heartbeats that are due, each with its recipient."""
        others = {*self._log.voters, *self.wanted} - {self._me}
        self._copies = {id: self._copies.get(id) or FollowerProgress(self._log.last.seq) for id in sorted(others)}
        for id, copy in self._copies.items():
            is_due = now_s >= copy.sent_s + self._timing.beat_s
            while append := self._append(copy, now_s, is_due):
                yield id, append
                is_due = False

    def _append(self, copy: FollowerProgress, now_s: float, is_due: bool) -> AppendEntries | None:
        log = self._log
        is_far = copy.next <= log.begin.seq
        before = log.begin
        entries: tuple[LogEntry, ...] = ()
        if not is_far:
            before = Position(copy.next - 1, log.term_at(copy.next - 1) or 0)
            if len(copy.flying) < (WINDOW if copy.is_sure else 1):
                entries = log.after(before.seq, MAX_ENTRIES, BATCH_BYTES)
        if not entries and not is_due:
            return None
        if entries:
            copy.next = entries[-1].seq + 1
            copy.flying.append(entries[-1].seq)
        copy.sent_s = now_s
        return AppendEntries(
            self.term, before, entries, log.level.seq, now_s, is_far, log.hash_at(before.seq), self.first,
            log.voters == (self._me,),
        )

    def hear(self, now_s: float, id: str, answer: AppendResponse) -> None:
        """Update a follower's progress from a response of the current term."""
        copy = self._copies.get(id)
        if copy is None:
            return
        copy.heard_s = max(copy.heard_s, min(answer.sent_s, now_s))
        copy.flush_ms = answer.flush_ms
        if answer.is_taken:
            copy.is_sure |= answer.seq > copy.match
            copy.match = max(copy.match, min(answer.seq, self._log.last.seq))
            copy.next = max(copy.next, copy.match + 1)
            while copy.flying and copy.flying[0] <= copy.match:
                copy.flying.popleft()
        elif answer.sent_s >= copy.turned_s:
            was_far = copy.next <= self._log.begin.seq
            # Move forward if it has applied entries from another node, or below `match` if it was rolled back.
            copy.match = min(copy.match, answer.seq)
            copy.next = min(answer.seq, self._log.last.seq) + 1
            copy.is_sure = False
            copy.flying.clear()
            copy.turned_s = now_s
            if not was_far:
                copy.sent_s = -math.inf
