"""Stripes under losses, changes of membership, and members that disagree."""

from __future__ import annotations

import collections
import itertools
import operator
import random
from collections.abc import Sequence

import pytest

from p2pfs.core.redundancy import Coding, Redundancy
from p2pfs.core.stripes.decisions import assess
from p2pfs.core.stripes.placement import Host, Topology, place
from p2pfs.core.stripes.survival import Location, Survival, planned_survival, policy_survival, weakest
from tests.sim.stripe_world import World, map_of, needs_of, pin_of
from tests.unit.core.stripes.layouts import LAYOUTS, hosts_with, stripe_of, topology_of

POLICY = Redundancy(4, 2)
SURVIVES = {
    "6 nodes": Survival(2, 2, 2), "8 nodes": Survival(2, 2, 2), "3 x 2 disks": Survival(2, 1, 1),
    "4 x 2 disks": Survival(2, 1, 1), "1 x 6 disks": Survival(2, 0, 0), "3 zones": Survival(2, 2, 1),
    "3 unequal zones": Survival(2, 1, 1), "2 unequal zones": Survival(2, 2, 0), "unequal disks": Survival(2, 1, 1),
    "one large node": Survival(2, 0, 0),
}
SEEDS = [range(1), pytest.param(range(1, 30), marks=pytest.mark.slow)]


def world_of(hosts: Sequence[Host], seed: object, count: int = 1, policy: Redundancy = POLICY) -> World:
    stripes = [stripe_of(policy, (seed, number)) for number in range(count)]
    leaves = [leaf for it in stripes for leaf in it.leaves]
    return World(hosts, leaves, pin_of(leaves, policy.replicas, Coding(policy, map_of(stripes))), seed)


def kill(world: World, ids: Sequence[str]) -> None:
    world.lose(lambda it: it.member in ids)
    world.hosts.update({id: world.hosts[id]._replace(is_reachable=False) for id in ids})


# --- losses --------------------------------------------------------------------------------------------

@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_set_of_losses_that_is_promised_is_survived(layout: str) -> None:
    world = world_of(LAYOUTS[layout], layout, count=40)
    assert world.survival() == policy_survival(world.views["n0"], POLICY) == SURVIVES[layout]


@pytest.mark.parametrize("policy", [Redundancy(2, 1), Redundancy(2, 3), Redundancy(6, 2), Redundancy(8, 3)], ids=str)
def test_every_code_survives_m_disks_on_any_layout_with_enough_of_them(policy: Redundancy) -> None:
    rng = random.Random(str(policy))
    for seed in range(8):
        disks: list[int] = []
        while sum(disks) < policy.width:
            disks.append(rng.choice([1, 1, 2, 4]))
        world = world_of(hosts_with(disks, "".join(rng.choices("abcd", k=len(disks)))), seed, 3, policy)
        promised = policy_survival(world.views["n0"], policy)
        assert promised.disks == policy.parity and world.covers(promised), disks


@pytest.mark.parametrize(("layout", "healed"), [("8 nodes", 2), ("6 nodes", 1)])
def test_healing_after_any_two_nodes(layout: str, healed: int) -> None:
    """Four nodes hold 2, 2, 1 and 1 blocks, and so survive one more loss."""
    for dead in itertools.combinations([it.id for it in LAYOUTS[layout]], 2):
        world = world_of(LAYOUTS[layout], dead, count=2)
        kill(world, dead)
        world.agree(out=dead)
        world.settle()
        assert world.is_in_place() and world.survival().nodes == healed


def test_healing_after_any_two_disks() -> None:
    hosts = LAYOUTS["4 x 2 disks"]
    for lost in itertools.combinations([Location(it.id, disk) for it in hosts for disk in "01"], 2):
        world = world_of(hosts, lost, count=2)
        for stripe in needs_of(world.pin).stripes:
            assert sum(bool(world.copies[it].keys() - lost) for it in stripe.blocks) >= stripe.needed
        world.lose(lost.__contains__)  # they are replaced by empty ones
        world.settle()
        assert world.is_in_place() and world.survival() == SURVIVES["4 x 2 disks"]


def test_nothing_is_dropped_from_a_stripe_that_cannot_be_read() -> None:
    world = world_of(LAYOUTS["8 nodes"], 0)
    (stripe,) = needs_of(world.pin).stripes
    kill(world, dead := place(world.views["n0"], stripe)[:3])
    world.agree(out=dead)
    world.settle()
    assessment = assess(world.views["n0"], stripe, world.locate(world.views["n0"], stripe))
    assert world.removals == 0 and assessment.survival.disks == -1 and assessment.transfers == []


# --- movement ------------------------------------------------------------------------------------------

@pytest.mark.parametrize(("members", "limit"), [(7, 1.95), (9, 1.6), (21, 1.25)])
def test_a_member_that_leaves_or_joins_moves_little_more_than_its_blocks(members: int, limit: float) -> None:
    larger, smaller = (topology_of(hosts_with([1] * members), out) for out in ([], ["n0"]))
    stripes = [stripe_of(POLICY, seed) for seed in range(1000)]
    before, after = ([id for it in stripes for id in place(topology, it)] for topology in (larger, smaller))
    assert sum(map(operator.ne, before, after)) < limit * before.count("n0")


def test_each_block_is_written_once_however_many_members_repair() -> None:
    world = world_of(LAYOUTS["8 nodes"], 0, count=20)
    old = world.views["n0"]
    world.agree(out=["n0"])
    for _ in range(2000):
        world.step()
    world.settle()
    new = world.views["n0"]
    moves = sum(sum(map(operator.ne, place(old, it), place(new, it))) for it in needs_of(world.pin).stripes)
    assert world.is_in_place() and world.writes == world.removals == moves > 0


# --- different views -----------------------------------------------------------------------------------

def some_view(world: World, me: str) -> Topology:
    """A view that is wrong about who exists, drains, is down or full, and how many disks they have."""
    rng = world.rng
    hosts = [
        it._replace(
            is_reachable=it.id == me or rng.random() > 0.03, is_full=rng.random() < 0.1,
            disks=it.disks if rng.random() > 0.05 else rng.randint(1, 3),
        )
        for it in world.hosts.values() if it.id == me or rng.random() > 0.03
    ]
    return topology_of(hosts, rng.sample([it.id for it in hosts], rng.randrange(min(3, len(hosts)))))


def watch(world: World) -> None:
    """After each removal, require the lesser of what was survived before and what the removers' views plan."""
    floor = world.survival()

    def check(view: Topology) -> None:
        nonlocal floor
        planned = (planned_survival(view, it.policy, place(view, it)) for it in needs_of(world.pin).stripes)
        floor = weakest([floor, *planned])
        assert world.covers(floor), (floor, world.survival())

    world.on_removed = check


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.parametrize("layout", ["8 nodes", "4 x 2 disks", "3 zones", "unequal disks"])
def test_members_with_different_views_keep_the_stripe_safe_and_converge(layout: str, seeds: range) -> None:
    removals = 0
    for seed in seeds:
        world = world_of(LAYOUTS[layout], seed)
        watch(world)
        for _ in range(8):
            for me in world.rng.sample(world.running(), 3):
                world.views[me] = some_view(world, me)
            for _ in range(120):
                world.step()
        removals += world.removals
        world.agree()
        world.settle()
        assert world.is_in_place() and world.survival() == SURVIVES[layout], seed
    assert removals > len(seeds)


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
def test_members_that_rely_on_each_other_do_not_both_drop(seeds: range) -> None:
    """Each member believes that it drains, and that no other does. So each drops as soon as the rest has the stripe."""
    for seed in seeds:
        world = world_of(LAYOUTS["8 nodes"], seed)
        world.views = {me: topology_of(world.hosts.values(), [me]) for me in world.hosts}
        watch(world)
        for _ in range(1500):
            world.step()
        assert world.survival().covers(SURVIVES["8 nodes"]) and world.removals


def test_two_holders_that_overtake_each_other_at_any_step_keep_one_copy() -> None:
    removals = set()
    for steps in itertools.product(range(10), repeat=2):
        world = world_of(hosts_with([1] * 7), 0)
        (stripe,) = needs_of(world.pin).stripes
        members, block = place(world.views["n0"], stripe), stripe.blocks[-1]
        holders = [members[-1], *(world.hosts.keys() - members)]
        for me in holders:
            world.put(me, block)
            world.views[me] = topology_of(world.hosts.values(), [me])
        tasks = [world.audit(me, block) for me in holders]
        collections.deque(itertools.chain(*map(itertools.islice, tasks, steps), *tasks), maxlen=0)
        assert world.holders(block), steps
        removals.add(world.removals)
    assert removals == {0, 1}


@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.parametrize("full", [2, 3, 4])
def test_full_members_never_cost_a_stripe_its_safety(full: int, seeds: range) -> None:
    """A member joins while others are full. The stripe may stay as it is, but must not end up on fewer members."""
    for seed in seeds:
        world = world_of(hosts_with([1] * 6), seed, count=6)
        world.hosts["n6"] = Host("n6", "n6")
        for id in world.rng.sample(world.running(), full):
            world.hosts[id] = world.hosts[id]._replace(is_full=True)
        world.agree()
        watch(world)
        world.settle()
        assert world.survival().covers(Survival(2, 2, 2))
