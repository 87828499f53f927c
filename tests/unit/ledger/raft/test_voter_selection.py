"""Who votes: how many, in which zones, and with how few changes."""

import itertools
from collections import Counter

import pytest

from p2pfs.ledger.raft.voter_selection import VoterCandidate, next_voters, target_voter_count

A, B, C, D = "a/1", "b/1", "c/1", "d/1"


def history(voters: tuple[str, ...], members: list[VoterCandidate]) -> list[tuple[str, ...]]:
    """Return the voters before and after each change."""
    steps = [voters]
    while (new := next_voters(steps[-1], members)) != steps[-1]:
        assert len(set(new) ^ set(steps[-1])) == 1 and len(steps) < 12
        steps.append(new)
    return steps


def test_voter_selection_converges_and_keeps_live_voters() -> None:
    for size in range(1, 9):
        names = [f"{name}/1" for name in "abcdefgh"[:size]]
        for dead_s in itertools.product([0.0, 100.0, 700.0], repeat=min(size, 3)):
            members = [VoterCandidate(id, "z", (*dead_s, 0, 0, 0, 0, 0)[n]) for n, id in enumerate(names)]
            voters = tuple(names[:5])
            for _ in range(12):
                new = next_voters(voters, members)
                assert len(set(new) ^ set(voters)) <= 1
                assert all(next(m for m in members if m.raft_id == id).dead_s >= 600 for id in set(voters) - set(new))
                voters, old = new, voters
            assert voters == old


def test_voter_selection_by_count_zone_and_state() -> None:
    assert [target_voter_count(count) for count in (1, 2, 3, 4, 5, 100)] == [1, 2, 3, 3, 5, 5]
    rows = [VoterCandidate(A, "x"), VoterCandidate(B, "x"), VoterCandidate(C, "y"), VoterCandidate(D, "z")]
    assert next_voters((A,), rows) == (A, C)
    assert next_voters((A, C), rows) == (A, C, D)
    assert next_voters((A, B, C), [*rows[1:], VoterCandidate("a/2")]) == (B, C), "its ledger was lost"
    assert next_voters((A, B), [rows[0], rows[1]._replace(is_unfit=True)]) == (A,)
    alone = [rows[0], rows[1], rows[2]._replace(dead_s=900)]
    assert next_voters((A, B, C), alone) == (A, B, C), "nobody is there instead"


@pytest.mark.parametrize("count", range(3, 8))
def test_voters_are_spread_as_well_as_possible_with_the_fewest_changes(count: int) -> None:
    size = target_voter_count(count)
    for zones in itertools.combinations_with_replacement("wxyz", count):
        members = [VoterCandidate(f"{number}/1", zone) for number, zone in enumerate(zones)]
        spread = {
            frozenset(it.raft_id for it in chosen): sorted(Counter(it.zone for it in chosen).values(), reverse=True)
            for chosen in itertools.combinations(members, size)
        }
        best = [voters for voters, its in spread.items() if its == min(spread.values())]
        for before in spread:
            steps = history(tuple(sorted(before)), members)
            assert frozenset(steps[-1]) in best and min(map(len, steps)) == size
            assert len(steps) - 1 == min(len(before ^ it) for it in best)


def test_a_fourth_voter_goes_only_if_it_crowds_a_zone() -> None:
    def after(zones: tuple[str, ...]) -> tuple[str, ...]:
        return history((A, B, C, D), list(map(VoterCandidate, (A, B, C, D), zones)))[-1]

    assert after(tuple("wxyz")) == after(tuple("xxxx")) == after(("", "", "", "x")) == (A, B, C, D)
    assert after(tuple("xxyz")) == (A, C, D)


def test_an_unfit_member_is_never_added_and_is_replaced_before_it_goes() -> None:
    members = [VoterCandidate(A, "x"), VoterCandidate(B, "x"), VoterCandidate(C, "y", is_unfit=True)]
    assert history((A,), members) == [(A,), (A, B)]
    assert history((C,), members) == [(C,), (C, A), (C, A, B), (A, B)]
    assert history((A, B, C), [*members, VoterCandidate(D, "x")]) == [(A, B, C), (A, B, C, D), (A, B, D)]


def test_an_unfit_voter_stays_while_the_majority_needs_it() -> None:
    members = [VoterCandidate(A), VoterCandidate(B, dead_s=5), VoterCandidate(C, is_unfit=True)]
    assert next_voters((A, B, C), members) == (A, B, C)


def test_a_dead_voter_is_replaced_after_its_own_time() -> None:
    def after(out_after_s: float) -> tuple[str, ...]:
        return history((A, B, C), [*map(VoterCandidate, (A, B, D)), VoterCandidate(C, "", 60, out_after_s)])[-1]

    assert (after(61), after(60)) == ((A, B, C), (A, B, D))
