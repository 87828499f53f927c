"""One Raft node, message by message: the rare cases that the simulations in tests/sim seldom reach."""

from __future__ import annotations

import itertools
import random

import pytest

from p2pfs import errors
from p2pfs.core.raft.bootstrap import Bootstrap, founded, restarted
from p2pfs.core.raft.log import ERA, TermStart
from p2pfs.core.raft.messages import (
    AppendEntries,
    AppendResponse,
    Message,
    RequestVote,
    TimeoutNow,
    VoteResponse,
    from_wire,
    to_wire,
)
from p2pfs.core.raft.state_machine import (
    AppliedState,
    LogEntry,
    NotLeader,
    Position,
    Raft,
    RaftTiming,
    Saved,
    SnapshotChunk,
    Step,
    Write,
)
from p2pfs.core.raft.voter_selection import VoterCandidate, next_voters, wanted_voters

A, B, C, D = "a/1", "b/1", "c/1", "d/1"
TIMING = RaftTiming()
VOTERS = AppliedState(voters=(A, B, C))


def keeper(saved: Saved, now_s: float = 0.0) -> Raft:
    return Raft(A, saved, TIMING, random.Random(1), now_s)


def leader(saved: Saved = Saved(level=VOTERS)) -> Raft:  # noqa: B008
    """Return node A, elected with B's vote, with its clock at 10 s."""
    one = keeper(saved)
    one.tick(10.0)
    one.receive(10.0, B, VoteResponse(saved.term + 1, True, is_trial=True))
    synced(one, one.receive(10.0, B, VoteResponse(saved.term + 1, True)))
    assert one.is_leader
    return one


def synced(one: Raft, step: Step, now_s: float = 10.0) -> Step:
    assert step.write
    return one.synced(now_s, step.write)


def answer(one: Raft, who: str, seq: int, sent_s: float = 10.0, now_s: float = 10.0) -> Step:
    return one.receive(now_s, who, AppendResponse(one.term, True, seq, sent_s))


def votes(step: Step) -> list[bool]:
    return [message.is_given for _, message in step.messages if isinstance(message, VoteResponse)]


# --- votes -------------------------------------------------------------------------------------------

def test_a_vote_is_written_before_it_is_sent_and_holds_after_a_restart() -> None:
    step = keeper(Saved(level=VOTERS)).receive(5.0, B, RequestVote(1, Position(0, 0)))
    assert votes(step) == [True] and step.write == Write(1, B)
    assert keeper(Saved(term=1, level=VOTERS)).receive(5.0, B, RequestVote(1, Position(0, 0))).write == Write(1, B)
    again = keeper(Saved(term=1, vote=B, level=VOTERS))
    assert votes(again.receive(5.0, C, RequestVote(1, Position(0, 0)))) == [False]
    assert votes(again.receive(5.0, B, RequestVote(1, Position(0, 0)))) == [True]


def test_who_has_a_longer_log_gives_no_vote() -> None:
    one = keeper(Saved(2, "", VOTERS, (LogEntry(1, 1, b"x"), LogEntry(2, 2, b"y"))))
    assert votes(one.receive(5.0, B, RequestVote(3, Position(9, 1)))) == [False]
    assert votes(one.receive(5.0, B, RequestVote(3, Position(1, 2)))) == [False]
    assert votes(one.receive(5.0, B, RequestVote(3, Position(2, 2)))) == [True]


@pytest.mark.parametrize("is_trial", [False, True])
def test_who_counts_on_its_leader_votes_for_nobody_else(is_trial: bool) -> None:
    one = keeper(Saved(level=VOTERS))
    one.receive(5.0, B, AppendEntries(1, Position(0, 0), (), 0, 5.0))
    assert votes(one.receive(6.9, C, RequestVote(2, Position(9, 1), is_trial))) == [False]
    assert one.term == 1
    assert votes(one.receive(7.1, C, RequestVote(2, Position(9, 1), is_trial))) == [True]


def test_who_started_just_now_may_have_counted_on_a_leader() -> None:
    assert votes(keeper(Saved(level=VOTERS)).receive(1.9, C, RequestVote(2, Position(9, 1)))) == [False]


def test_a_keeper_without_others_is_leader_at_once() -> None:
    one = keeper(founded(A))
    assert synced(one, one.tick(0.0), 0.0).apply and one.reading(0.0) == 1
    assert [entry.seq for entry in synced(one, one.propose(0.1, [b"x", b"y"]), 0.1).apply] == [2, 3]


def test_a_leader_counts_itself_only_after_its_own_sync() -> None:
    one = leader()
    answer(one, B, 1)
    step = one.propose(10.0, [b"x"])
    assert not answer(one, B, 2).apply and one.reading(10.0) == 1, "it is on one of three disks"
    assert one.recent(1).entries == ()
    assert synced(one, step).apply and one.reading(10.0) == 2


def test_a_transfer_takes_no_changes_and_waits_until_the_follower_has_the_log() -> None:
    one = leader()
    answer(one, B, 1)
    assert (C, TimeoutNow(1)) not in one.transfer(10.0, C).messages
    with pytest.raises(NotLeader):
        one.propose(10.0, [b"x"])
    assert (C, TimeoutNow(1)) in answer(one, C, 1).messages and not one.is_leader
    other = leader()
    other.transfer(10.0, C)
    answer(other, B, 1, 12.1, 12.1)
    assert other.propose(12.1, [b"x"]).write, "C did not come in time"


@pytest.mark.parametrize(("mine", "theirs", "hands_over"), [(500, 5, True), (500, 400, False), (100, 1, False)])
def test_a_leader_with_a_slow_disk_hands_over_to_a_fast_one(mine: int, theirs: int, hands_over: bool) -> None:
    one = leader()
    one.flush_ms = mine
    one.receive(14.0, B, AppendResponse(1, True, 1, 14.0, flush_ms=theirs))
    assert ((B, TimeoutNow(1)) in one.tick(14.0).messages) == hands_over


def test_a_leader_that_stops_names_an_heir_whom_the_others_follow_at_once() -> None:
    one = leader()
    answer(one, B, 1)
    step = one.resign(10.1)
    assert (B, TimeoutNow(1)) in step.messages and one.reading(10.1) is None
    other = keeper(Saved(level=VOTERS))
    other.receive(10.0, B, AppendEntries(1, Position(0, 0), (), 0, 5.0))
    assert votes(other.receive(10.1, C, RequestVote(2, Position(0, 0), is_bidden=True))) == [True]


# --- commitment and leases ---------------------------------------------------------------------------

def test_entries_of_older_terms_are_committed_by_one_of_this_term_only() -> None:
    """Figure 3.7 of the dissertation: a majority has the old entry, but another leader could still overwrite it."""
    one = leader(Saved(term=2, level=VOTERS, entries=(LogEntry(1, 2, b"old"),)))
    assert not answer(one, B, 1).apply
    assert [entry.seq for entry in answer(one, B, 2).apply] == [1, 2]


def test_the_lease_counts_from_when_the_leader_sent_and_ends_before_the_others_patience() -> None:
    one = leader()
    one.receive(10.0, B, AppendResponse(1, False, 0, 10.0))
    assert one.reading(10.0) is None, "nothing of its term is committed yet"
    answer(one, B, 1, sent_s=10.0, now_s=11.5)
    assert one.reading(11.6) == 1
    assert one.reading(10.0 + TIMING.patience_s / 1.05) is None
    one.tick(16.0)
    assert not one.is_leader, "nobody has answered for long"
    with pytest.raises(NotLeader):
        one.propose(16.0, [b"x"])


def test_a_late_message_takes_nothing_away_that_was_acknowledged() -> None:
    one = keeper(Saved(level=VOTERS))
    entries = tuple(LogEntry(seq, 1, b"x") for seq in (1, 2, 3))
    one.receive(5.0, B, AppendEntries(1, Position(0, 0), entries, 0, 5.0))
    late = one.receive(5.1, B, AppendEntries(1, Position(0, 0), entries[:1], 0, 4.0))
    assert late.write is None and late.messages == ((B, AppendResponse(1, True, 1, 4.0)),)
    other = one.receive(9.0, C, AppendEntries(2, Position(1, 1), (LogEntry(2, 2, b"y"),), 2, 9.0))
    assert other.write == Write(2, "", 1, (LogEntry(2, 2, b"y"),)) and other.apply == (entries[0], LogEntry(2, 2, b"y"))


def test_what_was_learned_is_synced_before_it_is_acknowledged() -> None:
    one = keeper(Saved(level=AppliedState(voters=(B,))))
    entry = LogEntry(1, 1, b"x")
    step = one.learn(1.0, AppendEntries(1, Position(0, 0), (entry,), 1, 0.0))
    assert step.apply == (entry,) and not step.write
    step = one.receive(1.1, B, AppendEntries(1, Position(1, 1), (), 1, 1.0))
    assert step.write and step.messages == ((B, AppendResponse(1, True, 1, 1.0, applied=1)),)


def test_steps_that_wait_become_one() -> None:
    first = Step(Write(1, "", None, (LogEntry(1, 1, b"a"), LogEntry(2, 1, b"b"))), ((B, TimeoutNow(1)),))
    second = Step(Write(2, B, 1, (LogEntry(2, 2, b"c"),)), ((C, TimeoutNow(2)),))
    assert first.then(second) == Step(
        Write(2, B, 1, (LogEntry(1, 1, b"a"), LogEntry(2, 2, b"c"))), ((B, TimeoutNow(1)), (C, TimeoutNow(2)))
    )


# --- snapshots ---------------------------------------------------------------------------------------

def test_a_table_is_whole_when_pages_reach_what_any_sender_had() -> None:
    one = keeper(Saved(level=VOTERS))
    far = AppliedState(9, 1, (A, B, C))
    assert one.take_page(1.0, SnapshotChunk(0, 3, far)).level == VOTERS._replace(patched=3, goal=9)
    step = one.receive(1.1, B, AppendEntries(1, Position(0, 0), (LogEntry(1, 1, b"x"),), 0, 1.0))
    assert step.messages == ((B, AppendResponse(1, True, 0, 1.0)),) and step.lags == B and one.recent(0) is None
    one.take_page(1.2, SnapshotChunk(3, 7, AppliedState(7, 1, (A, B, C))))
    assert one.level.patched == 7, "the first sender's rows may lack what it had changed again by 9"
    assert one.take_page(1.3, SnapshotChunk(7, 9, far)).level == far
    assert not one.take_page(1.4, SnapshotChunk(0, 9, far)).takes_page


@pytest.mark.parametrize(("term", "kept"), [(1, 3), (2, 2)])
def test_acknowledged_entries_beyond_a_page_stay_if_they_go_on_from_it(term: int, kept: int) -> None:
    one = keeper(Saved(1, "", VOTERS, tuple(LogEntry(seq, 1, b"x") for seq in (1, 2, 3))))
    step = one.take_page(1.0, SnapshotChunk(0, 2, AppliedState(2, term, (A, B, C))))
    assert step.takes_page == (term == 2) and (step.write.cut if step.write else None) == (2 if term == 2 else None)
    assert one._log.last.seq == kept


# --- voter changes -----------------------------------------------------------------------------------

def test_a_new_keeper_votes_once_it_is_level_and_the_change_before_is_settled() -> None:
    one = leader()
    answer(one, B, 1)
    one.seat(10.1, [A, B, C, D])
    assert one.voters == (A, B, C)
    synced(one, answer(one, D, 1))
    assert one.voters == (A, B, C, D)
    one.seat(10.2, [A, B, D])
    assert one.voters == (A, B, C, D), "two changes at once could make two majorities"
    answer(one, B, 2)
    answer(one, C, 2)
    assert one.voters == (A, B, D)
    with pytest.raises(ValueError, match="one at a time"):
        one.seat(10.3, [A])


def test_the_choice_ends_and_never_sends_a_living_keeper_away() -> None:
    for size in range(1, 9):
        names = [f"{name}/1" for name in "abcdefgh"[:size]]
        for away in itertools.product([0.0, 100.0, 700.0], repeat=min(size, 3)):
            members = [VoterCandidate(id, "z", (*away, 0, 0, 0, 0, 0)[n]) for n, id in enumerate(names)]
            voters = tuple(names[:5])
            for _ in range(12):
                new = next_voters(voters, members)
                assert len(set(new) ^ set(voters)) <= 1
                assert all(next(m for m in members if m.keeper == id).away_s >= 600 for id in set(voters) - set(new))
                voters, old = new, voters
            assert voters == old


def test_keepers_are_chosen_by_number_zone_and_need() -> None:
    assert [wanted_voters(count) for count in (1, 2, 3, 6, 7, 100)] == [1, 2, 3, 3, 5, 5]
    rows = [VoterCandidate(A, "x"), VoterCandidate(B, "x"), VoterCandidate(C, "y"), VoterCandidate(D, "z")]
    assert next_voters((A,), rows) == (A, C)
    assert next_voters((A, C), rows) == (A, C, D)
    assert next_voters((A, B, C), [*rows[1:], VoterCandidate("a/2")]) == (B, C), "its ledger was lost"
    assert next_voters((A, B), [rows[0], rows[1]._replace(leaves=True)]) == (A,)
    alone = [rows[0], rows[1], rows[2]._replace(away_s=900)]
    assert next_voters((A, B, C), alone) == (A, B, C), "nobody is there instead"


# --- bootstrap ---------------------------------------------------------------------------------------

def test_two_founders_never_both_begin() -> None:
    """Each founder initially knows only itself and m. In every order, at most one of them may finish."""
    for order in set(itertools.permutations(["f", "g"] * 3)):
        parts = {name: Bootstrap(name) for name in "fgm"}
        known: dict[str, set[str]] = {"f": {"m"}, "g": {"m"}, "m": set()}
        has_begun, ledgers = set(), set()
        for now_s, me in enumerate(order):
            if me not in has_begun:
                has_begun |= {me} if parts[me].begin(100.0 * now_s, known[me]) else set()
                continue
            for other in sorted(parts[me].to_ask):
                known[other].add(me)
                reply = parts[other].be_asked(100.0 * now_s, me, (other,) if other in ledgers else (), known[other])
                parts[me].answered(other, reply)
            if not parts[me].to_ask:
                ledgers.add(me)
        assert len(ledgers) <= 1


def test_a_founder_whom_all_promise_begins() -> None:
    one, other = Bootstrap("f"), Bootstrap("m")
    assert one.begin(0.0, ["m"]) and one.to_ask == {"m"}
    one.answered("m", other.be_asked(0.0, "f", (), []))
    assert not one.to_ask and not other.begin(1.0, []) and other.begin(31.0, [])


# --- recovery from a lost quorum ---------------------------------------------------------------------

def survivor(saved: Saved, *others: str, lost: tuple[str, ...] = (B, C)) -> Raft:
    """Return node A, whose fellow voters in `lost` were forgotten."""
    one = keeper(saved)
    one.lost, one.others, one.is_complete = frozenset(lost), frozenset(others), True
    return one


def asks(step: Step) -> dict[str, int]:
    return {id: message.term for id, message in step.messages if isinstance(message, RequestVote)}


def test_a_survivor_goes_on_with_all_that_it_has() -> None:
    one = survivor(Saved(3, B, VOTERS, (LogEntry(1, 3, b"x"),)))
    assert [entry.body for entry in synced(one, one.tick(10.0)).apply] == [b"x", b""] and one.voters == (A,)
    assert one.term % ERA == 0 and one.is_leader


def test_survivors_go_on_when_every_member_that_is_left_votes() -> None:
    one = survivor(Saved(3, B, AppliedState(voters=(A, B, C, D))), D, "e/")
    [term] = set(asks(one.tick(10.0)).values())
    one.receive(10.0, D, VoteResponse(term, True, is_trial=True))
    term = asks(one.receive(10.0, "e/", VoteResponse(term, True, is_trial=True)))[D]
    assert not one.receive(10.0, D, VoteResponse(term, True)).messages, "e may have the newest change"
    assert one.receive(10.0, "e/", VoteResponse(term, True)).messages and one.voters == (A, D)


def test_nobody_goes_on_while_somebody_is_away() -> None:
    one = survivor(Saved(level=VOTERS))
    one.is_complete = False
    assert one.is_stuck and not one.tick(10.0).messages and not one.is_leader


def test_who_comes_back_is_no_leader_once_it_hears_that_others_went_on() -> None:
    one = leader()
    one.receive(10.1, D, VoteResponse(5 * ERA, False, is_trial=True))
    assert not one.is_leader and one.is_stuck
    assert not one.tick(20.0).messages, "a majority of the old keepers is not enough any more"


def test_a_table_with_changes_that_were_given_up_is_replaced() -> None:
    given_up = Saved(1, "", AppliedState(7, 1, (A, B, C)))
    for news in (
        AppendEntries(ERA, Position(7, ERA), (), 7, 0.0), AppendEntries(ERA, Position(7, 0), (), 6, 0.0),
        AppendEntries(ERA, Position(6, 1), (LogEntry(7, ERA, b"x"),), 7, 0.0),
    ):
        one = keeper(given_up)
        assert one.learn(1.0, news).superseded_by == ERA
        one = keeper(restarted((A, B, C), ERA))
        assert not one.take_page(1.0, SnapshotChunk(0, 9, AppliedState(9, 1, (A, B, C)))).takes_page, (
            "that order was given up, too"
        )
        assert one.take_page(1.0, SnapshotChunk(0, 7, AppliedState(7, ERA, (D,)))).takes_page and one.voters == (D,)
    same = keeper(given_up)
    assert same.learn(1.0, AppendEntries(ERA, Position(7, 1), (LogEntry(8, ERA, b"x"),), 8, 0.0)).apply, (
        "nothing was given up"
    )


# --- when voters were rolled back ---------------------------------------------------------------------

APPLIED = AppliedState(7, 2, (A, B, C), hash=70, terms=(TermStart(1, 10), TermStart(5, 50)))


@pytest.mark.parametrize(("append", "is_other"), [
    (AppendEntries(3, Position(7, 2), (), 7, 0.0, before_hash=70, first=8), False),
    (AppendEntries(3, Position(7, 2), (), 7, 0.0), False),
    (AppendEntries(3, Position(7, 2), (), 7, 0.0, before_hash=71, first=8), True),
    (AppendEntries(3, Position(5, 2), (), 5, 0.0, before_hash=50, first=6), True),
    (AppendEntries(3, Position(6, 3), (), 5, 0.0), True),
])
def test_a_follower_gives_up_what_its_leader_does_not_have(append: AppendEntries, is_other: bool) -> None:
    one = keeper(Saved(2, "", APPLIED))
    step = one.receive(5.0, B, append)
    assert step.superseded_by == (3 if is_other else 0) and bool(step.messages) != is_other
    assert bool(one.tick(20.0).messages) != is_other


def test_a_term_with_two_leaders_ends() -> None:
    step = keeper(Saved(2, "", APPLIED)).receive(
        5.0, B, AppendEntries(2, Position(7, 2), (), 7, 0.0, before_hash=71, first=5)
    )
    assert not step.superseded_by and step.messages[0][1][:2] == (3, False)
    one = leader()
    one.receive(10.0, B, AppendResponse(1, True, 1, 10.0, applied=9))
    assert not one.is_leader, "it was rolled back within its own term"


def test_pages_of_another_history_are_not_mixed_in() -> None:
    other = AppliedState(20, 3, (A, B, C), hash=1, terms=(TermStart(1, 10), TermStart(5, 51), TermStart(15, 150)))
    one = keeper(Saved(2, "", APPLIED))
    assert one.take_page(1.0, SnapshotChunk(7, 20, other)) == Step(), "only a leader decides which history goes on"
    assert one.take_page(1.0, SnapshotChunk(7, 20, other), leader_term=3).superseded_by == 3
    same = other._replace(terms=(*APPLIED.terms, TermStart(15, 150)))
    assert keeper(Saved(2, "", APPLIED)).take_page(1.0, SnapshotChunk(7, 20, same), leader_term=3).takes_page


def test_a_salvaged_table_loses_to_any_whole_one() -> None:
    one = keeper(Saved(2, "", APPLIED, is_partial=True))
    assert one.receive(5.0, B, RequestVote(ERA, Position(1, 1))).messages == (
        (B, VoteResponse(ERA, True, False, is_partial=True)),
    )
    assert one.receive(5.0, B, AppendEntries(ERA, Position(7, 2), (), 7, 0.0, before_hash=70, first=8)).superseded_by


@pytest.mark.parametrize(("voters", "partial", "reported"), [
    ("abc", "bc", b"b/ c/"), ("abc", "b", b""), ("ab", "b", b""), ("ab", "a", b"a/"), ("abcde", "b", b"b/"),
])
def test_the_first_entry_reports_what_a_majority_may_have_lost(voters: str, partial: str, reported: bytes) -> None:
    """Members after c are forgotten."""
    saved = Saved(2, "", AppliedState(7, 2, tuple(f"{name}/1" for name in voters)), is_partial="a" in partial)
    one = Raft(A, saved, TIMING, random.Random(1), 0.0, lambda lost: " ".join(sorted(lost)).encode())
    one.lost, one.is_complete = frozenset(one.voters[1:]), True
    one.others = frozenset(f"{name}/2" for name in voters[1:3])
    step = one.tick(10.0)
    for is_trial in (True, False):
        for id, term in asks(step).items():
            step = one.receive(10.0, id, VoteResponse(term, True, is_trial, id[0] in partial))
    assert one.is_leader and step.write.entries[0].body == reported


def test_a_sole_voter_that_was_restored_gives_way_to_the_group_that_it_had_founded() -> None:
    restored = keeper(Saved(1, "", AppliedState(4, 1, (A,), hash=40, terms=(TermStart(1, 10),))))
    synced(restored, restored.tick(10.0))
    other = Raft(B, Saved(2, "", APPLIED), TIMING, random.Random(1), 0.0)
    claim = AppendEntries(2, Position(5, 2), (), 5, 0.0, before_hash=restored.level.hash, first=5, is_sole_voter=True)
    for term in (2, 3):
        assert not other.learn(10.0, claim._replace(term=term)).superseded_by
        assert not other.receive(10.0, A, claim._replace(term=term)).superseded_by
    assert restored.meet(10.0, APPLIED, is_leader=False).superseded_by


def test_what_a_learner_did_not_log_leaves_no_gap_before_a_later_write() -> None:
    one = keeper(Saved(1, "", AppliedState(voters=(B,))))
    first, second = LogEntry(1, 1, b"x"), LogEntry(2, 1, b"y")
    learned = one.learn(1.0, AppendEntries(1, Position(0, 0), (first,), 1, 0.0))
    step = learned.then(one.receive(1.1, B, AppendEntries(1, Position(1, 1), (second,), 1, 1.0)))
    assert step.write.entries == (first, second)
    assert keeper(Saved(1, "", VOTERS)).learn(1.0, AppendEntries(1, Position(0, 0), (first,), 1, 0.0)).write, (
        "a voter logs"
    )


def test_a_node_knows_of_the_ledger_from_its_first_page() -> None:
    assert keeper(Saved()).take_page(1.0, SnapshotChunk(0, 3, APPLIED)).level.voters == APPLIED.voters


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
def test_messages_come_as_they_were_sent(message: Message) -> None:
    data = to_wire(message)
    assert from_wire(data) == message
    for bad in (data[:-2], data + b"x", data.replace(b":3", b":-3", 1), b"[]", b"{}", b"", b"[" * 9999, b"\xff"):
        if bad != data:
            with pytest.raises(errors.ProtocolError):
                from_wire(bad)
