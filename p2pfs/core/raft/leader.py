"""What a keeper does as the clerk: send the log to the others, count who has it, and know that it still is the clerk.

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
"""Messages with entries that are on their way to one keeper."""
CLOCKS = 1.1
"""So many times faster than another one a clock may run: they are 5 % apart, and some room."""
SLOW_FLUSH_MS = 200
SLOWER = 4
"""A leader hands over when its disk takes SLOW_FLUSH_MS for a write, and so many times as long as a follower's."""


class RaftTiming(NamedTuple):
    """How often the clerk is heard, and how long it may be silent."""

    beat_s: float = 0.3
    patience_s: float = 2.0
    """For so long after a word of its clerk a keeper votes for nobody else. After that, and up to half as long again,
    it stands itself.
    """

    @property
    def lease_s(self) -> float:
        """For so long after it spoke to a majority nobody else can be clerk, by the clerk's own clock."""
        return self.patience_s / CLOCKS


class FollowerProgress:
    """The log of another keeper, as far as the clerk knows."""

    def __init__(self, next: int) -> None:
        self.match = 0
        """Up to here it is the clerk's, and synced."""
        self.next = next
        """What to send next."""
        self.heard_s = -math.inf
        """When the last message was sent that it answered."""
        self.sent_s = -math.inf
        self.turned_s = -math.inf
        """When it was last sent what it had missed: refusals of older messages say nothing new."""
        self.is_sure = False
        """It took something: send on without waiting."""
        self.flying: deque[int] = deque()
        """The last seq of each message with entries that was not answered yet."""
        self.flush_ms = 0


class Leader:
    """One time in office: one term."""

    def __init__(self, me: str, term: int, log: Log, timing: RaftTiming, now_s: float, salt: int) -> None:
        self.term = term
        self.salt = salt
        self.first = log.last.seq + 1
        """The index of its first entry."""
        self.synced = 0
        """Up to here its own log is on disk."""
        self.transferee = ""
        """Who is to lead next. Until then, or until `transfer_until_s`, there are no new entries."""
        self.transfer_until_s = 0.0
        self.wanted: tuple[str, ...] = ()
        """Who should vote, one more or one less than today; empty: as it is."""
        self._me = me
        self._log = log
        self._timing = timing
        self._since_s = now_s
        self._copies: dict[str, FollowerProgress] = {}

    # --- what is known -------------------------------------------------------------------------------

    def _most_have(self, values: Mapping[str, float], mine: float) -> float:
        """The largest value that a majority of the voters has reached."""
        voters = self._log.voters
        reached = sorted((mine if id == self._me else values.get(id, -math.inf) for id in voters), reverse=True)
        return reached[len(voters) // 2]

    def _heard_s(self, now_s: float) -> float:
        return self._most_have({id: copy.heard_s for id, copy in self._copies.items()}, now_s)

    def has_lease(self, now_s: float) -> bool:
        """Nobody else can be clerk now."""
        return now_s < self._heard_s(now_s) + self._timing.lease_s

    def is_alone(self, now_s: float) -> bool:
        """No majority has answered for long: somebody else may be clerk by now."""
        return now_s > max(self._since_s, self._heard_s(now_s)) + 2 * self._timing.patience_s

    def committed(self) -> int:
        """Up to where a majority has the log; 0 unless that is an entry of this term, for older ones may still go."""
        matches = {id: copy.match for id, copy in self._copies.items()}
        seq = int(max(0, self._most_have(matches, self.synced)))
        return seq if self._log.term_at(seq) == self.term else 0

    def heir(self) -> str:
        """A voter that has the whole log and was heard last; empty: none."""
        level = [
            (copy.heard_s, id) for id, copy in self._copies.items()
            if copy.match == self._log.last.seq and id in self._log.voters
        ]
        return max(level, default=(0.0, ""))[1]

    def has_all(self, id: str) -> bool:
        """Does that follower have the whole log?"""
        return id in self._copies and self._copies[id].match == self._log.last.seq

    def responsive(self, now_s: float) -> list[str]:
        """The other voters that answered lately, those with the fastest disks first."""
        return [id for _, id in sorted(
            (copy.flush_ms or math.inf, id) for id, copy in self._copies.items()
            if id in self._log.voters and copy.match and now_s < copy.heard_s + self._timing.patience_s
        )]

    def faster_voter(self, now_s: float, flush_ms: int) -> str:
        """Who should lead instead, given how long this node's disk takes; empty: nobody."""
        for id in self.responsive(now_s) if flush_ms >= SLOW_FLUSH_MS else ():
            if 0 < SLOWER * self._copies[id].flush_ms <= flush_ms:
                return id
        return ""

    def change(self) -> tuple[str, ...]:
        """The voters who should be named now: the change before is settled, and a new one is level. Empty: none."""
        log = self._log
        if not self.wanted or self.transferee or set(self.wanted) == set(log.voters):
            return ()
        is_settled = log.are_voters_settled and log.level.term == self.term
        news = set(self.wanted) - set(log.voters)
        is_level = all(id in self._copies and self._copies[id].match >= log.level.seq for id in news)
        return self.wanted if is_settled and is_level else ()

    # --- what is said --------------------------------------------------------------------------------

    def appends(self, now_s: float) -> Iterable[tuple[str, AppendEntries]]:
        """All that is to be said now: entries that are new to somebody, and that the clerk is there."""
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
        """Note an answer of this term."""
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
            # Forward if it has applied more from elsewhere; below `match` if it was rolled back.
            copy.match = min(copy.match, answer.seq)
            copy.next = min(answer.seq, self._log.last.seq) + 1
            copy.is_sure = False
            copy.flying.clear()
            copy.turned_s = now_s
            if not was_far:
                copy.sent_s = -math.inf
