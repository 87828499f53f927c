"""Tests the audit's decisions about a block, with examples for the designed cases and properties for the rest."""

from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.repair.audit.audit_counts import AuditCounts, total
from p2pfs.repair.audit.block_decisions import (
    AuditAction,
    ShardView,
    count_group,
    decide,
    is_counter,
    owners,
    target_replicas,
)

BLOCK = b"\x12\x20" + bytes(32)
ORDER = ("a", "b", "c", "d")


def leaf(copies: int = 2) -> LiveBlock:
    return LiveBlock(BLOCK, copies, 1000, False)


def branch(copies: int = 2) -> LiveBlock:
    return LiveBlock(BLOCK, copies, 1000, True)


def view(me: str, order: tuple[str, ...] = ORDER, reachable: str = "abcd", eligible: int | None = None) -> ShardView:
    return ShardView(me, order, frozenset(reachable), len(order) if eligible is None else eligible)


IDS = st.sampled_from("abcdef")
LIVE_BLOCKS = st.builds(LiveBlock, st.just(BLOCK), st.integers(0, 8), st.integers(0, 2**21), st.booleans())
VIEWS = st.builds(
    ShardView, IDS, st.lists(IDS, unique=True).map(tuple), st.frozensets(IDS), st.integers(0, 8)
)


@pytest.mark.parametrize(("me", "live", "is_here", "task"), [
    ("b", leaf(), False, AuditAction.FETCH),
    ("b", leaf(), True, AuditAction.NONE),
    ("a", leaf(), True, AuditAction.COUNT),
    ("a", leaf(), False, AuditAction.COUNT | AuditAction.FETCH),
    ("c", leaf(), True, AuditAction.DROP),
    ("c", leaf(), False, AuditAction.NONE),
    ("d", branch(), False, AuditAction.FETCH),
    ("d", branch(), True, AuditAction.NONE),
    ("x", branch(), False, AuditAction.FETCH),
    ("x", branch(), True, AuditAction.DROP),
    ("x", leaf(), True, AuditAction.DROP),
    ("a", leaf(0), False, AuditAction.NONE),
    ("c", leaf(0), True, AuditAction.NONE),
    ("x", branch(0), False, AuditAction.NONE),
    ("a", None, True, AuditAction.COLLECT),
    ("c", None, True, AuditAction.COLLECT),
    ("a", None, False, AuditAction.NONE),
])
def test_decision_table(me: str, live: LiveBlock | None, is_here: bool, task: AuditAction) -> None:
    assert decide(view(me), live, is_here) == task


def test_replicas_are_capped_by_member_count() -> None:
    assert owners(view("a"), leaf(9)) == ORDER and target_replicas(view("a"), leaf(9)) == 4


def test_ineligible_members_own_nothing() -> None:
    assert owners(view("a", eligible=1), leaf(3)) == ("a",)
    assert owners(view("a", eligible=0), leaf(3)) == ("a",), "somebody has to"


def test_first_reachable_member_counts() -> None:
    assert [id for id in ORDER if is_counter(view(id, reachable="cd"))] == ["a", "b", "c"]
    assert [id for id in "cd" if is_counter(view(id, reachable="cd"))] == ["c"]
    assert not is_counter(view("x"))


def test_last_draining_node_keeps_blocks() -> None:
    assert decide(view("a", order=()), leaf(), True) == AuditAction.NONE
    assert decide(view("a", order=()), branch(), True) == AuditAction.NONE


@given(VIEWS, LIVE_BLOCKS, st.booleans())
def test_fetch_and_drop_are_exclusive(stand: ShardView, live: LiveBlock, is_here: bool) -> None:
    task, holders = decide(stand, live, is_here), owners(stand, live)
    is_mine = stand.me in holders or (live.is_branch and live.replicas > 0)
    assert (AuditAction.FETCH in task) == (is_mine and not is_here)
    assert (AuditAction.DROP in task) == (is_here and bool(holders) and stand.me not in holders and not live.parity)
    assert AuditAction.COLLECT not in task, "a wanted block is never collected"
    assert (AuditAction.COUNT in task) == (live.replicas > 0 and is_counter(stand))


@given(VIEWS, LIVE_BLOCKS)
def test_owners_are_the_first_of_the_order_and_as_many_as_wanted(stand: ShardView, live: LiveBlock) -> None:
    holders = owners(stand, live)
    assert len(set(holders)) == len(holders)
    if live.replicas == 0:
        assert holders == ()
    elif live.is_branch:
        assert holders == stand.order
    else:
        assert holders == stand.order[: len(holders)]
        assert len(holders) == min(target_replicas(stand, live), len(stand.order))


@given(VIEWS, LIVE_BLOCKS)
def test_exactly_one_counter_with_equal_views(stand: ShardView, live: LiveBlock) -> None:
    reachable = [id for id in stand.order if id in stand.reachable]
    counters = [id for id in reachable if is_counter(stand._replace(me=id))]
    assert counters == reachable[:1]


@given(VIEWS, LIVE_BLOCKS, LIVE_BLOCKS, st.booleans())
def test_alike_blocks_are_treated_alike(stand: ShardView, live: LiveBlock, other: LiveBlock, is_here: bool) -> None:
    alike = live._replace(block=b"\x12\x20" + bytes(31) + b"\1", size=other.size)
    assert decide(stand, alike, is_here) == decide(stand, live, is_here)
    assert owners(stand, alike) == owners(stand, live)


class CountCase(NamedTuple):
    copies: int
    is_certain: bool
    kinds: set[str]


@pytest.mark.parametrize("case", [
    CountCase(5, True, {"live"}),
    CountCase(3, False, {"live"}),
    CountCase(2, True, {"live", "below"}),
    CountCase(1, True, {"live", "below", "single"}),
    CountCase(0, True, {"live", "below", "lost"}),
    CountCase(0, False, {"live", "below", "silent"}),
])
@pytest.mark.parametrize("live", [leaf(3), branch(3)], ids=["leaf", "branch"])
def test_counts_for_one_block(case: CountCase, live: LiveBlock) -> None:
    expected = AuditCounts(**{f"{kind}_{unit}": 1 if unit == "blocks" else 1000
                          for kind in case.kinds for unit in ("blocks", "bytes")})
    assert count_group(view("a"), [live], case.copies, case.is_certain) == expected


def test_one_copy_is_no_risk_where_no_more_are_wanted() -> None:
    for live, shard_view in ((leaf(1), view("a")), (leaf(3), view("a", order=("a",)))):
        assert count_group(shard_view, [live], 1, True) == AuditCounts(live_blocks=1, live_bytes=1000)


def test_unpinned_block_is_not_counted() -> None:
    assert count_group(view("a"), [leaf(0)], 0, True) == AuditCounts()


@given(VIEWS, LIVE_BLOCKS, st.lists(st.integers(0, 2**21), max_size=5), st.integers(0, 9), st.booleans())
def test_group_count_equals_sum(
    stand: ShardView, live: LiveBlock, sizes: list[int], copies: int, is_certain: bool
) -> None:
    lives = [live._replace(size=size) for size in sizes]
    one_by_one = total(count_group(stand, [it], copies, is_certain) for it in lives)
    assert count_group(stand, lives, copies, is_certain) == one_by_one


@given(VIEWS, LIVE_BLOCKS, st.integers(0, 9), st.booleans())
def test_counts_are_nested(stand: ShardView, live: LiveBlock, copies: int, is_certain: bool) -> None:
    state = count_group(stand, [live], copies, is_certain)
    assert state.live_blocks == (live.replicas > 0)
    # A replica counts as missing even if its member is dead, so that no repair is possible.
    assert state.below_blocks == (copies < max(target_replicas(stand, live), min(live.replicas, stand.members)))
    assert state.single_blocks + state.silent_blocks + state.lost_blocks <= state.below_blocks <= state.live_blocks
