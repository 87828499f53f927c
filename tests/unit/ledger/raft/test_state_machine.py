"""One Raft node, message by message: the rare cases that the simulations in tests/sim seldom reach."""

import itertools
import random

import pytest

from p2pfs import errors
from p2pfs.ledger.raft.bootstrap import Bootstrap, initial_state, refetch_state
from p2pfs.ledger.raft.effects import LogWrite, NotLeader, RaftStep
from p2pfs.ledger.raft.leader import RaftTiming
from p2pfs.ledger.raft.log import EPOCH_TERMS, AppliedState, LogEntry, PersistentState, SnapshotChunk, TermStart
from p2pfs.ledger.raft.messages import (
    AppendEntries,
    AppendResponse,
    Message,
    RequestVote,
    TimeoutNow,
    VoteResponse,
    from_wire,
    to_wire,
)
from p2pfs.ledger.raft.state_machine import Position, Raft

A, B, C, D, E = "a/1", "b/1", "c/1", "d/1", "e/1"
TIMING = RaftTiming()
VOTERS = AppliedState(voters=(A, B, C))


def make_raft(saved: PersistentState, now_s: float = 0.0) -> Raft:
    return Raft(A, saved, TIMING, random.Random(1), now_s)


def make_leader(saved: PersistentState = PersistentState(applied=VOTERS)) -> Raft:  # noqa: B008
    """Return node A, elected with B's vote, with its clock at 10 s."""
    raft = make_raft(saved)
    raft.tick(10.0)
    raft.receive(10.0, B, VoteResponse(saved.term + 1, True, is_trial=True))
    synced(raft, raft.receive(10.0, B, VoteResponse(saved.term + 1, True)))
    assert raft.is_leader
    return raft


def synced(raft: Raft, step: RaftStep, now_s: float = 10.0) -> RaftStep:
    assert step.write
    return raft.synced(now_s, step.write)


def ack(raft: Raft, sender: str, seq: int, sent_s: float = 10.0, now_s: float = 10.0) -> RaftStep:
    return raft.receive(now_s, sender, AppendResponse(raft.term, True, seq, sent_s))


def votes(step: RaftStep) -> list[bool]:
    return [message.is_given for _, message in step.messages if isinstance(message, VoteResponse)]


# --- votes -------------------------------------------------------------------------------------------

def test_a_vote_is_written_before_it_is_sent_and_holds_after_a_restart() -> None:
    step = make_raft(PersistentState(applied=VOTERS)).receive(5.0, B, RequestVote(1, Position(0, 0)))
    assert votes(step) == [True] and step.write == LogWrite(1, B)
    assert make_raft(PersistentState(term=1, applied=VOTERS)).receive(
        5.0, B, RequestVote(1, Position(0, 0))
    ).write == LogWrite(1, B)
    again = make_raft(PersistentState(term=1, vote=B, applied=VOTERS))
    assert votes(again.receive(5.0, C, RequestVote(1, Position(0, 0)))) == [False]
    assert votes(again.receive(5.0, B, RequestVote(1, Position(0, 0)))) == [True]


def test_no_vote_for_outdated_log() -> None:
    raft = make_raft(PersistentState(2, "", VOTERS, (LogEntry(1, 1, b"x"), LogEntry(2, 2, b"y"))))
    assert votes(raft.receive(5.0, B, RequestVote(3, Position(9, 1)))) == [False]
    assert votes(raft.receive(5.0, B, RequestVote(3, Position(1, 2)))) == [False]
    assert votes(raft.receive(5.0, B, RequestVote(3, Position(2, 2)))) == [True]


@pytest.mark.parametrize("is_trial", [False, True])
def test_no_vote_during_leader_lease(is_trial: bool) -> None:
    raft = make_raft(PersistentState(applied=VOTERS))
    raft.receive(5.0, B, AppendEntries(1, Position(0, 0), (), 0, 5.0))
    assert votes(raft.receive(6.9, C, RequestVote(2, Position(9, 1), is_trial))) == [False]
    assert raft.term == 1
    assert votes(raft.receive(7.1, C, RequestVote(2, Position(9, 1), is_trial))) == [True]


def test_no_vote_right_after_start() -> None:
    assert votes(make_raft(PersistentState(applied=VOTERS)).receive(1.9, C, RequestVote(2, Position(9, 1)))) == [False]


def test_sole_voter_leads_at_once() -> None:
    raft = make_raft(initial_state(A))
    assert synced(raft, raft.tick(0.0), 0.0).apply and raft.read_index(0.0) == 1
    assert [entry.seq for entry in synced(raft, raft.propose(0.1, [b"x", b"y"]), 0.1).apply] == [2, 3]


def test_a_leader_counts_itself_only_after_its_own_sync() -> None:
    raft = make_leader()
    ack(raft, B, 1)
    step = raft.propose(10.0, [b"x"])
    assert not ack(raft, B, 2).apply and raft.read_index(10.0) == 1, "it is on one of three disks"
    assert raft.committed_after(1).entries == ()
    assert synced(raft, step).apply and raft.read_index(10.0) == 2


def test_a_transfer_takes_no_changes_and_waits_until_the_follower_has_the_log() -> None:
    raft = make_leader()
    ack(raft, B, 1)
    assert (C, TimeoutNow(1)) not in raft.transfer(10.0, C).messages
    with pytest.raises(NotLeader):
        raft.propose(10.0, [b"x"])
    assert (C, TimeoutNow(1)) in ack(raft, C, 1).messages and not raft.is_leader
    other = make_leader()
    other.transfer(10.0, C)
    ack(other, B, 1, 12.1, 12.1)
    assert other.propose(12.1, [b"x"]).write, "C did not come in time"


@pytest.mark.parametrize(("mine", "theirs", "hands_over"), [(500, 5, True), (500, 400, False), (100, 1, False)])
def test_a_leader_with_a_slow_disk_hands_over_to_a_fast_one(mine: int, theirs: int, hands_over: bool) -> None:
    raft = make_leader()
    raft.flush_ms = mine
    raft.receive(14.0, B, AppendResponse(1, True, 1, 14.0, flush_ms=theirs))
    assert ((B, TimeoutNow(1)) in raft.tick(14.0).messages) == hands_over


def test_stepping_down_transfers_leadership() -> None:
    raft = make_leader()
    ack(raft, B, 1)
    step = raft.step_down(10.1)
    assert (B, TimeoutNow(1)) in step.messages and raft.read_index(10.1) is None
    other = make_raft(PersistentState(applied=VOTERS))
    other.receive(10.0, B, AppendEntries(1, Position(0, 0), (), 0, 5.0))
    assert votes(other.receive(10.1, C, RequestVote(2, Position(0, 0), is_bidden=True))) == [True]


def handed_to(step: RaftStep) -> list[str]:
    return [receiver for receiver, message in step.messages if isinstance(message, TimeoutNow)]


def make_leader_of_five() -> Raft:
    raft = make_raft(PersistentState(applied=AppliedState(voters=(A, B, C, D, E))))
    raft.tick(10.0)
    for is_trial, voter in itertools.product((True, False), (B, C)):
        step = raft.receive(10.0, voter, VoteResponse(1, True, is_trial))
    synced(raft, step)
    for voter in (B, C, D, E):
        ack(raft, voter, 1)
    return raft


@pytest.mark.parametrize("is_silent", [False, True])
def test_stopping_leader_hands_over_to_a_voter_that_stays(is_silent: bool) -> None:
    raft = make_leader_of_five()
    step = raft.prepare_stop(10.1)
    assert not handed_to(step) and [receiver for receiver, _ in step.messages] == [B, C, D, E]
    if not is_silent:
        assert not handed_to(raft.receive(10.1, B, AppendResponse(1, True, 1, 10.1, flush_ms=1, is_stopping=True)))
    assert [handed_to(ack(raft, voter, 1, 10.1, 10.1)) for voter in (C, D, E)] == [[], [], [C]]
    assert raft.is_handing_over(10.1)
    response = raft.receive(10.2, C, AppendEntries(2, Position(1, 1), (), 1, 5.0)).messages[0][1]
    assert not raft.is_handing_over(10.2) and from_wire(to_wire(response))._asdict()["is_stopping"]


def test_stopping_leader_commits_before_it_hands_over() -> None:
    raft = make_leader_of_five()
    synced(raft, raft.propose(10.0, [b"x"]))
    raft.prepare_stop(10.1)
    assert not any(handed_to(ack(raft, voter, seq, 10.1, 10.1)) for voter, seq in ((B, 1), (C, 2), (D, 1)))
    with pytest.raises(NotLeader):
        raft.propose(10.1, [b"y"])
    step = ack(raft, D, 2, 10.1, 10.1)
    assert handed_to(step) == [C] and [entry.body for entry in step.apply] == [b"x"]


def test_stopping_leader_goes_on_if_the_others_are_no_majority() -> None:
    raft = make_leader()
    raft.prepare_stop(10.0)
    ack(raft, B, 1)
    raft.receive(10.1, C, AppendResponse(1, True, 1, 10.1, is_stopping=True))
    assert not raft.is_handing_over(10.1) and raft.read_index(10.1) == 1
    assert handed_to(raft.step_down(10.1)) == [B]


# --- commitment and leases ---------------------------------------------------------------------------

def test_entries_of_older_terms_are_committed_by_one_of_this_term_only() -> None:
    """Figure 3.7 of the dissertation: a majority has the old entry, but another leader could still overwrite it."""
    raft = make_leader(PersistentState(term=2, applied=VOTERS, entries=(LogEntry(1, 2, b"old"),)))
    assert not ack(raft, B, 1).apply
    assert [entry.seq for entry in ack(raft, B, 2).apply] == [1, 2]


def test_lease_starts_at_send_and_ends_before_election_timeout() -> None:
    raft = make_leader()
    raft.receive(10.0, B, AppendResponse(1, False, 0, 10.0))
    assert raft.read_index(10.0) is None, "nothing of its term is committed yet"
    ack(raft, B, 1, sent_s=10.0, now_s=11.5)
    assert raft.read_index(11.6) == 1
    assert raft.read_index(10.0 + TIMING.election_timeout_s / 1.05) is None
    raft.tick(16.0)
    assert not raft.is_leader, "nobody has answered for long"
    with pytest.raises(NotLeader):
        raft.propose(16.0, [b"x"])


def test_stale_append_keeps_acknowledged_entries() -> None:
    raft = make_raft(PersistentState(applied=VOTERS))
    entries = tuple(LogEntry(seq, 1, b"x") for seq in (1, 2, 3))
    raft.receive(5.0, B, AppendEntries(1, Position(0, 0), entries, 0, 5.0))
    late = raft.receive(5.1, B, AppendEntries(1, Position(0, 0), entries[:1], 0, 4.0))
    assert late.write is None and late.messages == ((B, AppendResponse(1, True, 1, 4.0)),)
    other = raft.receive(9.0, C, AppendEntries(2, Position(1, 1), (LogEntry(2, 2, b"y"),), 2, 9.0))
    assert other.write == LogWrite(2, "", 1, (LogEntry(2, 2, b"y"),)) and other.apply == (
        entries[0],
        LogEntry(2, 2, b"y"),
    )


def test_learned_entries_are_synced_before_ack() -> None:
    raft = make_raft(PersistentState(applied=AppliedState(voters=(B,))))
    entry = LogEntry(1, 1, b"x")
    step = raft.learn(1.0, AppendEntries(1, Position(0, 0), (entry,), 1, 0.0))
    assert step.apply == (entry,) and not step.write
    step = raft.receive(1.1, B, AppendEntries(1, Position(1, 1), (), 1, 1.0))
    assert step.write and step.messages == ((B, AppendResponse(1, True, 1, 1.0, applied=1)),)


def test_pending_steps_merge() -> None:
    first = RaftStep(LogWrite(1, "", None, (LogEntry(1, 1, b"a"), LogEntry(2, 1, b"b"))), ((B, TimeoutNow(1)),))
    second = RaftStep(LogWrite(2, B, 1, (LogEntry(2, 2, b"c"),)), ((C, TimeoutNow(2)),))
    assert first.merge(second) == RaftStep(
        LogWrite(2, B, 1, (LogEntry(1, 1, b"a"), LogEntry(2, 2, b"c"))), ((B, TimeoutNow(1)), (C, TimeoutNow(2)))
    )


# --- snapshots ---------------------------------------------------------------------------------------

def test_snapshot_completes_at_highest_sender_index() -> None:
    raft = make_raft(PersistentState(applied=VOTERS))
    far = AppliedState(9, 1, (A, B, C))
    assert raft.install_chunk(1.0, SnapshotChunk(0, 3, far)).applied == VOTERS._replace(snapshot_seq=3, snapshot_end=9)
    step = raft.receive(1.1, B, AppendEntries(1, Position(0, 0), (LogEntry(1, 1, b"x"),), 0, 1.0))
    assert (
        step.messages == ((B, AppendResponse(1, True, 0, 1.0)),)
        and step.catch_up_from == B
        and raft.committed_after(0) is None
    )
    raft.install_chunk(1.2, SnapshotChunk(3, 7, AppliedState(7, 1, (A, B, C))))
    assert raft.applied.snapshot_seq == 7, "the first sender's rows may lack what it had changed again by 9"
    assert raft.install_chunk(1.3, SnapshotChunk(7, 9, far)).applied == far
    assert not raft.install_chunk(1.4, SnapshotChunk(0, 9, far)).installs_chunk


@pytest.mark.parametrize(("term", "kept"), [(1, 3), (2, 2)])
def test_snapshot_keeps_matching_log_suffix(term: int, kept: int) -> None:
    raft = make_raft(PersistentState(1, "", VOTERS, tuple(LogEntry(seq, 1, b"x") for seq in (1, 2, 3))))
    step = raft.install_chunk(1.0, SnapshotChunk(0, 2, AppliedState(2, term, (A, B, C))))
    assert step.installs_chunk == (term == 2) and (step.write.truncate_after if step.write else None) == (
        2 if term == 2 else None
    )
    assert raft._log.last.seq == kept


# --- voter changes -----------------------------------------------------------------------------------

def test_voter_change_waits_for_catch_up_and_previous_change() -> None:
    raft = make_leader()
    ack(raft, B, 1)
    raft.change_voters(10.1, [A, B, C, D])
    assert raft.voters == (A, B, C)
    synced(raft, ack(raft, D, 1))
    assert raft.voters == (A, B, C, D)
    raft.change_voters(10.2, [A, B, D])
    assert raft.voters == (A, B, C, D), "two changes at once could make two majorities"
    ack(raft, B, 2)
    ack(raft, C, 2)
    assert raft.voters == (A, B, D)
    with pytest.raises(ValueError, match="only one voter"):
        raft.change_voters(10.3, [A])


# --- bootstrap ---------------------------------------------------------------------------------------

def test_two_founders_never_both_bootstrap() -> None:
    """Each founder initially knows only itself and m. In every order, at most one of them may finish."""
    for order in set(itertools.permutations(["f", "g"] * 3)):
        parts = {name: Bootstrap(name) for name in "fgm"}
        known: dict[str, set[str]] = {"f": {"m"}, "g": {"m"}, "m": set()}
        has_begun, ledgers = set(), set()
        for now_s, me in enumerate(order):
            if me not in has_begun:
                has_begun |= {me} if parts[me].begin(100.0 * now_s, known[me]) else set()
                continue
            for other in sorted(parts[me].pending):
                known[other].add(me)
                reply = parts[other].handle_request(
                    100.0 * now_s, me, (other,) if other in ledgers else (), known[other]
                )
                parts[me].handle_reply(other, reply)
            if not parts[me].pending:
                ledgers.add(me)
        assert len(ledgers) <= 1


def test_founder_bootstraps_with_all_promises() -> None:
    raft, other = Bootstrap("f"), Bootstrap("m")
    assert raft.begin(0.0, ["m"]) and raft.pending == {"m"}
    raft.handle_reply("m", other.handle_request(0.0, "f", (), []))
    assert not raft.pending and not other.begin(1.0, []) and other.begin(31.0, [])


# --- recovery from a lost quorum ---------------------------------------------------------------------

def survivor(saved: PersistentState, *others: str, lost: tuple[str, ...] = (B, C)) -> Raft:
    """Return node A, whose fellow voters in `lost` were forgotten."""
    raft = make_raft(saved)
    raft.lost, raft.others, raft.all_reachable = frozenset(lost), frozenset(others), True
    return raft


def vote_requests(step: RaftStep) -> dict[str, int]:
    return {id: message.term for id, message in step.messages if isinstance(message, RequestVote)}


def test_sole_survivor_recovers_its_log() -> None:
    raft = survivor(PersistentState(3, B, VOTERS, (LogEntry(1, 3, b"x"),)))
    assert [entry.body for entry in synced(raft, raft.tick(10.0)).apply] == [b"x", b""] and raft.voters == (A,)
    assert raft.term % EPOCH_TERMS == 0 and raft.is_leader


def test_recovery_needs_every_remaining_vote() -> None:
    raft = survivor(PersistentState(3, B, AppliedState(voters=(A, B, C, D))), D, "e/")
    [term] = set(vote_requests(raft.tick(10.0)).values())
    raft.receive(10.0, D, VoteResponse(term, True, is_trial=True))
    term = vote_requests(raft.receive(10.0, "e/", VoteResponse(term, True, is_trial=True)))[D]
    assert not raft.receive(10.0, D, VoteResponse(term, True)).messages, "e may have the newest change"
    assert raft.receive(10.0, "e/", VoteResponse(term, True)).messages and raft.voters == (A, D)


def test_no_recovery_while_a_member_is_unreachable() -> None:
    raft = survivor(PersistentState(applied=VOTERS))
    raft.all_reachable = False
    assert raft.needs_recovery and not raft.tick(10.0).messages and not raft.is_leader


def test_leader_steps_down_on_newer_epoch() -> None:
    raft = make_leader()
    raft.receive(10.1, D, VoteResponse(5 * EPOCH_TERMS, False, is_trial=True))
    assert not raft.is_leader and raft.needs_recovery
    assert not raft.tick(20.0).messages, "a majority of the old keepers is not enough any more"


def test_table_diverged_from_new_epoch_is_replaced() -> None:
    diverged = PersistentState(1, "", AppliedState(7, 1, (A, B, C)))
    for append in (
        AppendEntries(EPOCH_TERMS, Position(7, EPOCH_TERMS), (), 7, 0.0),
        AppendEntries(EPOCH_TERMS, Position(7, 0), (), 6, 0.0),
        AppendEntries(EPOCH_TERMS, Position(6, 1), (LogEntry(7, EPOCH_TERMS, b"x"),), 7, 0.0),
    ):
        raft = make_raft(diverged)
        assert raft.learn(1.0, append).superseded_by == EPOCH_TERMS
        raft = make_raft(refetch_state((A, B, C), EPOCH_TERMS))
        assert not raft.install_chunk(1.0, SnapshotChunk(0, 9, AppliedState(9, 1, (A, B, C)))).installs_chunk, (
            "that order was given up, too"
        )
        assert raft.install_chunk(
            1.0, SnapshotChunk(0, 7, AppliedState(7, EPOCH_TERMS, (D,)))
        ).installs_chunk and raft.voters == (D,)
    same = make_raft(diverged)
    assert same.learn(
        1.0, AppendEntries(EPOCH_TERMS, Position(7, 1), (LogEntry(8, EPOCH_TERMS, b"x"),), 8, 0.0)
    ).apply, "nothing was given up"


# --- when voters were rolled back ---------------------------------------------------------------------

APPLIED = AppliedState(7, 2, (A, B, C), hash=70, terms=(TermStart(1, 10), TermStart(5, 50)))


@pytest.mark.parametrize(("append", "is_other"), [
    (AppendEntries(3, Position(7, 2), (), 7, 0.0, before_hash=70, first=8), False),
    (AppendEntries(3, Position(7, 2), (), 7, 0.0), False),
    (AppendEntries(3, Position(7, 2), (), 7, 0.0, before_hash=71, first=8), True),
    (AppendEntries(3, Position(5, 2), (), 5, 0.0, before_hash=50, first=6), True),
    (AppendEntries(3, Position(6, 3), (), 5, 0.0), True),
])
def test_follower_discards_diverged_history(append: AppendEntries, is_other: bool) -> None:
    raft = make_raft(PersistentState(2, "", APPLIED))
    step = raft.receive(5.0, B, append)
    assert step.superseded_by == (3 if is_other else 0) and bool(step.messages) != is_other
    assert bool(raft.tick(20.0).messages) != is_other


def test_a_term_with_two_leaders_ends() -> None:
    step = make_raft(PersistentState(2, "", APPLIED)).receive(
        5.0, B, AppendEntries(2, Position(7, 2), (), 7, 0.0, before_hash=71, first=5)
    )
    assert not step.superseded_by and step.messages[0][1][:2] == (3, False)
    raft = make_leader()
    raft.receive(10.0, B, AppendResponse(1, True, 1, 10.0, applied=9))
    assert not raft.is_leader, "it was rolled back within its own term"


def test_chunks_of_another_history_are_not_installed() -> None:
    other = AppliedState(20, 3, (A, B, C), hash=1, terms=(TermStart(1, 10), TermStart(5, 51), TermStart(15, 150)))
    raft = make_raft(PersistentState(2, "", APPLIED))
    assert raft.install_chunk(1.0, SnapshotChunk(7, 20, other)) == RaftStep(), (
        "only a leader decides which history goes on"
    )
    assert raft.install_chunk(1.0, SnapshotChunk(7, 20, other), leader_term=3).superseded_by == 3
    same = other._replace(terms=(*APPLIED.terms, TermStart(15, 150)))
    assert (
        make_raft(PersistentState(2, "", APPLIED))
        .install_chunk(1.0, SnapshotChunk(7, 20, same), leader_term=3)
        .installs_chunk
    )


def test_partial_table_loses_to_a_complete_one() -> None:
    raft = make_raft(PersistentState(2, "", APPLIED, is_partial=True))
    assert raft.receive(5.0, B, RequestVote(EPOCH_TERMS, Position(1, 1))).messages == (
        (B, VoteResponse(EPOCH_TERMS, True, False, is_partial=True)),
    )
    assert raft.receive(
        5.0, B, AppendEntries(EPOCH_TERMS, Position(7, 2), (), 7, 0.0, before_hash=70, first=8)
    ).superseded_by


@pytest.mark.parametrize(("voters", "partial", "reported"), [
    ("abc", "bc", b"b/ c/"), ("abc", "b", b""), ("ab", "b", b""), ("ab", "a", b"a/"), ("abcde", "b", b"b/"),
])
def test_the_first_entry_reports_what_a_majority_may_have_lost(voters: str, partial: str, reported: bytes) -> None:
    """Members after c are forgotten."""
    saved = PersistentState(2, "", AppliedState(7, 2, tuple(f"{name}/1" for name in voters)), is_partial="a" in partial)
    raft = Raft(A, saved, TIMING, random.Random(1), 0.0, lambda lost: " ".join(sorted(lost)).encode())
    raft.lost, raft.all_reachable = frozenset(raft.voters[1:]), True
    raft.others = frozenset(f"{name}/2" for name in voters[1:3])
    step = raft.tick(10.0)
    for is_pre_vote in (True, False):
        for id, term in vote_requests(step).items():
            step = raft.receive(10.0, id, VoteResponse(term, True, is_pre_vote, id[0] in partial))
    assert raft.is_leader and step.write.entries[0].body == reported


def test_restored_sole_voter_yields_to_larger_group() -> None:
    restored = make_raft(PersistentState(1, "", AppliedState(4, 1, (A,), hash=40, terms=(TermStart(1, 10),))))
    synced(restored, restored.tick(10.0))
    other = Raft(B, PersistentState(2, "", APPLIED), TIMING, random.Random(1), 0.0)
    claim = AppendEntries(2, Position(5, 2), (), 5, 0.0, before_hash=restored.applied.hash, first=5, is_sole_voter=True)
    for term in (2, 3):
        assert not other.learn(10.0, claim._replace(term=term)).superseded_by
        assert not other.receive(10.0, A, claim._replace(term=term)).superseded_by
    assert restored.compare_history(10.0, APPLIED, is_leader=False).superseded_by


def test_unlogged_entries_leave_no_gap() -> None:
    raft = make_raft(PersistentState(1, "", AppliedState(voters=(B,))))
    first, second = LogEntry(1, 1, b"x"), LogEntry(2, 1, b"y")
    learned = raft.learn(1.0, AppendEntries(1, Position(0, 0), (first,), 1, 0.0))
    step = learned.merge(raft.receive(1.1, B, AppendEntries(1, Position(1, 1), (second,), 1, 1.0)))
    assert step.write.entries == (first, second)
    assert (
        make_raft(PersistentState(1, "", VOTERS)).learn(1.0, AppendEntries(1, Position(0, 0), (first,), 1, 0.0)).write
    ), "a voter logs"


def test_first_chunk_sets_the_voters() -> None:
    assert (
        make_raft(PersistentState()).install_chunk(1.0, SnapshotChunk(0, 3, APPLIED)).applied.voters == APPLIED.voters
    )


# --- on the wire -------------------------------------------------------------------------------------

@pytest.mark.parametrize(
    "message",
    [
        RequestVote(3, Position(4, 2), True),
        VoteResponse(3, True),
        AppendResponse(3, False, 7, 1.5),
        TimeoutNow(9),
        AppendEntries(3, Position(4, 2), (LogEntry(5, 2, b"a\nb"), LogEntry(6, 3, b"", (A, B))), 4, 1.25, True),
        AppendEntries(3, Position(4, 2), (LogEntry(5, 3, b"a", hash=99),), 4, 1.25, False, 88, 5),
        AppendResponse(3, True, 7, 1.5, 6, 20),
    ],
)
def test_message_round_trip(message: Message) -> None:
    data = to_wire(message)
    assert from_wire(data) == message
    for bad in (data[:-2], data + b"x", data.replace(b":3", b":-3", 1), b"[]", b"{}", b"", b"[" * 9999, b"\xff"):
        if bad != data:
            with pytest.raises(errors.ProtocolError):
                from_wire(bad)
