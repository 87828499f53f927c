"""Tests the revocation list: merging, its effect on the membership table, and its file."""

import random
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.cluster.revoked_file import COPIES, FILE, load_revoked, repair_revoked, save_revoked
from p2pfs.cluster.swim import revocation
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.swim.revocation import MAX_BROADCASTS, MAX_IDS, Revocations
from p2pfs.cluster.swim.table import SwimTiming
from p2pfs.cluster.verbs import Table

IDS = st.lists(st.sampled_from([letter * 32 for letter in "abcdefgh234567"]), max_size=20)


def make_ids(count: int, first: int = 0) -> list[str]:
    alphabet = "abcdefghijklmnopqrstuvwxyz234567"
    return [
        "".join(alphabet[number >> shift & 31] for shift in range(0, 160, 5)) for number in range(first, first + count)
    ]


# --- the grow-only set -------------------------------------------------------------------------------

@given(st.lists(IDS, max_size=5), st.randoms(use_true_random=False))
def test_merge_is_union(
    lists: list[list[str]], chance: random.Random
) -> None:
    union = set().union(*lists)
    again = [*lists, *lists]
    chance.shuffle(again)
    one, other = Revocations(), Revocations(lists[0] if lists else ())
    for ids in lists:
        one.merge(ids)
    for ids in again:
        other.merge(ids)
    assert one.all() == other.all() == sorted(union)
    assert all(id in one for id in union)
    assert one.merge(other.all()) == []


@pytest.mark.trouble
@given(st.lists(st.tuples(st.integers(0, 2 * MAX_IDS), st.integers(0, MAX_IDS)), max_size=4))
def test_list_is_bounded_and_never_evicts(floods: list[tuple[int, int]]) -> None:
    revoked = Revocations(make_ids(3, 100_000))
    before = set(revoked.all())
    for first, count in floods:
        new = revoked.merge(make_ids(count, first))
        assert before | set(new) == set(revoked.all())
        before = set(revoked.all())
    assert len(revoked) <= MAX_IDS
    assert set(make_ids(3, 100_000)) <= before


def test_one_too_many_is_refused_and_counted() -> None:
    revoked = Revocations(make_ids(MAX_IDS + 2))
    assert (len(revoked), revoked.refused) == (MAX_IDS, 2)


@given(st.integers(1, 5), st.integers(1, 3 * MAX_BROADCASTS))
def test_retransmit_count(times: int, count: int) -> None:
    revoked = Revocations(make_ids(count))
    sent: dict[str, int] = {}
    while broadcasts := revoked.broadcasts(times):
        assert len(broadcasts) <= MAX_BROADCASTS
        for id in broadcasts:
            sent[id] = sent.get(id, 0) + 1
    assert sent == dict.fromkeys(make_ids(count), times)
    assert revoked.all() == sorted(make_ids(count))


# --- wire encoding -----------------------------------------------------------------------------------

JSON = st.recursive(st.none() | st.booleans() | st.integers() | st.text(), lambda inner: st.lists(inner), max_leaves=5)


def received(value: Any) -> list[str]:
    return list(Table.from_body(Table(Member("a", "a", ()), [], value).to_body()).revoked)


@given(IDS)
def test_wire_round_trip(ids: list[str]) -> None:
    assert received(ids) == ids


@pytest.mark.parametrize("value", [
    "a" * 32, {}, None, 1, ["a" * 31], ["A" * 32], ["a" * 31 + "\n"], ["a" * 33], [["a"]], [1], ["1" * 32],
    ["a" * 32] * (MAX_IDS + 1),
])
def test_invalid_field_is_protocol_error(value: Any) -> None:
    with pytest.raises(errors.ProtocolError):
        received(value)


@given(JSON)
def test_any_json_is_a_list_of_ids_or_a_protocol_error(value: Any) -> None:
    try:
        ids = received(value)
    except errors.ProtocolError:
        return
    assert all(revocation.ID.fullmatch(id) for id in ids)


# --- in the table ------------------------------------------------------------------------------------

A, B = "a" * 32, "b" * 32


def row(id: str, state: str = "alive", incarnation: int = 1) -> Member:
    return Member(id, f"name-{id[0]}", ("host:1",), state, incarnation)


def table(*rows: Member) -> Membership:
    made = Membership(row("m" * 32), SwimTiming(), random.Random(1))
    made.merge(0.0, rows, "")
    return made


@pytest.mark.parametrize("state", ["alive", "suspect", "dead"])
def test_revoked_member_is_removed_in_any_state(state: str) -> None:
    membership = table(row(A, state), row(B))
    changes = membership.revoke(1.0, [A])
    assert [(change.member.id, change.new) for change in changes] == [(A, "left")]
    assert [member.id for member in membership.members()] == [membership.me.id, B]
    assert {it.id for it in membership.placement_candidates(1.0, lambda _: 600.0)} == {membership.me.id, B}
    assert membership.revoke(2.0, [A]) == []


@given(st.lists(st.tuples(st.sampled_from(["alive", "suspect", "dead", "left"]), st.integers(0, 50)), max_size=10))
def test_revoked_member_cannot_return(rows: list[tuple[str, int]]) -> None:
    membership = table(row(A), row(B))
    membership.revoke(1.0, [A])
    for number, (state, incarnation) in enumerate(rows):
        # Rows come from the member itself and from another, before and after its own row has expired.
        assert membership.merge(2.0 + 9000.0 * number, [row(A, state, incarnation)], (A, B)[number % 2]) == []
        membership.tick(2.0 + 9000.0 * number)
    assert A not in {member.id for member in membership.members()}
    assert all(target.id == B for target in (membership.next_probe(1e6) for _ in range(5)) if target)


def test_revoked_unknown_id_cannot_join() -> None:
    membership = table(row(B))
    assert membership.revoke(1.0, [A]) == []
    membership.merge(2.0, [row(A)], B)
    membership.merge(2.0, [row(A)], A)
    assert membership.get(A) is None
    assert membership.next_unconfirmed(3.0) is None, "nor is it called because others tell of it"


def test_revoke_drops_unconfirmed_member() -> None:
    membership = table(row(B))
    membership.merge(1.0, [row(A)], B)
    target = membership.next_unconfirmed(2.0)
    assert target is not None
    membership.revoke(3.0, [A])
    assert membership.unconfirmed() == [], "no collection waits for it"
    assert membership.indirect_ok(4.0, target.id) == [], "a helper that does not know yet reached it"
    assert membership.get(A) is None


def test_piggybacking_is_bounded() -> None:
    membership = table(row(A), row(B))
    membership.revoke(1.0, [A])
    sent = [membership.revoked_updates() for _ in range(20)]
    assert sent[0] == [A]
    assert sent[-1] == []


# --- on disk -----------------------------------------------------------------------------------------

def test_file_round_trip(tmp_path: Path) -> None:
    assert load_revoked(tmp_path) == []
    save_revoked(tmp_path, [A])
    save_revoked(tmp_path, [A, B])
    assert load_revoked(tmp_path) == [A, B]
    assert (tmp_path / FILE).read_text() == f"{A}\n{B}\n"


@pytest.mark.parametrize("name", COPIES)
def test_stale_copy_is_repaired(tmp_path: Path, name: str) -> None:
    save_revoked(tmp_path, [A, B])
    (tmp_path / name).write_text(f"{A}\n")
    repair_revoked(tmp_path, load_revoked(tmp_path))
    assert (tmp_path / name).read_text() == f"{A}\n{B}\n"


def test_full_list_round_trip(tmp_path: Path) -> None:
    save_revoked(tmp_path, make_ids(MAX_IDS))
    assert load_revoked(tmp_path) == make_ids(MAX_IDS)


@given(st.binary(max_size=200))
def test_corruption_affects_only_its_lines(
    tmp_path_factory: pytest.TempPathFactory, data: bytes
) -> None:
    folder = tmp_path_factory.mktemp("revoked")
    (folder / FILE).write_bytes(f"{A}\n".encode() + data + f"\n{B}\n".encode())
    found = load_revoked(folder)
    assert {A, B} <= set(found)
    assert all(revocation.ID.fullmatch(id) for id in found)


def test_a_list_that_cannot_be_read_stops_the_start(tmp_path: Path) -> None:
    (tmp_path / FILE).mkdir()
    with pytest.raises(errors.Refused, match="copy it from another node"):
        load_revoked(tmp_path)
