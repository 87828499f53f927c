"""Raft consensus as a pure state machine: a few voters agree on the order of all changes to the ledger.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 2014: sections 3 (elections and the log), 4 (membership
changes), 6.4 (reads) and 9.6 (pre-vote, `is_trial` here). A log index is called `seq`, and the replicated state is the
ledger's table. Unlike in the dissertation, entries leave the log once they are applied, because each row records the
index that last changed it. A node that lags beyond the entries in memory receives snapshot chunks (pages of rows).

Every node with a ledger has a `Raft`; most of them are learners. The caller drives it as follows:

- Each call returns a `Step`. Execute the steps in the order in which they were returned. Calls may continue during a
  disk write; `Step.then` merges the waiting steps so that they share one sync.
- Call `synced` when a step's `write` is on disk.
- Call `tick` about every `TICK_S`, and `receive` for each message. Messages may be lost, duplicated, delayed or
  reordered.
- To write, call `propose` on the leader (`NotLeader` names it). The new entry is in `step.write.entries`. If an entry
  with the same position appears in a later `step.apply`, the write is committed, and the table decides its result. If
  one with the same index and another term appears, the write will never commit. If a snapshot chunk moves the table
  past its index, the outcome is unknown.
- To read on any node, get the read index from the leader's `reading`, then wait until the local `level.seq` has reached
  it and the table is complete. Sending the local `level.seq` and getting `recent(seq)` in the response saves a round
  trip.
- To catch up, fetch `recent(level.seq)` from any node and pass it to `learn`. If that node no longer has the entries,
  or the local table is incomplete (`level.patched`), fetch a chunk after `level.has` and pass it to `take_page`. Do
  this periodically while `has_to_learn`, and whenever `Step.lags` names a source.
- To change voters, periodically pass the result of `voter_selection.next_voters` to the leader's `seat`.
- Before stopping, call `resign`, so that the group need not wait for an election timeout.
- Periodically let a leader `meet` any other leader that it hears of (`core/raft/history.py`).
- Keep `lost`, `others` and `is_complete` up to date. They serve recovery from a lost quorum: see `is_stuck`.

`now_s` is read for each call, in seconds, from a monotonic clock that keeps running while the process or the machine
sleeps (CLOCK_BOOTTIME). A Raft id is "member id/ledger id". A ledger that is lost or recreated therefore has a new id,
and cannot vote with a log that it has forgotten.

An existing library would have brought its own sockets and event loop, and etcd a second daemon. Here time, randomness,
disk and network are inputs, so `tests/sim/test_raft.py` injects hundreds of random faults and checks that the
clients' history is linearizable.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

from p2pfs.core.raft import history
from p2pfs.core.raft.effects import NotLeader, Step, Write
from p2pfs.core.raft.leader import Leader, RaftTiming
from p2pfs.core.raft.log import ERA, HASH_MASK, AppliedState, Log, LogEntry, Position, Saved, SnapshotChunk, era_of
from p2pfs.core.raft.messages import (
    BATCH_BYTES,
    MAX_BODY_BYTES,
    MAX_ENTRIES,
    AppendEntries,
    AppendResponse,
    Message,
    RequestVote,
    TimeoutNow,
    VoteResponse,
)
from p2pfs.core.swim.probe_order import RandomSource

__all__ = [
    "TICK_S",
    "AppliedState",
    "LogEntry",
    "NotLeader",
    "Position",
    "Raft",
    "RaftTiming",
    "Saved",
    "SnapshotChunk",
    "Step",
    "Write",
]

TICK_S = 0.1
WITNESSES = 8
"""Number of members that a voter polls to find out whether the cluster has recovered without it."""
ERAS = 1000
"""A new recovery epoch is drawn from this many, so that if two halves of a cluster forget each other, one outranks the
other.
"""


class Raft:
    """One node's Raft state. Not thread-safe; no method blocks."""

    def __init__(
        self, id: str, saved: Saved, timing: RaftTiming, chance: RandomSource, now_s: float,
        report_loss: Callable[[set[str]], bytes] = lambda voters: b"",
    ) -> None:
        """`report_loss` builds a new leader's first command if the given voters may have lost acknowledged changes."""
        self.id = id
        self.term = saved.term
        self.leader = ""
        """The current leader's id; empty if none is known."""
        self.lost: frozenset[str] = frozenset()
        """Raft ids that will never return, because the operator said so or because the member has a new ledger."""
        self.others: frozenset[str] = frozenset()
        """Raft ids of all other members that were not forgotten; "member id/" if the ledger id is not known yet."""
        self.is_complete = False
        """All of `others` are believed to be reachable."""
        self.flush_ms = 0
        """This node's disk write latency, as measured by the caller."""
        self.is_partial = saved.is_partial
        """The table may lack rows. The node loses elections to nodes with complete tables, and any leader's table
        replaces this one.
        """
        self.is_halted = False
        """The table is being replaced, and this instance no longer acts."""
        self._log = Log(saved.level, saved.entries)
        self._vote = saved.vote
        self._report_loss = report_loss
        self._timing = timing
        self._chance = chance
        self._office: Leader | None = None
        self._votes: set[str] = set()
        self._partial_votes: set[str] = set()
        self._asked = 0
        """The term for which this node last requested votes."""
        self._is_trial = False
        self._has_stood = False
        """It has started an election since it last knew a leader."""
        self._needed: frozenset[str] | None = None
        """The nodes whose votes are all required; None means a majority of the voters."""
        self._heard_s = now_s
        """When the leader was last heard from. Starts at now, because a leader's lease may rely on the previous
        process.
        """
        if self._log.voters == (id,) and self._log.are_voters_settled:
            self._heard_s = -math.inf
        self._stand_s = 0.0
        self._wait(self._heard_s)
        # Output collected for the next step.
        self._saved = (self.term, self._vote)
        self._is_unsynced = False
        self._cut: int | None = None
        self._new: tuple[LogEntry, ...] = ()
        self._unlogged: tuple[LogEntry, ...] = ()
        self._messages: list[tuple[str, Message]] = []
        self._apply: list[LogEntry] = []
        self._lags = ""

    def hold_back(self, now_s: float) -> None:
        """Delay campaigning, so that this node first hears whether other members have moved on while it was down."""
        self._heard_s = now_s
        self._wait(now_s)

    # --- state -----------------------------------------------------------------------------------------

    @property
    def level(self) -> AppliedState:
        """The table's applied state once all returned steps have been executed."""
        return self._log.level

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters as far as this node knows; empty if there is no ledger yet."""
        return self._log.voters

    @property
    def is_leader(self) -> bool:
        """Whether this node currently leads, and so accepts proposals."""
        return self._office is not None

    @property
    def has_to_learn(self) -> bool:
        """Whether the node must pull updates: it is a learner, knows no leader (it may have been removed as a voter),
        or its table is incomplete.
        """
        return not self._office and (self.id not in self.voters or not self.leader or self.level.patched > 0)

    @property
    def is_stuck(self) -> bool:
        """Whether the quorum is permanently lost, or this node has heard that others recovered from such a loss.

        An election then needs the votes of all remaining members, not only of the voters, because a node that was down
        may not know the current voters. So only one candidate can win, and it has every entry that any member has. Its
        first entry makes the surviving voters the new configuration and begins a recovery epoch. Voters of the older
        epoch, if they are alive after all, may form a majority of their own, but become stuck as soon as they hear of
        the new one.
        """
        return bool(self.voters) and (
            2 * len(self._left) <= len(self.voters) or era_of(self._log.last.term) < era_of(self.term)
        )

    @property
    def _left(self) -> tuple[str, ...]:
        return tuple(id for id in self.voters if id not in self.lost)

    def reading(self, now_s: float) -> int | None:
        """Return the read index, which a table must reach before it is read. On None, ask `leader` or retry."""
        office = self._office
        if office and self.level.term == office.term and office.has_lease(now_s):
            return self.level.seq
        return None

    def recent(self, after: int) -> AppendEntries | None:
        """Return the committed entries after index `after` that fit in one message, or None if a snapshot is needed."""
        level, office = self.level, self._office
        if after < self._log.begin.seq or level.patched:
            return None
        entries = tuple(entry for entry in self._log.after(after, MAX_ENTRIES, BATCH_BYTES) if entry.seq <= level.seq)
        return AppendEntries(
            level.term, Position(after, self._log.term_at(after) or 0), entries, level.seq, 0.0,
            before_hash=self._log.hash_at(after), first=office.first if office and office.term == level.term else 0,
            is_sole_voter=self.voters == (self.id,),
        )

    def contradicts(self, news: AppendEntries) -> bool:
        """Return whether this node has applied an entry that is not in the sender's history."""
        return not self.level.patched and history.contradicts(self._log, news)

    def responsive_voters(self, now_s: float) -> list[str]:
        """Return the voters that a leader could `transfer` to, best first."""
        return self._office.responsive(now_s) if self._office else []

    # --- events ----------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> Step:
        """Run the election and heartbeat timers."""
        if self._office:
            if self._office.is_alone(now_s):
                self._follow(self.term, "", now_s)
            elif now_s >= self._stand_s:
                self._wait(now_s)
                if not self._office.transferee and (faster := self._office.faster_voter(now_s, self.flush_ms)):
                    return self.transfer(now_s, faster)
                self._say_to(self._witnesses(), RequestVote(self.term + 1, self._last, is_trial=True))
        elif now_s >= self._stand_s and (self.id in self.voters or self.is_stuck):
            self.leader = ""
            if self._may_stand:
                self._stand(now_s, is_trial=True)
        return self._step(now_s)

    def propose(self, now_s: float, bodies: Iterable[bytes]) -> Step:
        """Append commands to the log. Raises NotLeader, or ValueError for an empty or oversized command."""
        bodies = list(bodies)
        if not all(0 < len(body) <= MAX_BODY_BYTES for body in bodies):
            raise ValueError(f"a command has 1 to {MAX_BODY_BYTES} bytes")
        if self._office is None or self._office.transferee:
            raise NotLeader(self.leader)
        self._new += tuple(self._log.append(self.term, self._office.salt, body) for body in bodies)
        return self._step(now_s)

    def synced(self, now_s: float, write: Write) -> Step:
        """Record that `write` is on disk. Only now does a leader count itself toward the majority for its entries."""
        if self._office and write.entries and write.entries[-1].term == self.term:
            self._office.synced = write.entries[-1].seq
        return self._step(now_s)

    def seat(self, now_s: float, voters: Sequence[str]) -> Step:
        """Request a new set of voters, which differs from the current one by at most one node.

        The change takes effect once a new voter has caught up. Raises NotLeader, or ValueError for a larger change.
        """
        if self._office is None:
            raise NotLeader(self.leader)
        if not voters or len(set(voters) ^ set(self.voters)) > 1:
            raise ValueError("voters change one at a time")
        self._office.wanted = tuple(voters)
        return self._step(now_s)

    def resign(self, now_s: float) -> Step:
        """Prepare to stop: a leader steps down and lets another voter take over at once."""
        self._leave_office(now_s)
        return self._step(now_s)

    def transfer(self, now_s: float, voter: str) -> Step:
        """Transfer leadership to `voter` as soon as it has the whole log (section 3.10). Raises NotLeader."""
        if self._office is None:
            raise NotLeader(self.leader)
        self._office.transferee, self._office.transfer_until_s = voter, now_s + self._timing.patience_s
        return self._step(now_s)

    def hear_of(self, now_s: float, applied: Position) -> Step:
        """Record that another node has applied this entry.

        A leader that lacks an entry of its own term was rolled back, and steps down.
        """
        if self._office and applied.term == self.term and applied.seq > self._log.last.seq:
            self._follow(self.term, "", now_s)
        return self._step(now_s)

    def meet(self, now_s: float, other: AppliedState, is_leader: bool = True) -> Step:
        """Compare histories with a node whose table is at `other`: restored voters may have formed a second group."""
        is_rival = is_leader or (len(self.voters) == 1 < len(other.voters) and not other.patched)
        is_outranked = era_of(other.term) >= era_of(self.term) and history.outranks(other, self.level)
        if self._office and is_rival and is_outranked and history.have_forked(self.level, other):
            return self.give_up(other.term)
        return self._step(now_s)

    def give_up(self, term: int) -> Step:
        """Discard this node's table in favor of the history that has `term`, and halt."""
        step = self._gathered()._replace(superseded_by=term)
        self.halt()
        return step

    def halt(self) -> None:
        """Stop acting, which looks like a crash to other nodes. The caller continues with a new `Raft`."""
        self.is_halted, self._office, self.leader = True, None, ""

    def learn(self, now_s: float, news: AppendEntries) -> Step:
        """Apply committed entries from any node's `recent`."""
        level, entries = self.level, news.entries
        if self._office or level.patched or self.is_halted:
            return self._step(now_s)
        is_behind_era = self._is_older_than(news.term) and news.committed < level.seq
        if self.is_partial or is_behind_era or self.contradicts(news):
            return self._on_other_history(now_s, news.term, bool(news.first), news.is_sole_voter)
        if entries and news.before.seq <= level.seq:
            has_log = self._log.last.seq > level.seq
            self._take(entries)
            if not has_log and self.id not in self.voters:  # A learner needs them only in its table.
                self._cut, self._new, self._unlogged = None, (), self._new
                self._is_unsynced = True
            self._commit(entries[-1].seq)
        return self._step(now_s)

    def take_page(self, now_s: float, page: SnapshotChunk, leader_term: int = 0) -> Step:
        """Offer a snapshot chunk before storing its rows. `leader_term` is the sender's term if it is a leader.

        If the step has `takes_page`, store the rows in one synced transaction with its `write` and `level`. Otherwise
        the chunk is obsolete.
        """
        level = self.level
        if self._office or self.is_halted or era_of(page.of.term) < era_of(self._last_term):
            return self._step(now_s)  # In the last case the sender has not heard of the recovery.
        has_forked = history.have_forked(level, page.of)
        if has_forked is None:
            has_forked = level.has > 0 and self._is_older_than(page.of.term)
        if has_forked or self.is_partial:
            term = max(page.of.term, leader_term)
            return self._on_other_history(now_s, term, bool(leader_term), len(page.of.voters) == 1)
        goes_on = page.after <= level.has < page.up_to
        if not (goes_on or page.after == 0) or not level.seq < page.of.seq >= page.up_to:
            return self._step(now_s)
        if not level.patched and self._log.holds(page.of.position, page.of.hash):
            self._commit(page.of.seq)  # The log already has everything in the chunk.
            return self._step(now_s)
        if page.up_to < (goal := max(level.goal, page.of.seq)):
            terms = page.of.terms if goal == page.of.seq else level.terms
            self._log.level = level._replace(patched=page.up_to, goal=goal, terms=terms)
            if not self.voters:  # The first chunk shows a node that a ledger exists.
                self._log = Log(self.level._replace(voters=page.of.voters), ())
        else:
            had = self._log.last.seq
            self._log = self._log.moved(page.of)
            if had > self._log.last.seq:
                self._cut = page.of.seq
        step = self._step(now_s)
        return step._replace(write=step.write or Write(self.term, self._vote), level=self.level, takes_page=True)

    def receive(self, now_s: float, sender: str, message: Message) -> Step:
        """Handle a Raft message from another node."""
        if self.is_halted:
            return Step()
        if isinstance(message, RequestVote):
            self._be_asked(now_s, sender, message)
        elif message.term > self.term and not (
            isinstance(message, VoteResponse) and message.is_trial and message.is_given
        ):
            self._follow(message.term, "", now_s)
        if isinstance(message, AppendEntries):
            return self._be_told(now_s, sender, message)
        if isinstance(message, VoteResponse):
            self._be_voted(now_s, sender, message)
        elif isinstance(message, AppendResponse) and self._office and message.term == self.term:
            self._office.hear(now_s, sender, message)
            return self.hear_of(now_s, Position(message.applied, message.term))
        elif isinstance(message, TimeoutNow) and message.term == self.term and self._may_stand:
            self._stand(now_s, is_trial=False, is_bidden=True)
        return self._step(now_s)

    # --- elections -------------------------------------------------------------------------------------

    @property
    def _may_stand(self) -> bool:
        if self.level.patched or self._office or self.is_halted:
            return False
        return self.is_complete if self.is_stuck else self.id in self.voters

    @property
    def _last(self) -> Position:
        """How up-to-date this node's log counts in an election."""
        return self._log.last._replace(term=0) if self.is_partial else self._log.last

    def _counts_on_leader(self, now_s: float) -> bool:
        if self._office:
            return self._office.has_lease(now_s)
        return now_s < self._heard_s + self._timing.patience_s

    def _wait(self, since_s: float) -> None:
        self._stand_s = since_s + self._timing.patience_s * (1 + self._chance.random() / 2)

    def _follow(self, term: int, leader: str, now_s: float) -> None:
        if term > self.term:
            self.term, self._vote = term, ""
        if self._office:
            self._office = None
            self._heard_s = -math.inf
            self._wait(now_s)
        self.leader = leader
        self._has_stood &= not leader
        self._votes.clear()

    def _stand(self, now_s: float, is_trial: bool, is_bidden: bool = False) -> None:
        """Start a pre-vote or an election for the next term."""
        self._wait(now_s)
        if not is_trial and not self._has_stood:
            # Retry soon after a split vote, but only once: with slow disks an election needs the full timeout.
            self._stand_s -= 0.8 * self._timing.patience_s
            self._has_stood = True
        self._is_trial = is_trial
        self._votes, self._partial_votes = {self.id}, set()
        self._asked, self._needed = self.term + 1, None
        if self.is_stuck:
            era = era_of(max(self.term, self._log.last.term)) + 1 + int(ERAS * self._chance.random())
            self._asked, self._needed = era * ERA, self.others
        if not is_trial:
            self.term, self._vote, self.leader = self._asked, self.id, ""
        ask = RequestVote(self._asked, self._last, is_trial, is_bidden)
        self._say_to(self.voters if self._needed is None else self._needed, ask)
        if is_trial and self._needed is None:
            self._say_to(self._witnesses(), ask)
        self._count(now_s)

    def _say_to(self, whom: Iterable[str], message: Message) -> None:
        self._messages += [(id, message) for id in sorted(whom) if id != self.id]

    def _witnesses(self) -> list[str]:
        """Sample members whose higher terms would reveal that the cluster forgot this node and recovered without it."""
        others = sorted(set(map(_unnamed, self.others)))
        return self._chance.sample(others, k=min(len(others), WITNESSES))

    def _be_asked(self, now_s: float, sender: str, ask: RequestVote) -> None:
        if self._counts_on_leader(now_s) and not ask.is_bidden:
            is_given = False
        else:
            if ask.term > self.term and not ask.is_trial:
                self._follow(ask.term, "", now_s)
            mine = self._last
            is_level = (ask.last.term, ask.last.seq) >= (mine.term, mine.seq)
            is_free = ask.term > self.term or (ask.term == self.term and self._vote in ("", sender))
            is_given = is_level and is_free
        if is_given and not ask.is_trial:
            self._vote = sender
            self._wait(now_s)
        term = ask.term if is_given else max(self.term, self._log.last.term)
        was_voter = _unnamed(self.id) in map(_unnamed, self.voters)
        self._messages.append((sender, VoteResponse(term, is_given, ask.is_trial, self.is_partial and was_voter)))

    def _be_voted(self, now_s: float, sender: str, vote: VoteResponse) -> None:
        is_mine = vote.is_trial == self._is_trial and vote.term == self._asked
        if vote.is_given and is_mine and self._votes:
            self._votes |= {sender, _unnamed(sender)}
            self._partial_votes |= {_unnamed(sender)} if vote.is_partial else set()
            self._count(now_s)

    def _count(self, now_s: float) -> None:
        voters = self.voters
        if self._needed is None:
            has_won = len(self._votes & set(voters)) > len(voters) // 2
        else:
            has_won = self._needed <= self._votes
            voters = self._left or (self.id,)
        if not has_won:
            return
        if self._is_trial:
            if self._may_stand:
                self._stand(now_s, is_trial=False)
            return
        first_command = self._report_loss(partial) if (partial := self._voters_with_losses()) else b""
        self._votes.clear()
        self.leader, self.is_partial, self._has_stood = self.id, False, False
        self._office = Leader(
            self.id, self.term, self._log, self._timing, now_s, int(HASH_MASK * self._chance.random())
        )
        self._new += (self._log.append(self.term, self._office.salt, first_command, voters),)

    def _voters_with_losses(self) -> set[str]:
        """Return the voters with partial tables, if a majority could have committed a change that no complete table
        has.
        """
        absent = set(map(_unnamed, self.voters)) - set(map(_unnamed, self._votes))
        if self.is_partial:
            return self._partial_votes | {_unnamed(self.id)}
        return self._partial_votes if len(self._partial_votes | absent) > len(self.voters) // 2 else set()

    # --- log replication -------------------------------------------------------------------------------

    def _be_told(self, now_s: float, sender: str, append: AppendEntries) -> Step:
        """Handle AppendEntries: accept the entries if they continue the local log, and respond."""
        log, is_taken, seq = self._log, False, 0
        if append.is_sole_voter and self._outranks_sole_voter(append.term) and self.contradicts(append):
            return self._step(now_s)
        if not self.level.patched and append.term == self.term and history.reuses_term(log, append):
            self._follow(self.term + 1, "", now_s)  # An election decides which of the two histories survives.
        if self.level.term > self.term:  # It has learned entries without hearing from their leader.
            self._follow(self.level.term, "", now_s)
        if append.term == self.term:
            self._follow(self.term, sender, now_s)
            self._heard_s = now_s
            self._wait(now_s)
            if self.is_partial or self.contradicts(append):
                return self.give_up(append.term)
            is_taken, seq = self._append(sender, append)
        self._messages.append(
            (sender, AppendResponse(self.term, is_taken, seq, append.sent_s, self.level.seq, self.flush_ms))
        )
        return self._step(now_s)

    def _append(self, sender: str, append: AppendEntries) -> tuple[bool, int]:
        """Return `is_taken` and `seq` for the response."""
        log, end = self._log, append.before.seq + len(append.entries)
        if self.level.patched:
            # This log lacks committed entries, so no leader can depend on it. It accepts no entries until the table is
            # complete.
            self._lags = sender
            return True, 0
        if end < log.begin.seq:
            # Too old to compare. An older version's leader does not skip ahead on a rejection; the digests are compared
            # later.
            return not append.first and not self._is_older_than(append.term), self.level.seq
        if append.before.seq < log.begin.seq or log.holds(append.before, append.before_hash):
            self._take(append.entries)
            self._commit(min(append.committed, end))
            return True, end
        self._lags = sender if append.is_far else ""
        return False, log.last.seq if log.last.seq < append.before.seq else self.level.seq

    def _on_other_history(self, now_s: float, term: int, is_leader: bool, is_sole_voter: bool) -> Step:
        """Handle a node with a diverged history. It replaces ours if it is a leader's or of a later recovery epoch."""
        if is_sole_voter and self._outranks_sole_voter(term):
            return self._step(now_s)
        if is_leader and term == self.level.term == self.term and self._counts_on_leader(now_s):
            self._follow(term + 1, "", now_s)  # An election decides between two histories with the same term.
        elif is_leader if self.is_partial else self._is_older_than(term) or (is_leader and term >= self.level.term):
            return self.give_up(term)
        return self._step(now_s)

    def _outranks_sole_voter(self, term: int) -> bool:
        """A sole voter with another history was restored from before the cluster grew. It yields in `meet`."""
        return len(self.level.voters) > 1 and not self.is_partial and not self._is_older_than(term)

    def _is_older_than(self, term: int) -> bool:
        """Return whether all local state is from an earlier recovery epoch than `term`."""
        return era_of(self._last_term) < era_of(term)

    @property
    def _last_term(self) -> int:
        return max(self._log.last.term, self.level.term)

    def _take(self, entries: Sequence[LogEntry]) -> None:
        had = self._log.last.seq
        new = self._log.take(entries)
        if new and new[0].seq <= had:
            self._cut = new[0].seq - 1
        self._new += new

    def _commit(self, up_to: int) -> None:
        self._apply += self._log.apply(up_to)

    def _lead(self, now_s: float) -> None:
        """Do the leader's work after any event: commit, change voters, replicate, and transfer leadership."""
        office = self._office
        if office is None:
            return
        self._commit(office.committed())
        if change := office.change():
            self._new += (self._log.append(self.term, office.salt, b"", change),)
        self._messages += office.appends(now_s)
        if now_s > office.transfer_until_s:
            office.transferee = ""
        if office.has_all(office.transferee) or (self.id not in self.voters and self._log.are_voters_settled):
            self._leave_office(now_s)

    def _leave_office(self, now_s: float) -> None:
        if office := self._office:
            if heir := office.transferee if office.has_all(office.transferee) else office.heir():
                self._messages.append((heir, TimeoutNow(self.term)))
            self._follow(self.term, "", now_s)

    def _step(self, now_s: float) -> Step:
        self._lead(now_s)
        return self._gathered()

    def _gathered(self) -> Step:
        if self.is_halted:
            return Step()
        state = (self.term, self._vote)
        write = None
        if state != self._saved or self._new or self._cut is not None or (self._is_unsynced and self._messages):
            write = Write(*state, self._cut, self._new)
            self._is_unsynced = False
        level = self.level if self._apply else None
        step = Step(write, tuple(self._messages), tuple(self._apply), level, lags=self._lags, unlogged=self._unlogged)
        self._saved, self._cut, self._new, self._lags = state, None, (), ""
        self._messages, self._apply, self._unlogged = [], [], ()
        return step


def _unnamed(id: str) -> str:
    """Strip the ledger id from a Raft id, leaving "member id/"."""
    return id.partition("/")[0] + "/"
