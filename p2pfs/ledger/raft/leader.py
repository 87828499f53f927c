"""The Raft leader's state: log replication, the commit index and the leader lease.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 2014: sections 3.5, 3.6.2 (which entries are committed), 4.2
(one change of voters at a time), 6.4.1 (the lease) and 10.2.1 (pipelining).
"""

import math
from collections import deque
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from p2pfs.ledger.raft.log import Log, LogEntry, Position
from p2pfs.ledger.raft.messages import BATCH_BYTES, MAX_ENTRIES, AppendEntries, AppendResponse

MAX_INFLIGHT = 8
"""Maximum number of messages with entries in flight to one follower."""
MAX_CLOCK_RATIO = 1.1
"""Bound on the ratio of two clocks' rates: 5 % drift plus a margin."""
SLOW_FLUSH_MS = 200
SLOW_FLUSH_RATIO = 4
"""A leader transfers leadership when its writes take SLOW_FLUSH_MS and this many times as long as a follower's."""


class RaftTiming(NamedTuple):
    """The heartbeat interval and the election timeout."""

    heartbeat_s: float = 0.3
    election_timeout_s: float = 2.0
    """The minimum election timeout. A follower grants no votes for this long after hearing from its leader, and
    campaigns after 1 to 1.5 times this long.
    """

    @property
    def lease_s(self) -> float:
        """How long no other leader can be elected after a message that a majority acknowledged, on the leader's clock.
        """
        return self.election_timeout_s / MAX_CLOCK_RATIO


class FollowerProgress:
    """The leader's view of one follower's log."""

    def __init__(self, next: int) -> None:
        self.match = 0
        """The highest index known to match the leader's log and be synced (matchIndex)."""
        self.next = next
        """The next index to send (nextIndex)."""
        self.acked_s = -math.inf
        """Send time of the latest message that the follower answered."""
        self.sent_s = -math.inf
        self.rewound_s = -math.inf
        """When `next` was last reset after a rejection. Rejections of earlier messages are stale."""
        self.is_pipelining = False
        """The follower has accepted entries, so messages can be pipelined."""
        self.inflight: deque[int] = deque()
        """The last index of each unacknowledged message with entries."""
        self.flush_ms = 0
        self.is_stopping = False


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
        self.target_voters: tuple[str, ...] = ()
        """The requested voters, at most one more or fewer than now; empty for no change."""
        self._me = me
        self._log = log
        self._timing = timing
        self._since_s = now_s
        self._progress: dict[str, FollowerProgress] = {}

    # --- state -----------------------------------------------------------------------------------------

    def _quorum_value(self, values: Mapping[str, float], mine: float) -> float:
        """Return the largest value that a majority of the voters has reached."""
        voters = self._log.voters
        reached = sorted((mine if id == self._me else values.get(id, -math.inf) for id in voters), reverse=True)
        return reached[len(voters) // 2]

    def _quorum_acked_s(self, now_s: float) -> float:
        return self._quorum_value({id: progress.acked_s for id, progress in self._progress.items()}, now_s)

    def has_lease(self, now_s: float) -> bool:
        """Return whether the lease is valid, so that no other node can be leader."""
        return now_s < self._quorum_acked_s(now_s) + self._timing.lease_s

    def has_lost_quorum(self, now_s: float) -> bool:
        """Return whether no majority has responded for two election timeouts, so that another leader may exist."""
        return now_s > max(self._since_s, self._quorum_acked_s(now_s)) + 2 * self._timing.election_timeout_s

    def committed(self) -> int:
        """Return the highest index stored on a majority, or 0 if it is of an earlier term and could still be
        overwritten.
        """
        matches = {id: progress.match for id, progress in self._progress.items()}
        seq = int(max(0, self._quorum_value(matches, self.synced)))
        return seq if self._log.term_at(seq) == self.term else 0

    def pick_transferee(self) -> str:
        """Return the most recently heard voter that has the whole log and stays; empty if there is none."""
        caught_up = [
            (progress.acked_s, id) for id, progress in self._progress.items()
            if progress.match == self._log.last.seq and id in self._log.voters and not progress.is_stopping
        ]
        return max(caught_up, default=(0.0, ""))[1]

    def is_caught_up(self, id: str) -> bool:
        """Return whether that follower has the whole log."""
        return id in self._progress and self._progress[id].match == self._log.last.seq

    def successor(self, now_s: float, since_s: float) -> str:
        """Return the voter to replace this leader; empty until a majority without it has responded since `since_s`."""
        staying = [id for id in self.responsive(now_s) if self._progress[id].acked_s >= since_s]
        if len(staying) <= len(self._log.voters) // 2:
            return ""
        return max(staying, key=lambda id: self._progress[id].match)

    def responsive(self, now_s: float) -> list[str]:
        """Return the other voters that responded recently and are not stopping, those with the fastest disks first."""
        return [id for _, id in sorted(
            (progress.flush_ms or math.inf, id) for id, progress in self._progress.items()
            if id in self._log.voters and progress.match and now_s < progress.acked_s + self._timing.election_timeout_s
            and not progress.is_stopping
        )]

    def faster_voter(self, now_s: float, flush_ms: int) -> str:
        """Return a voter whose disk is so much faster than `flush_ms` that it should lead; empty if there is none."""
        for id in self.responsive(now_s) if flush_ms >= SLOW_FLUSH_MS else ():
            if 0 < SLOW_FLUSH_RATIO * self._progress[id].flush_ms <= flush_ms:
                return id
        return ""

    def next_config(self) -> tuple[str, ...]:
        """Return the voter configuration to append now, or an empty tuple.

        The previous change must be committed, and a new voter must have caught up.
        """
        log = self._log
        if not self.target_voters or self.transferee or set(self.target_voters) == set(log.voters):
            return ()
        may_change = log.are_voters_committed and log.applied.term == self.term
        added = set(self.target_voters) - set(log.voters)
        are_caught_up = all(id in self._progress and self._progress[id].match >= log.applied.seq for id in added)
        return self.target_voters if may_change and are_caught_up else ()

    # --- messages --------------------------------------------------------------------------------------

    def hasten_heartbeats(self) -> None:
        """Make a message to each follower due at once."""
        for progress in self._progress.values():
            progress.sent_s = -math.inf

    def appends(self, now_s: float) -> Iterable[tuple[str, AppendEntries]]:
        """Yield the new entries and heartbeats that are due, each with its recipient."""
        others = {*self._log.voters, *self.target_voters} - {self._me}
        self._progress = {id: self._progress.get(id) or FollowerProgress(self._log.last.seq) for id in sorted(others)}
        for id, progress in self._progress.items():
            is_due = now_s >= progress.sent_s + self._timing.heartbeat_s
            while append := self._append(progress, now_s, is_due):
                yield id, append
                is_due = False

    def _append(self, progress: FollowerProgress, now_s: float, is_due: bool) -> AppendEntries | None:
        log = self._log
        needs_snapshot = progress.next <= log.base.seq
        before = log.base
        entries: tuple[LogEntry, ...] = ()
        if not needs_snapshot:
            before = Position(progress.next - 1, log.term_at(progress.next - 1) or 0)
            if len(progress.inflight) < (MAX_INFLIGHT if progress.is_pipelining else 1):
                entries = log.entries_after(before.seq, MAX_ENTRIES, BATCH_BYTES)
        if not entries and not is_due:
            return None
        if entries:
            progress.next = entries[-1].seq + 1
            progress.inflight.append(entries[-1].seq)
        progress.sent_s = now_s
        return AppendEntries(
            self.term, before, entries, log.applied.seq, now_s, needs_snapshot, log.hash_at(before.seq), self.first,
            log.voters == (self._me,),
        )

    def handle_response(self, now_s: float, id: str, response: AppendResponse) -> None:
        """Update a follower's progress from a response of the current term."""
        progress = self._progress.get(id)
        if progress is None:
            return
        progress.acked_s = max(progress.acked_s, min(response.sent_s, now_s))
        progress.flush_ms, progress.is_stopping = response.flush_ms, response.is_stopping
        if response.is_taken:
            progress.is_pipelining |= response.seq > progress.match
            progress.match = max(progress.match, min(response.seq, self._log.last.seq))
            progress.next = max(progress.next, progress.match + 1)
            while progress.inflight and progress.inflight[0] <= progress.match:
                progress.inflight.popleft()
        elif response.sent_s >= progress.rewound_s:
            needed_snapshot = progress.next <= self._log.base.seq
            # Move forward if it has applied entries from another node, or below `match` if it was rolled back.
            progress.match = min(progress.match, response.seq)
            progress.next = min(response.seq, self._log.last.seq) + 1
            progress.is_pipelining = False
            progress.inflight.clear()
            progress.rewound_s = now_s
            if not needed_snapshot:
                progress.sent_s = -math.inf
