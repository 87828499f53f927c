"""Raft consensus as a pure state machine: a few voters agree on the order of all changes to the ledger.

Source: Ongaro, "Consensus: Bridging Theory and Practice", 2014: sections 3 (elections and the log), 4 (membership
changes), 6.4 (reads) and 9.6 (pre-vote, `is_pre_vote` here). A log index is called `seq`, and the replicated state is
the ledger's table. Unlike in the dissertation, entries leave the log once they are applied, because each row records
the index that last changed it. A node that lags beyond the entries in memory receives snapshot chunks (pages of rows).

Every node with a ledger has a `Raft`; most of them are learners. The caller drives it as follows:

- Each call returns a `RaftStep`. Execute the steps in the order in which they were returned. Calls may continue during
  a disk write; `RaftStep.then` merges the waiting steps so that they share one sync.
- Call `synced` when a step's `write` is on disk.
- Call `tick` about every `TICK_S`, and `receive` for each message. Messages may be lost, duplicated, delayed or
  reordered.
- To write, call `propose` on the leader (`NotLeader` names it). The new entry is in `step.write.entries`. If an entry
  with the same position appears in a later `step.apply`, the write is committed, and the table decides its result. If
  one with the same index and another term appears, the write will never commit. If a snapshot chunk moves the table
  past its index, the outcome is unknown.
- To read on any node, get the read index from the leader's `read_index`, then wait until the local `applied.seq` has
  reached it and the table is complete. Sending the local `applied.seq` and getting `committed_after(seq)` in the
  response saves a round trip.
- To catch up, fetch `committed_after(applied.seq)` from any node and pass it to `learn`. If that node no longer has the
  entries, or the local table is incomplete (`applied.snapshot_seq`), fetch a chunk after `applied.resume_after` and
  pass it to `install_chunk`. Do this periodically while `needs_catch_up`, and whenever `RaftStep.catch_up_from` names
  a source.
- To change voters, periodically pass the result of `voter_selection.next_voters` to the leader's `change_voters`.
- Call `prepare_stop` while other nodes can still connect, and wait briefly while `is_handing_over`. Call `step_down`
  last. The group then need not wait for an election timeout.
- Periodically let a leader `compare_history` any other leader that it hears of (`ledger/raft/fork_detection.py`).
- Keep `lost`, `others` and `all_reachable` up to date. They serve recovery from a lost quorum: see `needs_recovery`.

`now_s` is read for each call, in seconds, from a monotonic clock that keeps running while the process or the machine
sleeps (CLOCK_BOOTTIME). A Raft id is "member id/ledger id". A ledger that is lost or recreated therefore has a new id,
and cannot vote with a log that it has forgotten.

An existing library would have brought its own sockets and event loop, and etcd a second daemon. Here time, randomness,
disk and network are inputs, so `tests/sim/test_raft.py` injects hundreds of random faults and checks that the
clients' history is linearizable.
"""

import math
from collections.abc import Callable, Iterable, Sequence

from p2pfs.cluster.swim.probe_order import RandomSource
from p2pfs.ledger.raft import fork_detection
from p2pfs.ledger.raft.effects import LogWrite, NotLeader, RaftStep
from p2pfs.ledger.raft.leader import Leader, RaftTiming
from p2pfs.ledger.raft.log import (
    EPOCH_TERMS,
    HASH_MASK,
    AppliedState,
    Log,
    LogEntry,
    PersistentState,
    Position,
    SnapshotChunk,
    epoch_of,
)
from p2pfs.ledger.raft.messages import (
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

__all__ = [
    "TICK_S",
    "AppliedState",
    "LogEntry",
    "LogWrite",
    "NotLeader",
    "PersistentState",
    "Position",
    "Raft",
    "RaftStep",
    "RaftTiming",
    "SnapshotChunk",
]

TICK_S = 0.1
WITNESSES = 8
"""Number of members that a voter polls to find out whether the cluster has recovered without it."""
EPOCH_CHOICES = 1000
"""A new recovery epoch is drawn from this many, so that if two halves of a cluster forget each other, one outranks the
other.
"""


class Raft:
    """One node's Raft state. Not thread-safe; no method blocks."""

    def __init__(
        self, id: str, saved: PersistentState, timing: RaftTiming, rng: RandomSource, now_s: float,
        report_loss: Callable[[set[str]], bytes] = lambda voters: b"",
        report_gap: Callable[[set[str]], bytes] = lambda voters: b"",
    ) -> None:
        """`report_loss` builds a new leader's first command if the given voters may have lost acknowledged changes, and
        `report_gap` if the given voters were forgotten and may have taken such changes with them.
        """
        self.id = id
        self.term = saved.term
        self.leader = ""
        """The current leader's id; empty if none is known."""
        self.lost: frozenset[str] = frozenset()
        """Raft ids that will never return, because the operator said so or because the member has a new ledger."""
        self.others: frozenset[str] = frozenset()
        """Raft ids of all other members that were not forgotten; "member id/" if the ledger id is not known yet."""
        self.all_reachable = False
        """All of `others` are believed to be reachable."""
        self.flush_ms = 0
        """This node's disk write latency, as measured by the caller."""
        self.is_partial = saved.is_partial
        """The table may lack rows. The node loses elections to nodes with complete tables, and any leader's table
        replaces this one.
        """
        self.is_halted = False
        """The table is being replaced, and this instance no longer acts."""
        self._log = Log(saved.applied, saved.entries)
        self._vote = saved.vote
        self._stopping_since_s: float | None = None
        self._handed_over_s = -math.inf
        self._report_loss = report_loss
        self._report_gap = report_gap
        self._timing = timing
        self._rng = rng
        self._leader_state: Leader | None = None
        self._votes: set[str] = set()
        self._partial_votes: set[str] = set()
        self._campaign_term = 0
        """The term for which this node last requested votes."""
        self._is_pre_vote = False
        self._has_campaigned = False
        """It has started an election since it last knew a leader."""
        self._required_votes: frozenset[str] | None = None
        """The nodes whose votes are all required; None means a majority of the voters."""
        self._last_contact_s = now_s
        """When the leader was last heard from. Starts at now, because a leader's lease may rely on the previous
        process.
        """
        if self._log.voters == (id,) and self._log.are_voters_committed:
            self._last_contact_s = -math.inf
        self._election_due_s = 0.0
        self._reset_timer(self._last_contact_s)
        # Output collected for the next step.
        self._saved = (self.term, self._vote)
        self._is_unsynced = False
        self._truncate_after: int | None = None
        self._new_entries: tuple[LogEntry, ...] = ()
        self._unlogged: tuple[LogEntry, ...] = ()
        self._messages: list[tuple[str, Message]] = []
        self._apply: list[LogEntry] = []
        self._catch_up_from = ""

    def delay_campaign(self, now_s: float) -> None:
        """Delay campaigning, so that this node first hears whether other members have moved on while it was down."""
        self._last_contact_s = now_s
        self._reset_timer(now_s)

    # --- state -----------------------------------------------------------------------------------------

    @property
    def applied(self) -> AppliedState:
        """The table's applied state once all returned steps have been executed."""
        return self._log.applied

    @property
    def voters(self) -> tuple[str, ...]:
        """The voters as far as this node knows; empty if there is no ledger yet."""
        return self._log.voters

    @property
    def is_leader(self) -> bool:
        """Whether this node currently leads, and so accepts proposals."""
        return self._leader_state is not None

    @property
    def needs_catch_up(self) -> bool:
        """Whether the node must pull updates: it is a learner, knows no leader (it may have been removed as a voter),
        or its table is incomplete.
        """
        return not self._leader_state and (
            self.id not in self.voters or not self.leader or self.applied.snapshot_seq > 0
        )

    @property
    def needs_recovery(self) -> bool:
        """Whether the quorum is permanently lost, or this node has heard that others recovered from such a loss.

        An election then needs the votes of all remaining members, not only of the voters, because a node that was down
        may not know the current voters. So only one candidate can win, and it has every entry that any member has. Its
        first entry makes the surviving voters the new configuration and begins a recovery epoch. Voters of the older
        epoch, if they are alive after all, may form a majority of their own, but become stuck as soon as they hear of
        the new one.
        """
        return bool(self.voters) and (
            2 * len(self._survivors) <= len(self.voters) or epoch_of(self._log.last.term) < epoch_of(self.term)
        )

    @property
    def _survivors(self) -> tuple[str, ...]:
        return tuple(id for id in self.voters if id not in self.lost)

    def read_index(self, now_s: float) -> int | None:
        """Return the read index, which a table must reach before it is read. On None, ask `leader` or retry."""
        state = self._leader_state
        if state and self.applied.term == state.term and state.has_lease(now_s):
            return self.applied.seq
        return None

    def committed_after(self, after: int) -> AppendEntries | None:
        """Return the committed entries after index `after` that fit in one message, or None if a snapshot is needed."""
        applied, state = self.applied, self._leader_state
        if after < self._log.base.seq or applied.snapshot_seq:
            return None
        entries = tuple(
            entry for entry in self._log.entries_after(after, MAX_ENTRIES, BATCH_BYTES) if entry.seq <= applied.seq
        )
        return AppendEntries(
            applied.term, Position(after, self._log.term_at(after) or 0), entries, applied.seq, 0.0,
            before_hash=self._log.hash_at(after), first=state.first if state and state.term == applied.term else 0,
            is_sole_voter=self.voters == (self.id,),
        )

    def contradicts(self, append: AppendEntries) -> bool:
        """Return whether this node has applied an entry that is not in the sender's history."""
        return not self.applied.snapshot_seq and fork_detection.contradicts(self._log, append)

    def responsive_voters(self, now_s: float) -> list[str]:
        """Return the voters that a leader could `transfer` to, best first."""
        return self._leader_state.responsive(now_s) if self._leader_state else []

    def hears_leader(self, now_s: float) -> bool:
        """Return whether this node is a voter that has just had a message from its leader."""
        is_follower = bool(self.leader) and not self._leader_state and self.id in self.voters
        return is_follower and now_s < self._last_contact_s + self._timing.election_timeout_s / 2

    def has_heard_leader(self, since_s: float) -> bool:
        """Return whether a leader's message has arrived after this time."""
        return self._last_contact_s > since_s

    def is_handing_over(self, now_s: float) -> bool:
        """Return whether a stopping node should wait, because leadership is about to pass from it or to it."""
        if self._leader_state:
            return self.applied.term < self.term or len(self.responsive_voters(now_s)) > len(self.voters) // 2
        return not self.leader and (self._has_campaigned or now_s < self._handed_over_s + self._timing.lease_s)

    # --- events ----------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> RaftStep:
        """Run the election and heartbeat timers."""
        if self._leader_state:
            if self._leader_state.has_lost_quorum(now_s):
                self._become_follower(self.term, "", now_s)
            elif now_s >= self._election_due_s:
                self._reset_timer(now_s)
                if not self._leader_state.transferee and (
                    faster := self._leader_state.faster_voter(now_s, self.flush_ms)
                ):
                    return self.transfer(now_s, faster)
                self._broadcast(self._witnesses(), RequestVote(self.term + 1, self._election_position, is_trial=True))
        elif now_s >= self._election_due_s and (self.id in self.voters or self.needs_recovery):
            self.leader = ""
            if self._may_campaign:
                self._campaign(now_s, is_pre_vote=True)
        return self._step(now_s)

    def propose(self, now_s: float, bodies: Iterable[bytes]) -> RaftStep:
        """Append commands to the log. Raises NotLeader, or ValueError for an empty or oversized command."""
        bodies = list(bodies)
        if not all(0 < len(body) <= MAX_BODY_BYTES for body in bodies):
            raise ValueError(f"a command must have 1 to {MAX_BODY_BYTES} bytes")
        if self._leader_state is None or self._leader_state.transferee:
            raise NotLeader(self.leader)
        self._new_entries += tuple(self._log.append(self.term, self._leader_state.salt, body) for body in bodies)
        return self._step(now_s)

    def synced(self, now_s: float, write: LogWrite) -> RaftStep:
        """Record that `write` is on disk. Only now does a leader count itself toward the majority for its entries."""
        if self._leader_state and write.entries and write.entries[-1].term == self.term:
            self._leader_state.synced = write.entries[-1].seq
        return self._step(now_s)

    def change_voters(self, now_s: float, voters: Sequence[str]) -> RaftStep:
        """Request a new set of voters, which differs from the current one by at most one node.

        The change takes effect once a new voter has caught up. Raises NotLeader, or ValueError for a larger change.
        """
        if self._leader_state is None:
            raise NotLeader(self.leader)
        if not voters or len(set(voters) ^ set(self.voters)) > 1:
            raise ValueError("only one voter can be added or removed at a time")
        self._leader_state.target_voters = tuple(voters)
        return self._step(now_s)

    def prepare_stop(self, now_s: float) -> RaftStep:
        """From now on, lead only while the voters that are not stopping are no majority.

        The node still campaigns, because its last requests need a leader even if all nodes stop together.
        """
        self._stopping_since_s = now_s
        if self._leader_state:
            self._leader_state.hasten_heartbeats()  # an earlier response may be from a voter that has since stopped
        return self._step(now_s)

    def step_down(self, now_s: float) -> RaftStep:
        """Stop leading, and let another voter take over at once if possible."""
        self._hand_over(now_s)
        return self._step(now_s)

    def transfer(self, now_s: float, voter: str) -> RaftStep:
        """Transfer leadership to `voter` as soon as it has the whole log (section 3.10). Raises NotLeader."""
        if self._leader_state is None:
            raise NotLeader(self.leader)
        self._leader_state.transferee, self._leader_state.transfer_until_s = (
            voter,
            now_s + self._timing.election_timeout_s,
        )
        return self._step(now_s)

    def observe_applied(self, now_s: float, applied: Position) -> RaftStep:
        """Record that another node has applied this entry.

        A leader that lacks an entry of its own term was rolled back, and steps down.
        """
        if self._leader_state and applied.term == self.term and applied.seq > self._log.last.seq:
            self._become_follower(self.term, "", now_s)
        return self._step(now_s)

    def compare_history(self, now_s: float, other: AppliedState, is_leader: bool = True) -> RaftStep:
        """Compare histories with a node whose table is at `other`: restored voters may have formed a second group."""
        is_rival = is_leader or (len(self.voters) == 1 < len(other.voters) and not other.snapshot_seq)
        is_outranked = epoch_of(other.term) >= epoch_of(self.term) and fork_detection.outranks(other, self.applied)
        if self._leader_state and is_rival and is_outranked and fork_detection.have_forked(self.applied, other):
            return self.discard_history(other.term)
        return self._step(now_s)

    def discard_history(self, term: int) -> RaftStep:
        """Discard this node's table in favor of the history that has `term`, and halt."""
        step = self._collect_step()._replace(superseded_by=term)
        self.halt()
        return step

    def halt(self) -> None:
        """Stop acting, which looks like a crash to other nodes. The caller continues with a new `Raft`."""
        self.is_halted, self._leader_state, self.leader = True, None, ""

    def learn(self, now_s: float, append: AppendEntries) -> RaftStep:
        """Apply committed entries from any node's `committed_after`."""
        applied, entries = self.applied, append.entries
        if self._leader_state or applied.snapshot_seq or self.is_halted:
            return self._step(now_s)
        is_older_epoch = self._is_older_than(append.term) and append.committed < applied.seq
        if self.is_partial or is_older_epoch or self.contradicts(append):
            return self._handle_fork(now_s, append.term, bool(append.first), append.is_sole_voter)
        if entries and append.before.seq <= applied.seq:
            has_log = self._log.last.seq > applied.seq
            self._merge_entries(entries)
            if not has_log and self.id not in self.voters:  # A learner needs them only in its table.
                self._truncate_after, self._new_entries, self._unlogged = None, (), self._new_entries
                self._is_unsynced = True
            self._commit(entries[-1].seq)
        return self._step(now_s)

    def install_chunk(self, now_s: float, chunk: SnapshotChunk, leader_term: int = 0) -> RaftStep:
        """Offer a snapshot chunk before storing its rows. `leader_term` is the sender's term if it is a leader.

        If the step has `installs_chunk`, store the rows in one synced transaction with its `write` and `applied`.
        Otherwise the chunk is obsolete.
        """
        applied = self.applied
        if self._leader_state or self.is_halted or epoch_of(chunk.source.term) < epoch_of(self._last_term):
            return self._step(now_s)  # In the last case the sender has not heard of the recovery.
        has_forked = fork_detection.have_forked(applied, chunk.source)
        if has_forked is None:
            has_forked = applied.resume_after > 0 and self._is_older_than(chunk.source.term)
        if has_forked or self.is_partial:
            term = max(chunk.source.term, leader_term)
            return self._handle_fork(now_s, term, bool(leader_term), len(chunk.source.voters) == 1)
        continues = chunk.after <= applied.resume_after < chunk.up_to
        if not (continues or chunk.after == 0) or not applied.seq < chunk.source.seq >= chunk.up_to:
            return self._step(now_s)
        if not applied.snapshot_seq and self._log.contains(chunk.source.position, chunk.source.hash):
            self._commit(chunk.source.seq)  # The log already has everything in the chunk.
            return self._step(now_s)
        if chunk.up_to < (snapshot_end := max(applied.snapshot_end, chunk.source.seq)):
            terms = chunk.source.terms if snapshot_end == chunk.source.seq else applied.terms
            self._log.applied = applied._replace(snapshot_seq=chunk.up_to, snapshot_end=snapshot_end, terms=terms)
            if not self.voters:  # The first chunk shows a node that a ledger exists.
                self._log = Log(self.applied._replace(voters=chunk.source.voters), ())
        else:
            last_seq = self._log.last.seq
            self._log = self._log.after_snapshot(chunk.source)
            if last_seq > self._log.last.seq:
                self._truncate_after = chunk.source.seq
        step = self._step(now_s)
        return step._replace(
            write=step.write or LogWrite(self.term, self._vote), applied=self.applied, installs_chunk=True
        )

    def receive(self, now_s: float, sender: str, message: Message) -> RaftStep:
        """Handle a Raft message from another node."""
        if self.is_halted:
            return RaftStep()
        if isinstance(message, RequestVote):
            self._handle_vote_request(now_s, sender, message)
        elif message.term > self.term and not (
            isinstance(message, VoteResponse) and message.is_trial and message.is_given
        ):
            self._become_follower(message.term, "", now_s)
        if isinstance(message, AppendEntries):
            return self._handle_append(now_s, sender, message)
        if isinstance(message, VoteResponse):
            self._handle_vote_response(now_s, sender, message)
        elif isinstance(message, AppendResponse) and self._leader_state and message.term == self.term:
            self._leader_state.handle_response(now_s, sender, message)
            return self.observe_applied(now_s, Position(message.applied, message.term))
        elif isinstance(message, TimeoutNow) and message.term == self.term and self._may_campaign:
            self._campaign(now_s, is_pre_vote=False, is_transfer=True)
        return self._step(now_s)

    # --- elections -------------------------------------------------------------------------------------

    @property
    def _may_campaign(self) -> bool:
        if self.applied.snapshot_seq or self._leader_state or self.is_halted:
            return False
        return self.all_reachable if self.needs_recovery else self.id in self.voters

    @property
    def _election_position(self) -> Position:
        """How up-to-date this node's log counts in an election."""
        return self._log.last._replace(term=0) if self.is_partial else self._log.last

    def _in_lease(self, now_s: float) -> bool:
        if self._leader_state:
            return self._leader_state.has_lease(now_s)
        return now_s < self._last_contact_s + self._timing.election_timeout_s

    def _reset_timer(self, since_s: float) -> None:
        self._election_due_s = since_s + self._timing.election_timeout_s * (1 + self._rng.random() / 2)

    def _become_follower(self, term: int, leader: str, now_s: float) -> None:
        if term > self.term:
            self.term, self._vote = term, ""
        if self._leader_state:
            self._leader_state = None
            self._last_contact_s = -math.inf
            self._reset_timer(now_s)
        self.leader = leader
        self._has_campaigned &= not leader
        self._votes.clear()

    def _campaign(self, now_s: float, is_pre_vote: bool, is_transfer: bool = False) -> None:
        """Start a pre-vote or an election for the next term."""
        self._reset_timer(now_s)
        if not is_pre_vote and not self._has_campaigned:
            # Retry soon after a split vote, but only once: with slow disks an election needs the full timeout.
            self._election_due_s -= 0.8 * self._timing.election_timeout_s
            self._has_campaigned = True
        self._is_pre_vote = is_pre_vote
        self._votes, self._partial_votes = {self.id}, set()
        self._campaign_term, self._required_votes = self.term + 1, None
        if self.needs_recovery:
            epoch = epoch_of(max(self.term, self._log.last.term)) + 1 + int(EPOCH_CHOICES * self._rng.random())
            self._campaign_term, self._required_votes = epoch * EPOCH_TERMS, self.others
        if not is_pre_vote:
            self.term, self._vote, self.leader = self._campaign_term, self.id, ""
        request = RequestVote(self._campaign_term, self._election_position, is_pre_vote, is_transfer)
        self._broadcast(self.voters if self._required_votes is None else self._required_votes, request)
        if is_pre_vote and self._required_votes is None:
            self._broadcast(self._witnesses(), request)
        self._count_votes(now_s)

    def _broadcast(self, recipients: Iterable[str], message: Message) -> None:
        self._messages += [(id, message) for id in sorted(recipients) if id != self.id]

    def _witnesses(self) -> list[str]:
        """Sample members whose higher terms would reveal that the cluster forgot this node and recovered without it."""
        others = sorted(set(map(_member_prefix, self.others)))
        return self._rng.sample(others, k=min(len(others), WITNESSES))

    def _handle_vote_request(self, now_s: float, sender: str, request: RequestVote) -> None:
        if self._in_lease(now_s) and not request.is_bidden:
            is_granted = False
        else:
            if request.term > self.term and not request.is_trial:
                self._become_follower(request.term, "", now_s)
            mine = self._election_position
            is_up_to_date = (request.last.term, request.last.seq) >= (mine.term, mine.seq)
            can_vote = request.term > self.term or (request.term == self.term and self._vote in ("", sender))
            is_granted = is_up_to_date and can_vote
        if is_granted and not request.is_trial:
            self._vote = sender
            self._reset_timer(now_s)
        term = request.term if is_granted else max(self.term, self._log.last.term)
        was_voter = _member_prefix(self.id) in map(_member_prefix, self.voters)
        self._messages.append((sender, VoteResponse(term, is_granted, request.is_trial, self.is_partial and was_voter)))

    def _handle_vote_response(self, now_s: float, sender: str, vote: VoteResponse) -> None:
        is_current = vote.is_trial == self._is_pre_vote and vote.term == self._campaign_term
        if vote.is_given and is_current and self._votes:
            self._votes |= {sender, _member_prefix(sender)}
            self._partial_votes |= {_member_prefix(sender)} if vote.is_partial else set()
            self._count_votes(now_s)

    def _count_votes(self, now_s: float) -> None:
        voters = self.voters
        if self._required_votes is None:
            has_won = len(self._votes & set(voters)) > len(voters) // 2
        else:
            has_won = self._required_votes <= self._votes
            voters = self._survivors or (self.id,)
        if not has_won:
            return
        if self._is_pre_vote:
            if self._may_campaign:
                self._campaign(now_s, is_pre_vote=False)
            return
        first_command = self._first_command()
        self._votes.clear()
        self.leader, self.is_partial, self._has_campaigned = self.id, False, False
        self._leader_state = Leader(
            self.id, self.term, self._log, self._timing, now_s, int(HASH_MASK * self._rng.random())
        )
        self._new_entries += (self._log.append(self.term, self._leader_state.salt, first_command, voters),)

    def _first_command(self) -> bytes:
        """Return the report that a majority could have committed a change that no complete table has, or b""."""
        absent = set(map(_member_prefix, self.voters)) - set(map(_member_prefix, self._votes))
        if self.is_partial:
            return self._report_loss(self._partial_votes | {_member_prefix(self.id)})
        if self._partial_votes and len(self._partial_votes | absent) > len(self.voters) // 2:
            return self._report_loss(self._partial_votes)
        # A voter that was restored from a copy votes, but may not have what it had acknowledged.
        if self._required_votes is not None and absent and 2 * len(self._survivors) < len(self.voters):
            return self._report_gap(absent)
        return b""

    # --- log replication -------------------------------------------------------------------------------

    def _handle_append(self, now_s: float, sender: str, append: AppendEntries) -> RaftStep:
        """Handle AppendEntries: accept the entries if they continue the local log, and respond."""
        log, is_accepted, seq = self._log, False, 0
        if append.is_sole_voter and self._outranks_sole_voter(append.term) and self.contradicts(append):
            return self._step(now_s)
        if not self.applied.snapshot_seq and append.term == self.term and fork_detection.reuses_term(log, append):
            self._become_follower(self.term + 1, "", now_s)  # An election decides which of the two histories survives.
        if self.applied.term > self.term:  # It has learned entries without hearing from their leader.
            self._become_follower(self.applied.term, "", now_s)
        if append.term == self.term:
            self._become_follower(self.term, sender, now_s)
            self._last_contact_s = now_s
            self._reset_timer(now_s)
            if self.is_partial or self.contradicts(append):
                return self.discard_history(append.term)
            is_accepted, seq = self._try_append(sender, append)
        self._messages.append((sender, AppendResponse(
            self.term, is_accepted, seq, append.sent_s, self.applied.seq, self.flush_ms,
            self._stopping_since_s is not None,
        )))
        return self._step(now_s)

    def _try_append(self, sender: str, append: AppendEntries) -> tuple[bool, int]:
        """Return `is_accepted` and `seq` for the response."""
        log, end = self._log, append.before.seq + len(append.entries)
        if self.applied.snapshot_seq:
            # This log lacks committed entries, so no leader can depend on it. It accepts no entries until the table is
            # complete.
            self._catch_up_from = sender
            return True, 0
        if end < log.base.seq:
            # Too old to compare. An older version's leader does not skip ahead on a rejection; the digests are compared
            # later.
            return not append.first and not self._is_older_than(append.term), self.applied.seq
        if append.before.seq < log.base.seq or log.contains(append.before, append.before_hash):
            self._merge_entries(append.entries)
            self._commit(min(append.committed, end))
            return True, end
        self._catch_up_from = sender if append.is_far else ""
        return False, log.last.seq if log.last.seq < append.before.seq else self.applied.seq

    def _handle_fork(self, now_s: float, term: int, is_leader: bool, is_sole_voter: bool) -> RaftStep:
        """Handle a node with a diverged history. It replaces ours if it is a leader's or of a later recovery epoch."""
        if is_sole_voter and self._outranks_sole_voter(term):
            return self._step(now_s)
        if is_leader and term == self.applied.term == self.term and self._in_lease(now_s):
            self._become_follower(term + 1, "", now_s)  # An election decides between two histories with the same term.
        elif is_leader if self.is_partial else self._is_older_than(term) or (is_leader and term >= self.applied.term):
            return self.discard_history(term)
        return self._step(now_s)

    def _outranks_sole_voter(self, term: int) -> bool:
        """A sole voter with another history was restored from before the cluster grew. It yields in `compare_history`.
        """
        return len(self.applied.voters) > 1 and not self.is_partial and not self._is_older_than(term)

    def _is_older_than(self, term: int) -> bool:
        """Return whether all local state is from an earlier recovery epoch than `term`."""
        return epoch_of(self._last_term) < epoch_of(term)

    @property
    def _last_term(self) -> int:
        return max(self._log.last.term, self.applied.term)

    def _merge_entries(self, entries: Sequence[LogEntry]) -> None:
        last_seq = self._log.last.seq
        new = self._log.merge(entries)
        if new and new[0].seq <= last_seq:
            self._truncate_after = new[0].seq - 1
        self._new_entries += new

    def _commit(self, up_to: int) -> None:
        self._apply += self._log.apply(up_to)

    def _lead(self, now_s: float) -> None:
        """Do the leader's work after any event: commit, change voters, replicate, and transfer leadership."""
        state = self._leader_state
        if state is None:
            return
        self._commit(state.committed())
        if config := state.next_config():
            self._new_entries += (self._log.append(self.term, state.salt, b"", config),)
        self._messages += state.appends(now_s)
        if now_s > state.transfer_until_s:
            state.transferee = ""
        if self._stopping_since_s is not None and (successor := state.successor(now_s, self._stopping_since_s)):
            state.transferee, state.transfer_until_s = successor, now_s
        # Commit first: this node may never hear from the next leader what became of its clients' changes.
        may_transfer = state.is_caught_up(state.transferee) and self.applied.seq == self._log.last.seq
        if may_transfer or (self.id not in self.voters and self._log.are_voters_committed):
            self._hand_over(now_s)

    def _hand_over(self, now_s: float) -> None:
        if state := self._leader_state:
            if transferee := state.transferee if state.is_caught_up(state.transferee) else state.pick_transferee():
                self._messages.append((transferee, TimeoutNow(self.term)))
                self._handed_over_s = now_s
            self._become_follower(self.term, "", now_s)

    def _step(self, now_s: float) -> RaftStep:
        self._lead(now_s)
        return self._collect_step()

    def _collect_step(self) -> RaftStep:
        if self.is_halted:
            return RaftStep()
        state = (self.term, self._vote)
        write = None
        if (
            state != self._saved
            or self._new_entries
            or self._truncate_after is not None
            or (self._is_unsynced and self._messages)
        ):
            write = LogWrite(*state, self._truncate_after, self._new_entries)
            self._is_unsynced = False
        applied = self.applied if self._apply else None
        step = RaftStep(
            write,
            tuple(self._messages),
            tuple(self._apply),
            applied,
            catch_up_from=self._catch_up_from,
            unlogged=self._unlogged,
        )
        self._saved, self._truncate_after, self._new_entries, self._catch_up_from = state, None, (), ""
        self._messages, self._apply, self._unlogged = [], [], ()
        return step


def _member_prefix(id: str) -> str:
    """Strip the ledger id from a Raft id, leaving "member id/"."""
    return id.partition("/")[0] + "/"
