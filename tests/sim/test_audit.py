"""Audits with stale views, interleaved in any order, lose no block and end with every block on its owners."""

from __future__ import annotations

import random
from typing import NamedTuple

import pytest
from hypothesis import Phase, find, given, settings
from hypothesis import strategies as st

from p2pfs.core.ipld.multihash import shard_of
from p2pfs.core.repair.block_decisions import owners
from tests.sim.audit_world import GRACE, AuditWorld, block, placement

IDS = "abcd"
BLOCKS = [block(number) for number in range(2)]
SETTINGS = settings(max_examples=150)

Action = tuple[str, int, int]


def steps(*kinds: str) -> st.SearchStrategy[list[Action]]:
    """Generate actions, mostly "run", because the interesting cases lie in how the steps interleave."""
    kind = st.sampled_from(["run"] * 6 + list(kinds))
    return st.lists(st.tuples(kind, st.integers(0, len(IDS) - 1), st.integers(0, 15)), min_size=20, max_size=120)


def ids_in(mask: int) -> list[str]:
    return [id for number, id in enumerate(IDS) if mask >> number & 1]


def perform(world: AuditWorld, step: Action) -> None:
    """Perform an action. "run" is the node's next step, "view" sets its members, and "learn" gives it all members and
    another node's catalog.
    """
    kind, number, value = step
    node = world.nodes[IDS[number]]
    block_id = BLOCKS[value % len(BLOCKS)]
    if kind == "run":
        world.run(node.id)
    elif kind == "view":
        node.members = frozenset(ids_in(value))
    elif kind == "learn":
        node.members = frozenset(IDS)
        node.merge(world.nodes[IDS[value % len(IDS)]].catalog)
    elif kind == "flip":
        node.is_up, node.work = not node.is_up, None
    elif kind == "wait":
        world.now += GRACE // 4 * (1 + value % 8)
    elif kind == "store" and node.is_up:
        world.begin_store(node.id, block_id, 1 + value % 3)
    elif kind == "remove" and node.is_up:
        world.pin(block_id, 0, [node])


class Start(NamedTuple):
    """The initial state: each node's view of the members, and each block's replica count and holders."""

    views: list[int]
    blocks: list[tuple[int, int]]
    has_branch: bool = False

    def world(self, capacity: int | None = None, without: str = "") -> AuditWorld:
        world = AuditWorld(IDS, capacity, without)
        world.branches = {BLOCKS[0]} if self.has_branch else set()
        for id, mask in zip(IDS, self.views, strict=True):
            world.nodes[id].members = frozenset(ids_in(mask))
        for block_id, (replicas, mask) in zip(BLOCKS, self.blocks, strict=True):
            world.place(block_id, replicas, ids_in(mask))
        return world


STARTS = st.builds(
    Start,
    st.lists(st.integers(0, 15), min_size=len(IDS), max_size=len(IDS)),
    st.lists(st.tuples(st.integers(1, 3), st.integers(1, 15)), min_size=len(BLOCKS), max_size=len(BLOCKS)),
    st.booleans(),
)
CAPACITY = st.none() | st.integers(1, len(BLOCKS))


# --- nothing is lost ---------------------------------------------------------------------------------

@SETTINGS
@given(STARTS, steps("view", "view", "learn", "flip", "wait", "store", "remove"))
def test_live_block_never_loses_last_replica(start: Start, happens: list[Action]) -> None:
    """Joins, leaves and drains are changes of view, and crashes are "flip" actions. Any node may know of any of them.
    """
    world = start.world()
    for step in happens:
        perform(world, step)
        assert not world.lost()


@SETTINGS
@given(STARTS, steps("view", "view", "learn"), CAPACITY)
def test_audits_never_under_replicate(start: Start, happens: list[Action], room: int | None) -> None:
    world = start.world(room)
    for step in happens:
        perform(world, step)
        for block_id, (_, mask) in zip(BLOCKS, start.blocks, strict=True):
            minimum = min(mask.bit_count(), world.min_replicas.get(block_id, 99))
            assert len(world.holders(block_id)) >= minimum


MUTUAL = Start([0b0010, 0b0001, 0, 0], [(1, 0b0011)] * 2)
"""Nodes a and b each see the other as the only member, so each would drop its replica in favor of the other's."""


def loses(start: Start, actions: list[Action], without: str) -> bool:
    world = start.world(without=without)
    for step in actions:
        perform(world, step)
    return bool(world.lost())


@pytest.mark.parametrize(("without", "is_lost"), [("", False), ("renewal", True), ("token", True)])
def test_mutual_handoff_needs_renewal_and_token(without: str, is_lost: bool) -> None:
    in_turn = [("run", number % 2, 0) for number in range(12)]
    assert loses(MUTUAL, in_turn, without) == is_lost


@pytest.mark.parametrize(("without", "is_lost"), [("", False), ("age", True), ("comparing", True)])
def test_gc_during_store_needs_age_and_sync(without: str, is_lost: bool) -> None:
    """Node a stores a block whose only owner is b, which collects garbage during the store or long after it."""
    def loses_when(steps_before_the_pin: int, wait: int) -> bool:
        world = AuditWorld("ab", without=without)
        for id in "ab":
            world.nodes[id].members = frozenset("b")
        world.begin_store("a", BLOCKS[0], 1)
        for id in "aa" + "b" * steps_before_the_pin + "a":
            world.run(id)
        assert world.truth
        world.now += wait
        for _ in range(10):
            world.run("b")
        return bool(world.lost())

    assert any(loses_when(number, wait) for number in range(8) for wait in (0, 2 * GRACE)) == is_lost


@pytest.mark.slow
@pytest.mark.parametrize("without", ["renewal", "token"])
def test_the_search_finds_a_loss_when_one_of_the_safeguards_is_off(without: str) -> None:
    """This shows that the property tests above would find a loss."""
    find(
        st.tuples(STARTS, steps("view", "view", "learn")),
        lambda case: loses(case[0], case[1], without),
        settings=settings(
            max_examples=20_000, derandomize=True, database=None, phases=[Phase.generate],
        ),
    )


# --- convergence -------------------------------------------------------------------------------------

def check_settled(world: AuditWorld) -> None:
    """Check that each owner with free space has its blocks, and that no other node keeps a leaf that all owners have.
    """
    for block_id, record in world.truth.items():
        for node in world.nodes.values():
            live = world.live(node, block_id)
            if not record.replicas or live is None or not node.is_up:
                continue
            holders = owners(world.view(node, block_id), live)
            is_full = node.capacity is not None and len(node.holds) >= node.capacity
            if node.id in holders:
                assert block_id in node.holds or is_full
            else:
                assert block_id not in node.holds or not set(holders) <= set(world.holders(block_id))


@SETTINGS
@given(STARTS, steps("view", "learn", "flip", "wait", "store", "remove"), CAPACITY)
def test_when_views_agree_blocks_end_at_their_owners(start: Start, happens: list[Action], room: int | None) -> None:
    world = start.world(room)
    for step in happens:
        perform(world, step)
    for node in world.nodes.values():
        node.is_up = True
    world.settle(IDS)
    assert not world.lost()
    check_settled(world)


def full_world(ids: str, count: int, replicas: int) -> AuditWorld:
    """Return a cluster with `count` blocks, each on its owners."""
    world = AuditWorld(ids)
    for number in range(count):
        world.place(block(number), replicas, placement(frozenset(ids)).owners(shard_of(block(number)), replicas))
    return world


STEPS_EACH = 30


def run_a_while(world: AuditWorld, members: str, rng: random.Random) -> None:
    """Run the nodes' steps in random order, while they learn the new members one at a time."""
    for node_id in rng.sample(list(world.nodes), k=len(world.nodes)):
        world.learn(node_id, members)
        for id in rng.choices(list(world.nodes), k=STEPS_EACH):
            world.run(id)


@pytest.mark.parametrize(("ids", "copies"), [("ab", 2), ("abc", 2), ("abcde", 3), ("abcdefghi", 3)])
def test_a_join_moves_what_the_new_member_owns_and_nothing_else(ids: str, copies: int) -> None:
    count, members = 1000, ids + "z"
    world = full_world(ids, count, copies)
    world.join("z")
    run_a_while(world, members, random.Random(7))
    world.settle(members)
    ideal = count * copies / len(members)
    assert {id for id, _ in world.fetched} == {"z"}
    assert abs(len(world.fetched) - ideal) < 0.1 * ideal
    assert world.handed_off == len(world.fetched), "what moved in was moved out elsewhere"
    check_settled(world)


@pytest.mark.parametrize("seed", range(3))
def test_a_drain_moves_what_the_member_held_and_leaves_nothing_behind(seed: int) -> None:
    world = full_world("abcde", 300, 3)
    held = len(world.nodes["e"].holds)
    run_a_while(world, "abcd", random.Random(seed))
    world.settle("abcd")
    assert not world.nodes["e"].holds
    assert len(world.fetched) == held and all(len(world.holders(block_id)) == 3 for block_id in world.truth)


@pytest.mark.parametrize("seed", range(3))
def test_short_outage_fetches_only_missed_blocks(seed: int) -> None:
    rng, ids = random.Random(seed), "abcde"
    world = full_world(ids, 300, 3)
    world.nodes["e"].is_up = False
    missed = []
    for number in range(300, 330):
        storing = rng.choice("abcd")
        world.begin_store(storing, block(number), 3)
        for id in rng.choices("abcd", k=8) + [storing] * 7:
            world.run(id)
        assert len(world.holders(block(number))) == 3, "the next rank took the copy of who is away"
        if world.is_owner("e", block(number)):
            missed.append(("e", block(number)))
    assert not world.fetched and len(missed) > 10
    world.nodes["e"].is_up = True
    run_a_while(world, ids, rng)
    world.settle(ids)
    assert sorted(world.fetched) == sorted(missed)
    assert all(len(world.holders(block_id)) == 3 for block_id in world.truth)


@pytest.mark.parametrize("seed", range(3))
def test_long_outage_rereplicates_each_block_once(seed: int) -> None:
    rng = random.Random(seed)
    world = full_world("abcde", 300, 3)
    held = set(world.nodes["e"].holds)
    world.nodes["e"].is_up = False
    run_a_while(world, "abcd", rng)
    world.settle("abcd")
    assert {block_id for _, block_id in world.fetched} == held and len(world.fetched) == len(held)
    world.nodes["e"].is_up = True
    run_a_while(world, "abcde", rng)
    world.settle("abcde")
    assert len(world.fetched) == len(held), "it had all that it owns"
    check_settled(world)
    assert all(len(world.holders(block_id)) == 3 for block_id in world.truth)
