"""Conversions between replicas and codes, with a crash at each step, while all members audit.

The steps are those of `node/conversion/convert_record.py`. Members learn of each new pin at different times. The one
assumption about time is that of the leases: a pin reaches every member before the blocks renewed for it can be removed.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Sequence

import pytest

from p2pfs.core.conversion import Protection
from p2pfs.core.ipld.multihash import SHA2_256, Multihash, multihash, shard_of
from p2pfs.core.redundancy import Coding, Redundancy
from p2pfs.core.stripes.decisions import assess
from p2pfs.core.stripes.placement import Host, Topology, place
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Location, Survival, weakest
from tests.sim.stripe_world import Task, World, map_of, needs_of, pin_of
from tests.unit.core.stripes.layouts import LAYOUTS, stripe_of

LEAVES = [multihash(SHA2_256, bytes([it])) for it in range(6)]
"""The last one is too small for a stripe."""
TWO, THREE = Redundancy.of_replicas(2), Redundancy.of_replicas(3)
CONVERSIONS = [
    (THREE, Redundancy(4, 2)), (Redundancy(4, 2), Redundancy(3, 2)), (Redundancy(4, 2), THREE),
    (TWO, Redundancy(4, 2)), (Redundancy(2, 1), Redundancy(4, 2)), (Redundancy(2, 1), THREE),
    (THREE, Redundancy(2, 1)), (Redundancy(4, 2), Redundancy(2, 1)), (Redundancy(4, 2), TWO),
]


def stripes_of(policy: Redundancy, leaves: Sequence[Multihash] = LEAVES[:-1]) -> list[Stripe]:
    groups = [tuple(leaves[first : first + policy.data]) for first in range(0, len(leaves), policy.data)]
    blank = [stripe_of(policy, (policy, it), len(it)) for it in groups]
    return [it._replace(blocks=group + it.blocks[len(group) :]) for group, it in zip(groups, blank, strict=True)]


def world_with(hosts: Sequence[Host], policy: Redundancy, seed: object) -> World:
    coding = Coding(policy, map_of(stripes_of(policy))) if policy.is_coded else None
    return World(hosts, LEAVES, pin_of(LEAVES, policy.replicas, coding), seed)


def publish(world: World, protection: Protection) -> Task:
    world.pin = protection.apply(world.pin)._replace(stamp=world.pin.stamp + 1)
    for id in world.rng.sample(world.running(), len(world.running())):
        world.pins[id] = world.pin
        yield


def convert(world: World, policy: Redundancy) -> Task:
    """Ask for the conversion unless that was done, write and confirm the new layout, and then change the pin."""
    if (requested := Protection.of(world.pin).towards(policy)) != Protection.of(world.pin):
        yield from publish(world, requested)
    if not requested.is_pending:
        return
    view, stripes = world.views["n0"], stripes_of(policy) if policy.is_coded else []
    for stripe in stripes:
        members = place(view, stripe)
        for position, id in enumerate(members):  # PLACE writes to the stripe's disk, even if another has a replica
            disk = Location(id, str(members[:position].count(id) % view.hosts[id].disks))
            world.copies[stripe.blocks[position]][disk] = next(world.clock)
            yield
    if policy.is_coded:
        for id in view.placement.owners(shard_of(LEAVES[-1]), policy.replicas):
            world.put(id, LEAVES[-1])
    unstriped = {it for stripe in needs_of(world.pin).stripes for it in stripe.leaves}
    unstriped.difference_update(it for stripe in stripes for it in stripe.leaves)
    for stripe in stripes:
        while not is_confirmed(world, view, stripe):
            yield
    for leaf in sorted(unstriped):
        while sum(bool(world.renew(id, leaf)) for id in world.running()) < policy.replicas:
            yield
    yield
    yield from publish(world, Protection(policy.replicas, Coding(policy, map_of(stripes)) if stripes else None))


def is_confirmed(world: World, view: Topology, stripe: Stripe) -> bool:
    for id, block in itertools.product(world.running(), stripe.blocks):
        world.renew(id, block)
    assessment = assess(view, stripe, world.locate(view, stripe))
    return assessment.survival.covers(assessment.planned._replace(disks=stripe.policy.parity))


def run(world: World, task: Task, steps: int, floor: Survival) -> bool:
    """Run a conversion among the audits, and return whether it ended within this many steps."""
    world.leased_after = next(world.clock)
    pin = world.pin
    for number, _ in enumerate(task, 1):
        if world.pin != pin:
            pin = world.pin
            assert world.covers(floor)
        if number >= steps:
            return False
        for _ in range(8):
            world.step()
    return True


def recover(world: World) -> None:
    """The pin reaches the other members, and much later the leases end."""
    world.agree()
    collections.deque(itertools.chain(*world.tasks), maxlen=0)
    world.tasks, world.leased_after = [], float("inf")
    for _ in range(100):
        world.step()


def check_crashes(layout: str, old: Redundancy, new: Redundancy) -> None:
    hosts = LAYOUTS[layout]
    after = world_with(hosts, new, 0).survival()
    floor = weakest([world_with(hosts, old, 0).survival(), after])
    for crash in itertools.count(1):
        world = world_with(hosts, old, crash)

        def check(_: Topology, world: World = world, crash: int = crash) -> None:
            assert world.covers(floor), (crash, floor, world.survival(), world.pin.coding)

        world.on_removed = check
        is_done = run(world, convert(world, new), crash, floor)
        recover(world)
        world.settle()
        assert run(world, convert(world, new), 1000, floor)
        recover(world)
        world.settle()
        assert Protection.of(world.pin).policy == new and not Protection.of(world.pin).is_pending
        assert world.is_in_place() and world.covers(after)
        if is_done or crash > 40:  # beyond that, it only waits for the audit
            return


@pytest.mark.parametrize(("old", "new"), CONVERSIONS[:3], ids=str)
def test_a_crash_at_each_step(old: Redundancy, new: Redundancy) -> None:
    check_crashes("3 x 2 disks", old, new)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["6 nodes", "3 x 2 disks", "3 zones"])
@pytest.mark.parametrize(("old", "new"), CONVERSIONS, ids=str)
def test_a_crash_at_each_step_in_other_layouts(old: Redundancy, new: Redundancy, layout: str) -> None:
    check_crashes(layout, old, new)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(it, marks=pytest.mark.slow) for it in range(2, 8))])
def test_conversions_that_interrupt_each_other(seed: int) -> None:
    policies = [THREE, Redundancy(4, 2), Redundancy(3, 2), Redundancy(2, 2)]
    world, floor = world_with(LAYOUTS["8 nodes"], policies[seed % 4], seed), Survival(2, 2, 2)

    def check(_: Topology) -> None:
        assert world.covers(floor), world.pin.coding

    world.on_removed = check
    for _ in range(5):
        run(world, convert(world, world.rng.choice(policies)), world.rng.randrange(1, 35), floor)
        recover(world)
    assert run(world, convert(world, policies[1]), 1000, floor)
    recover(world)
    world.settle()
    assert world.is_in_place()
