"""The keepers: a few members that agree on one order of all changes to the ledger. One, the clerk, gives the numbers.

This is Raft as a pure state machine. Source: Ongaro, "Consensus: Bridging Theory and Practice", 2014: sections 3
(voting and the log), 4 (changes of voters), 6.4 (reads), 9.6 (pre-vote, a *trial* here). Beyond it: applied entries
leave the log, for the table's rows say which seq changed them last; who lags further than memory reaches takes pages of
rows.

Every node with a ledger has a `Raft`; most of them are no voters, and learn. What the owner does:

- Each call returns a `Step`. Do the steps in the order in which they were returned. Meanwhile call on: what comes while
  the disk works is one step more, and `Step.then` makes one of those that wait, so that they share a sync.
- When the `write` of a step is on disk, say so by `synced`.
- `tick` every `TICK_S` or so. `receive` what other keepers send: messages may be lost, doubled, late or overtaken.
- A write: `propose` it on the clerk (`NotLeader` says who that is). Its entry is in `step.write.entries`. When an entry
  of the same position comes in some `step.apply`, it happened, with the outcome that the table gave. When one of the
  same seq and another term comes, it never will. When the table passes its seq by a page, nobody here knows.
- A read of any node's table: ask the clerk for `reading`, then wait until one's own `level.seq` has reached it and the
  table is whole. It saves a turn to ask with one's own `level.seq`, and to get `recent(seq)` with the answer.
- To learn: ask any node for `recent(level.seq)`, and `learn` these entries. If it has them no more, or one's own table
  is not whole (`level.patched`), ask it for a page after `level.has`, and `take_page`. Do so now and then while
  `has_to_learn`, and when `Step.lags` names whom to ask.
- Who votes: now and then give the clerk the outcome of `keepers_choice.next_voters`, by `seat`.
- To stop: `resign`, so that nobody has to wait for another clerk.
- Now and then, let a leader `meet` any other leader that it hears of (`core/raft/history.py`).
- Who is gone for good, and who is left: say so by `lost`, `others` and `is_complete`. `is_stuck` tells what for.

`now_s` is seconds of a clock that only goes forward, and goes on while the process or the machine sleeps
(CLOCK_BOOTTIME), read for that call. Ids of keepers are "member id/ledger id": a ledger that is lost or begun anew is a
new keeper, so it cannot vote by what it has forgotten.

A finished library would have brought its own sockets and event loop, etcd a second daemon. Here time, chance, disk and
network are arguments, so `tests/sim/test_keepers.py` draws faults by the hundred and checks that what clients saw has
an order.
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
"""Members that a keeper asks whether others went on without it."""
ERAS = 1000
"""Of so many one is drawn: should two halves of a cluster strike each other, one of them will outrank the other."""


class Raft:
    """One node's part. Not thread-safe; nothing here blocks."""

    def __init__(
        self, id: str, saved: Saved, timing: RaftTiming, chance: RandomSource, now_s: float,
        report_loss: Callable[[set[str]], bytes] = lambda voters: b"",
    ) -> None:
        """`report_loss` gives a new leader's first command if those voters may have lost acknowledged changes."""
        self.id = id
        self.term = saved.term
        self.leader = ""
        """Whom this node counts on; empty: nobody."""
        self.lost: frozenset[str] = frozenset()
        """Keepers that never come back, by the operator's word, or because their ledger is another one now."""
        self.others: frozenset[str] = frozenset()
        """The copies of all other members but those that were struck; "member id/" of one that has not said its id."""
        self.is_complete = False
        """All of them should answer now."""
        self.flush_ms = 0
        """How long this node's disk takes for a write, as the owner measures it."""
        self.is_partial = saved.is_partial
        """The table may lack rows. It loses each election to a complete one, and is replaced by any leader's."""
        self.is_halted = False
        """Its table is being replaced: it does nothing any more."""
        self._log = Log(saved.level, saved.entries)
        self._vote = saved.vote
        self._report_loss = report_loss
        self._timing = timing
        self._chance = chance
        self._office: Leader | None = None
        self._votes: set[str] = set()
        self._partial_votes: set[str] = set()
        self._asked = 0
        """The term for which it asked for votes last."""
        self._is_trial = False
        self._has_stood = False
        """Since it last knew of a leader."""
        self._needed: frozenset[str] | None = None
        """Who has to vote for it; None: a majority of the voters."""
        self._heard_s = now_s
        """Of the clerk. Before it ended, this process may have heard one whose lease counts on it."""
        if self._log.voters == (id,) and self._log.are_voters_settled:
            self._heard_s = -math.inf
        self._stand_s = 0.0
        self._wait(self._heard_s)
        # What the next step has.
        self._saved = (self.term, self._vote)
        self._is_unsynced = False
        self._cut: int | None = None
        self._new: tuple[LogEntry, ...] = ()
        self._unlogged: tuple[LogEntry, ...] = ()
        self._messages: list[tuple[str, Message]] = []
        self._apply: list[LogEntry] = []
        self._lags = ""

    def hold_back(self, now_s: float) -> None:
        """There are other members, and they may have gone on while this one was away: let it hear of it first."""
        self._heard_s = now_s
        self._wait(now_s)

    # --- reading -------------------------------------------------------------------------------------

    @property
    def level(self) -> AppliedState:
        """Up to where the table is, once all steps are done."""
        return self._log.level

    @property
    def voters(self) -> tuple[str, ...]:
        """The keepers, as far as this node knows; empty: there is no ledger yet."""
        return self._log.voters

    @property
    def is_leader(self) -> bool:
        """It takes proposals."""
        return self._office is not None

    @property
    def has_to_learn(self) -> bool:
        """No clerk tells it what is new: it is no voter, or was one and has not heard that it no longer is."""
        return not self._office and (self.id not in self.voters or not self.leader or self.level.patched > 0)

    @property
    def is_stuck(self) -> bool:
        """A majority of the voters is gone for good, or this node has heard that others went on without one.

        Then all members that are left have to vote, not only the keepers: one that was away may not know who they are
        by now. So no two can go on, and who does has all that any of them has. Its first entry seats the keepers that
        are left. It begins an era: the keepers of the older one may be a majority of their own, should they live, and
        are stuck as soon as they hear of it.
        """
        return bool(self.voters) and (
            2 * len(self._left) <= len(self.voters) or era_of(self._log.last.term) < era_of(self.term)
        )

    @property
    def _left(self) -> tuple[str, ...]:
        return tuple(id for id in self.voters if id not in self.lost)

    def reading(self, now_s: float) -> int | None:
        """The seq that a table has to reach before it is read; None: nobody can tell here, ask `clerk`, or again."""
        office = self._office
        if office and self.level.term == office.term and office.has_lease(now_s):
            return self.level.seq
        return None

    def recent(self, after: int) -> AppendEntries | None:
        """Committed entries after that one, as many as a message holds; None: they are gone, take pages."""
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
        """Has this node applied an entry that the sender's history does not have?"""
        return not self.level.patched and history.contradicts(self._log, news)

    def responsive_voters(self, now_s: float) -> list[str]:
        """Those that a leader could `transfer` to, the best first."""
        return self._office.responsive(now_s) if self._office else []

    # --- what happens --------------------------------------------------------------------------------

    def tick(self, now_s: float) -> Step:
        """Time has passed."""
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
        """Give commands their numbers. Raises NotClerk; ValueError for an empty command or one that is too long."""
        bodies = list(bodies)
        if not all(0 < len(body) <= MAX_BODY_BYTES for body in bodies):
            raise ValueError(f"a command has 1 to {MAX_BODY_BYTES} bytes")
        if self._office is None or self._office.transferee:
            raise NotLeader(self.leader)
        self._new += tuple(self._log.append(self.term, self._office.salt, body) for body in bodies)
        return self._step(now_s)

    def synced(self, now_s: float, write: Write) -> Step:
        """That write is on disk. Only now does a leader count itself among those who have its entries."""
        if self._office and write.entries and write.entries[-1].term == self.term:
            self._office.synced = write.entries[-1].seq
        return self._step(now_s)

    def seat(self, now_s: float, voters: Sequence[str]) -> Step:
        """These should vote: one more or one less than `voters`, or the same. Happens when a new one is level.

        Raises NotClerk; ValueError for more than one change.
        """
        if self._office is None:
            raise NotLeader(self.leader)
        if not voters or len(set(voters) ^ set(self.voters)) > 1:
            raise ValueError("voters change one at a time")
        self._office.wanted = tuple(voters)
        return self._step(now_s)

    def resign(self, now_s: float) -> Step:
        """This node stops soon: if it is the clerk, another one takes over at once."""
        self._leave_office(now_s)
        return self._step(now_s)

    def transfer(self, now_s: float, voter: str) -> Step:
        """Hand over to that voter as soon as it has the whole log (section 3.10). Raises NotClerk."""
        if self._office is None:
            raise NotLeader(self.leader)
        self._office.transferee, self._office.transfer_until_s = voter, now_s + self._timing.patience_s
        return self._step(now_s)

    def hear_of(self, now_s: float, applied: Position) -> Step:
        """Another node has applied that entry. A leader that lacks one of its own term was rolled back: it resigns."""
        if self._office and applied.term == self.term and applied.seq > self._log.last.seq:
            self._follow(self.term, "", now_s)
        return self._step(now_s)

    def meet(self, now_s: float, other: AppliedState, is_leader: bool = True) -> Step:
        """Another node's table is at `other`. If it is a leader's, restored voters may have formed a second group."""
        is_rival = is_leader or (len(self.voters) == 1 < len(other.voters) and not other.patched)
        is_outranked = era_of(other.term) >= era_of(self.term) and history.outranks(other, self.level)
        if self._office and is_rival and is_outranked and history.have_forked(self.level, other):
            return self.give_up(other.term)
        return self._step(now_s)

    def give_up(self, term: int) -> Step:
        """This node's table is not that of the history which has that term."""
        step = self._gathered()._replace(superseded_by=term)
        self.halt()
        return step

    def halt(self) -> None:
        """For others this is a crash. The owner goes on with a new `Raft`."""
        self.is_halted, self._office, self.leader = True, None, ""

    def learn(self, now_s: float, news: AppendEntries) -> Step:
        """Committed entries, from any node's `recent`."""
        level, entries = self.level, news.entries
        if self._office or level.patched or self.is_halted:
            return self._step(now_s)
        is_behind_era = self._is_older_than(news.term) and news.committed < level.seq
        if self.is_partial or is_behind_era or self.contradicts(news):
            return self._on_other_history(now_s, news.term, bool(news.first), news.is_sole_voter)
        if entries and news.before.seq <= level.seq:
            has_log = self._log.last.seq > level.seq
            self._take(entries)
            if not has_log and self.id not in self.voters:  # A learner's table alone has to have them.
                self._cut, self._new, self._unlogged = None, (), self._new
                self._is_unsynced = True
            self._commit(entries[-1].seq)
        return self._step(now_s)

    def take_page(self, now_s: float, page: SnapshotChunk, leader_term: int = 0) -> Step:
        """Ask before its rows are stored: only if the step `takes_page`, they are, in one synced transaction with its
        `write` and `level`. Else the page is of no use any more. `leader_term`: the sender's, if it is a leader.
        """
        level = self.level
        if self._office or self.is_halted or era_of(page.of.term) < era_of(self._last_term):
            return self._step(now_s)  # the last: from somebody who has not heard that others went on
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
            self._commit(page.of.seq)  # All that the page would bring is in the log.
            return self._step(now_s)
        if page.up_to < (goal := max(level.goal, page.of.seq)):
            terms = page.of.terms if goal == page.of.seq else level.terms
            self._log.level = level._replace(patched=page.up_to, goal=goal, terms=terms)
            if not self.voters:  # From its first page on, a node knows that there is a ledger.
                self._log = Log(self.level._replace(voters=page.of.voters), ())
        else:
            had = self._log.last.seq
            self._log = self._log.moved(page.of)
            if had > self._log.last.seq:
                self._cut = page.of.seq
        step = self._step(now_s)
        return step._replace(write=step.write or Write(self.term, self._vote), level=self.level, takes_page=True)

    def receive(self, now_s: float, sender: str, message: Message) -> Step:
        """Another keeper said something."""
        if self.is_halted:
            return Step()
        if isinstance(message, RequestVote):
            self._be_asked(now_s, sender, message)
        elif message.term > self.term and not (isinstance(message, VoteResponse) and message.is_trial and message.is_given):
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

    # --- votes ---------------------------------------------------------------------------------------

    @property
    def _may_stand(self) -> bool:
        if self.level.patched or self._office or self.is_halted:
            return False
        return self.is_complete if self.is_stuck else self.id in self.voters

    @property
    def _last(self) -> Position:
        """How up to date this node is in an election."""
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
        """Ask for votes, in the next term."""
        self._wait(now_s)
        if not is_trial and not self._has_stood:
            # After a split vote, try again soon. Only once: where disks are slow, an election needs its time.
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
        """Some that would know, should this node have been struck and others have gone on: their terms are higher."""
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
        self._office = Leader(self.id, self.term, self._log, self._timing, now_s, int(HASH_MASK * self._chance.random()))
        self._new += (self._log.append(self.term, self._office.salt, first_command, voters),)

    def _voters_with_losses(self) -> set[str]:
        """Those whose tables are partial, if a majority could have committed a change that no complete table has."""
        absent = set(map(_unnamed, self.voters)) - set(map(_unnamed, self._votes))
        if self.is_partial:
            return self._partial_votes | {_unnamed(self.id)}
        return self._partial_votes if len(self._partial_votes | absent) > len(self.voters) // 2 else set()

    # --- the log -------------------------------------------------------------------------------------

    def _be_told(self, now_s: float, sender: str, append: AppendEntries) -> Step:
        """Take what the clerk sends, as far as it goes on from what is here."""
        log, is_taken, seq = self._log, False, 0
        if append.is_sole_voter and self._outranks_sole_voter(append.term) and self.contradicts(append):
            return self._step(now_s)
        if not self.level.patched and append.term == self.term and history.reuses_term(log, append):
            self._follow(self.term + 1, "", now_s)  # An election decides which of the two histories goes on.
        if self.level.term > self.term:  # It has learned entries without hearing from their leader.
            self._follow(self.level.term, "", now_s)
        if append.term == self.term:
            self._follow(self.term, sender, now_s)
            self._heard_s = now_s
            self._wait(now_s)
            if self.is_partial or self.contradicts(append):
                return self.give_up(append.term)
            is_taken, seq = self._append(sender, append)
        self._messages.append((sender, AppendResponse(self.term, is_taken, seq, append.sent_s, self.level.seq, self.flush_ms)))
        return self._step(now_s)

    def _append(self, sender: str, append: AppendEntries) -> tuple[bool, int]:
        """What to answer."""
        log, end = self._log, append.before.seq + len(append.entries)
        if self.level.patched:
            # Its log lacks what is committed, so nobody can need its vote. It takes no more until its table is whole.
            self._lags = sender
            return True, 0
        if end < log.begin.seq:
            # Too old to compare. An older version does not go forward on a refusal; the digests are compared later.
            return not append.first and not self._is_older_than(append.term), self.level.seq
        if append.before.seq < log.begin.seq or log.holds(append.before, append.before_hash):
            self._take(append.entries)
            self._commit(min(append.committed, end))
            return True, end
        self._lags = sender if append.is_far else ""
        return False, log.last.seq if log.last.seq < append.before.seq else self.level.seq

    def _on_other_history(self, now_s: float, term: int, is_leader: bool, is_sole_voter: bool) -> Step:
        """A node has another history, with that term. A leader's replaces this one, and so does one of a later era."""
        if is_sole_voter and self._outranks_sole_voter(term):
            return self._step(now_s)
        if is_leader and term == self.level.term == self.term and self._counts_on_leader(now_s):
            self._follow(term + 1, "", now_s)  # An election decides which of two histories with one term goes on.
        elif is_leader if self.is_partial else self._is_older_than(term) or (is_leader and term >= self.level.term):
            return self.give_up(term)
        return self._step(now_s)

    def _outranks_sole_voter(self, term: int) -> bool:
        """A sole voter with another history was restored from before the cluster grew. It gives up, by `meet`."""
        return len(self.level.voters) > 1 and not self.is_partial and not self._is_older_than(term)

    def _is_older_than(self, term: int) -> bool:
        """All that is here is of an older era."""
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
        """The clerk's work after anything that happened."""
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
    """Whichever ledger that member has."""
    return id.partition("/")[0] + "/"
