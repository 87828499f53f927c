"""SWIM in a simulated cluster: detection in time, no false deaths, refutation, healing, joining."""

import pytest

from p2pfs.cluster.swim.table import SwimTiming
from tests.sim.swim_world import SwimNode, SwimWorld


def detection_s(count: int, seed: int, refuses: bool = True) -> float:
    """Kill a node and return the seconds until all others consider it dead. Asserts that no other node is declared
    dead.
    """
    world = SwimWorld(count, seed)
    nodes = world.introduce_all()
    world.run(7 + world.rng.random())
    assert world.deaths() == []
    victim = nodes[world.rng.randrange(count)]
    start = world.now
    world.kill(victim, refuses)
    world.run(15)
    assert {target for _, _, target in world.deaths()} == {victim.id}
    others = [node for node in nodes if node is not victim]
    assert all(node.when(victim, "suspect", start) or node.when(victim, "dead", start) for node in others)
    return max(node.when(victim, "dead", start) or world.now for node in others) - start


@pytest.mark.trouble
@pytest.mark.parametrize("count", [2, 3, 4, 5, 7, 10])
def test_a_killed_member_is_dead_everywhere_within_five_seconds(count: int) -> None:
    assert max(detection_s(count, seed) for seed in range(12)) < 5.0


@pytest.mark.trouble
@pytest.mark.parametrize("count", [3, 10])
def test_a_host_that_vanished_is_dead_everywhere_within_seven_seconds(count: int) -> None:
    assert max(detection_s(count, seed, refuses=False) for seed in range(8)) < 7.0


@pytest.mark.trouble
def test_fifty_members_find_a_killed_one() -> None:
    assert max(detection_s(50, seed) for seed in range(2)) < 10.0


@pytest.mark.slow
def test_a_thousand_members_find_a_killed_one_and_no_other() -> None:
    world = SwimWorld(1000, 3, tick_s=0.5)
    nodes = world.introduce_all()
    world.run(2)
    world.kill(nodes[500])
    world.run(25)
    assert world.states(nodes[500]) == {"dead"}
    assert {target for _, _, target in world.deaths()} == {nodes[500].id}


@pytest.mark.trouble
@pytest.mark.parametrize("count", [2, 3, 5, 10])
def test_late_responses_cause_no_suspicion(count: int) -> None:
    """Every member delays one message in five by up to 2 s, which must not make it suspect."""
    world = SwimWorld(count, seed=count)
    for node in world.introduce_all():
        node.busy_s = lambda: world.rng.uniform(0.0, 2.0) if world.rng.random() < 0.2 else 0.0
    world.run(120)
    assert not any(change.new in ("suspect", "dead") for node in world.nodes.values() for _, change in node.log)


@pytest.mark.parametrize("count", [2, 3, 5, 10])
def test_short_pauses_cause_no_deaths(count: int) -> None:
    """All members repeatedly pause for 1 to 2 s, as under heavy load on a small machine."""
    world = SwimWorld(count, seed=count)
    chance = world.rng
    watch = SwimNode(world, 9999, 0)

    def stop(node: SwimNode) -> None:
        world.pause(node)
        world.after(chance.uniform(1.0, 2.0), watch, lambda: resume(node))

    def resume(node: SwimNode) -> None:
        world.resume(node)
        world.after(chance.uniform(1.0, 5.0), watch, lambda: stop(node))

    for node in world.introduce_all():
        world.after(chance.uniform(0.0, 5.0), watch, lambda node=node: stop(node))  # type: ignore[misc]
    world.run(60)
    assert world.deaths() == []
    assert sum(node.membership.stalls for node in world.nodes.values()) > 0


@pytest.mark.trouble
def test_loss_and_doubling_of_messages_kill_nobody() -> None:
    world = SwimWorld(20, seed=5)
    world.loss, world.duplication = 0.03, 0.1
    world.introduce_all()
    world.run(60)
    assert world.deaths() == []


@pytest.mark.parametrize("count", [2, 3, 10])
def test_a_paused_member_dies_refutes_and_comes_back(count: int) -> None:
    world = SwimWorld(count, seed=7)
    nodes = world.introduce_all()
    world.run(5)
    victim = nodes[0]
    world.pause(victim)
    world.run(20)
    assert world.states(victim) == {"dead"}
    world.resume(victim)
    world.run(10)
    assert world.states(victim) == {"alive"}
    assert victim.membership.refutations > 0
    assert {target for _, _, target in world.deaths()} == {victim.id}, "who stood still must not blame the others"


@pytest.mark.trouble
@pytest.mark.parametrize("halves", [(1, 1), (1, 2), (3, 3), (10, 15)])
def test_two_halves_of_a_split_cluster_find_each_other(halves: tuple[int, int]) -> None:
    world = SwimWorld(sum(halves), seed=11)
    nodes = world.introduce_all()
    world.run(5)
    left = {node.id for node in nodes[: halves[0]]}
    world.is_cut = lambda a, b: (a.id in left) != (b.id in left)
    world.run(60)
    for node in nodes:
        for other in nodes:
            expected = "alive" if (node.id in left) == (other.id in left) else "dead"
            assert node.state_of(other) == expected
    world.is_cut = lambda a, b: False
    world.run(30)
    assert all(world.states(node) == {"alive"} for node in nodes)


def test_one_seed_suffices_and_may_be_gone_later() -> None:
    world = SwimWorld(1, seed=13)
    seed = world.nodes["n0000"]
    seed.start()
    joined = [world.add() for _ in range(11)]
    for node in joined:
        node.start()
        node.join(seed)
        world.run(1)
    world.run(3)
    assert all(len(node.membership.members()) == 12 for node in world.nodes.values())
    world.kill(seed)
    world.run(12)
    assert world.states(seed) == {"dead"}
    late = world.add()
    late.start()
    late.join(joined[3])
    world.run(8)
    assert world.states(late) == {"alive"}
    assert {row.id for row in late.membership.members()} == set(world.nodes)
    assert {target for _, _, target in world.deaths()} == {seed.id}


def test_joining_while_the_seed_is_away_goes_on_until_it_answers() -> None:
    world = SwimWorld(2, seed=17)
    seed, node = world.nodes.values()
    world.kill(seed)
    node.start()
    node.join(seed)
    world.run(5)
    again = world.restart(seed)
    again.start()
    node.join(again)
    world.run(5)
    assert again.state_of(node) == node.state_of(again) == "alive"


def test_restart_replaces_old_incarnation() -> None:
    world = SwimWorld(4, seed=19)
    nodes = world.introduce_all()
    world.run(5)
    world.kill(nodes[2])
    world.run(10)
    assert world.states(nodes[2]) == {"dead"}
    again = world.restart(nodes[2])
    again.start()
    again.join(nodes[0])
    world.run(6)
    assert world.states(again) == {"alive"}
    assert len(again.membership.members()) == 4


def test_a_member_that_leaves_is_never_suspected() -> None:
    world = SwimWorld(5, seed=23)
    nodes = world.introduce_all()
    world.run(5)
    nodes[1].membership.leave()
    world.run(1.5)
    world.kill(nodes[1])
    world.run(10)
    assert world.states(nodes[1]) == {"left"}
    assert all(node.when(nodes[1], "suspect") is None for node in nodes)


def test_stale_gossip_does_not_revive_forgotten_member() -> None:
    world = SwimWorld(5, seed=29)
    nodes = world.introduce_all()
    world.run(5)
    world.kill(nodes[4])
    world.pause(nodes[3])
    world.run(10)
    nodes[0].membership.forget(world.now, nodes[4].id)
    world.run(5)
    world.resume(nodes[3])
    world.run(60)
    assert world.states(nodes[4]) == {"left"}
    assert all(len(node.membership.members()) == 4 for node in nodes[:4])


def test_draining_reaches_everybody_and_outlives_suspicion() -> None:
    world = SwimWorld(5, seed=31)
    nodes = world.introduce_all()
    world.run(5)
    nodes[1].membership.drain()
    world.run(3)
    for node in nodes:
        owners = {candidate.id for candidate in node.membership.placement_candidates(world.now, lambda _: 600)}
        assert owners == set(world.nodes) - {"n0001"}
    world.kill(nodes[1])
    world.run(2)
    for node in nodes:
        owners = {candidate.id for candidate in node.membership.placement_candidates(world.now, lambda _: 600)}
        assert owners == set(world.nodes) - {"n0001"}


def test_firewalled_member_stays_until_it_dies() -> None:
    world = SwimWorld(4, seed=41)
    nodes = world.introduce_all()
    inside = nodes[3]
    world.is_firewalled = lambda caller, callee: callee is inside
    world.run(120)
    assert world.deaths() == []
    for node in nodes[:3]:
        assert len([change for _, change in node.log if change.new == "suspect"]) <= 3, "each may try it once"
        assert [member.id for member in node.membership.unreached()] == [inside.id]
    assert inside.membership.unreached() == []
    start = world.now
    world.kill(inside)
    world.run(20)
    assert max(node.when(inside, "dead", start) or world.now for node in nodes[:3]) - start < 15
    world.is_firewalled = lambda caller, callee: False
    again = world.restart(inside)
    again.start()
    again.join(nodes[0])
    world.run(10)
    assert world.states(again) == {"alive"}
    assert not any(node.membership.unreached() for node in nodes[:3])


def test_member_that_restarts_behind_its_firewall_stays() -> None:
    world = SwimWorld(4, seed=41)
    *outside, inside = world.introduce_all()
    world.is_firewalled = lambda caller, callee: callee.id == inside.id
    world.run(60)
    world.kill(inside)
    world.run(120)
    deaths = world.deaths()
    again = world.restart(inside)
    again.start()
    again.join(outside[0])
    world.run(60)
    assert deaths and world.deaths() == deaths
    for node in outside:
        assert [member.id for member in node.membership.unreached()] == [inside.id]


@pytest.mark.trouble
def test_busy_mass_start_causes_no_deaths() -> None:
    """For half a minute every node handles events up to 1.5 s late. Soon afterward all agree."""
    world = SwimWorld(60, seed=43)
    nodes = list(world.nodes.values())
    for node in nodes:
        node.busy_s = node.late_s = lambda: world.rng.uniform(0.0, 1.5) if world.now < 1030 else 0.0
        node.start()
        if node is not nodes[0]:
            node.join(nodes[0])
    world.run(30)
    assert world.deaths() == []
    world.run(15)
    assert world.deaths() == []
    assert all(world.states(node) == {"alive"} for node in nodes)


def test_the_whole_table_is_exchanged_now_and_then() -> None:
    """An update that gossip no longer retransmits still reaches the nodes that missed it."""
    world = SwimWorld(6, seed=37, timing=SwimTiming(retransmit=0))
    nodes = world.introduce_all()
    world.run(1)
    nodes[0].membership.update_self(zone="east")
    world.is_cut = lambda a, b: nodes[0] in (a, b) and nodes[1] not in (a, b)
    world.run(2)
    world.kill(nodes[0])
    world.is_cut = lambda a, b: False
    world.run(150)
    zones = {row.zone for node in nodes[1:] for row in node.membership.members() if row.id == "n0000"}
    assert zones == {"east"}


@pytest.mark.parametrize("count", [3, 60])
@pytest.mark.trouble
def test_cpu_starved_member_is_not_declared_dead(count: int) -> None:
    """One node, such as a seed that all others dial, handles everything up to 5 s late. The others are healthy."""
    world = SwimWorld(count, seed=47)
    nodes = world.introduce_all()
    world.run(10)
    nodes[0].busy_s = nodes[0].late_s = lambda: world.rng.uniform(1.0, 5.0)
    world.run(120)
    assert world.deaths() == []
