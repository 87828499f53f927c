"""What is repaired in a stripe, and when a surplus copy may go. tests/sim/test_stripes.py runs the rules together."""

from __future__ import annotations

import pytest

from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.decisions import assess, may_drop
from p2pfs.core.stripes.placement import Topology, place
from p2pfs.core.stripes.survival import Location, Survival
from tests.unit.core.stripes.layouts import LAYOUTS, hosts_with, stripe_of, topology_of

STRIPE = stripe_of(Redundancy(4, 2), 0)
EIGHT = topology_of(LAYOUTS["8 nodes"])
MEMBERS = place(EIGHT, STRIPE)
SPARE = sorted(EIGHT.hosts.keys() - MEMBERS)


def on(*members: str) -> list[set[Location]]:
    return [{Location(id, "0")} if id else set() for id in members]


def changed(id: str, **fields: bool) -> Topology:
    return EIGHT._replace(hosts={**EIGHT.hosts, id: EIGHT.hosts[id]._replace(**fields)})


def test_a_stripe_in_place_needs_nothing() -> None:
    assessment = assess(EIGHT, STRIPE, on(*MEMBERS))
    assert assessment == (MEMBERS, Survival(2, 2, 2), Survival(2, 2, 2), [], [], False)
    assert may_drop(EIGHT, STRIPE, assessment, on(*MEMBERS))


def test_a_block_that_cannot_be_rebuilt_is_still_moved() -> None:
    assessment = assess(EIGHT, STRIPE, on("", "", "", SPARE[0], *MEMBERS[4:]))
    assert (assessment.absent, assessment.transfers) == ([0, 1, 2, 3], [3])


def test_the_block_of_a_member_that_is_down_waits_for_it() -> None:
    assessment = assess(changed(MEMBERS[0], is_reachable=False), STRIPE, on("", *MEMBERS[1:]))
    assert (assessment.members, assessment.absent, assessment.transfers) == (MEMBERS, [0], [])


def test_a_full_member_keeps_its_block_but_gets_no_new_one() -> None:
    topology = changed(MEMBERS[0], is_full=True)
    assert assess(topology, STRIPE, on(*MEMBERS)).members == MEMBERS
    assessment = assess(topology, STRIPE, on("", *MEMBERS[1:]))
    assert assessment.members[0] in SPARE and assessment.transfers == [0]
    in_place = on(*assessment.members)
    assert may_drop(topology, STRIPE, assess(topology, STRIPE, in_place), in_place)


@pytest.mark.parametrize("position", range(6))
@pytest.mark.parametrize("holder", ["", SPARE[0]])
def test_every_block_must_be_confirmed_on_its_member(position: int, holder: str) -> None:
    confirmed = on(*MEMBERS[:position], holder, *MEMBERS[position + 1 :])
    assert not may_drop(EIGHT, STRIPE, assess(EIGHT, STRIPE, on(*MEMBERS)), confirmed)
    assert not may_drop(EIGHT, STRIPE, assess(EIGHT, STRIPE, confirmed), confirmed)


def test_a_copy_stays_while_the_members_have_two_blocks_on_one_disk() -> None:
    topology = topology_of(LAYOUTS["4 x 2 disks"])
    confirmed = on(*place(topology, STRIPE))
    everywhere = [copies | {Location("other", str(position))} for position, copies in enumerate(confirmed)]
    assert not may_drop(topology, STRIPE, assess(topology, STRIPE, everywhere), confirmed)


def test_nothing_is_dropped_while_all_members_drain() -> None:
    topology = topology_of(EIGHT.hosts.values(), out=EIGHT.hosts)
    assert not may_drop(topology, STRIPE, assess(topology, STRIPE, on(*MEMBERS)), on(*MEMBERS))


def spread(members: list[str]) -> list[set[Location]]:
    return [{Location(id, str(members[:position].count(id)))} for position, id in enumerate(members)]


@pytest.mark.parametrize("seed", range(20))
def test_a_full_disk_keeps_its_block_and_is_no_place_for_another(seed: int) -> None:
    stripe, roomy = stripe_of(Redundancy(4, 2), seed), topology_of(LAYOUTS["4 x 2 disks"])
    members = place(roomy, stripe)
    id = max(members, key=members.count)
    topology = roomy._replace(hosts={**roomy.hosts, id: roomy.hosts[id]._replace(full_disks=frozenset("1"))})
    locations = spread(members)
    assert assess(topology, stripe, locations)[:4] == (members, (2, 1, 1), (2, 1, 1), [])

    position = locations.index({Location(id, "1")})
    for copies in (set(), {Location(id, "0")}):  # lost, or beside the other block
        locations[position] = copies
        moved = assess(topology, stripe, locations)
        assert moved.members.count(id) == 1 and moved.planned.disks == 2 and len(moved.transfers) == 1
        assert assess(topology, stripe, spread(moved.members)).members == moved.members


@pytest.mark.parametrize(("disks", "lost", "is_rebuilt"), [(6, 1, True), (5, 1, False), (4, 2, True)])
def test_half_full_disks_take_only_rebuilt_blocks_that_add_safety(disks: int, lost: int, is_rebuilt: bool) -> None:
    topology, locations = topology_of(hosts_with([disks])), [*spread(["n0"] * (6 - lost)), *[set()] * lost]
    assert len(assess(topology, STRIPE, locations).transfers) == lost
    assessment = assess(topology, STRIPE, locations, half_full={"n0"})
    assert (len(assessment.transfers), assessment.lacks_space) == (lost * is_rebuilt, not is_rebuilt)


@pytest.mark.parametrize("is_back", [False, True])
def test_no_copy_goes_while_the_stripe_is_weak_without_a_member_that_is_away(is_back: bool) -> None:
    *up, away = hosts_with([3, 3, 3])
    topology = topology_of([*up, away._replace(is_reachable=is_back)], out=[away.id])
    in_place = spread(place(topology, STRIPE))
    assert may_drop(topology, STRIPE, assess(topology, STRIPE, in_place), in_place) == is_back


def without_a_disk(disks: list[int]) -> Topology:
    first, *others = hosts_with(disks)
    return topology_of([first._replace(absent_disks=1), *others])


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize(("others", "left"), [((2, 3), (2, 0, 0)), ((4, 2), (2, 0, 0)), ((2, 2), (1, 1, 1))])
def test_the_repair_of_a_pulled_disk_keeps_what_the_stripe_survives_with_that_disk(seed: int, others, left) -> None:
    stripe, before = stripe_of(Redundancy(4, 2), seed), topology_of(hosts_with([2, *others]))
    locations, topology = spread(place(before, stripe)), without_a_disk([1, *others])
    pulled = locations.index({Location("n0", "1")})
    locations[pulled] = set()
    assessment = assess(topology, stripe, locations)
    assert assessment.transfers == [pulled] and assessment.planned == left

    repaired = spread(assessment.members)
    repaired = [{it._replace(disk="0") if it.member == "n0" else it for it in copies} for copies in repaired]
    assert assess(topology, stripe, repaired)[:4] == (assessment.members, left, left, [])
    repaired[pulled].add(Location("n0", "1"))
    assert assess(before, stripe, repaired)[1:4] == ((2, 1, 1), (2, 1, 1), [])
    forgotten = topology_of(hosts_with([1, *others]))
    assert assess(forgotten, stripe, spread(assessment.members)).members == place(forgotten, stripe)


@pytest.mark.parametrize("seed", range(10))
def test_lost_blocks_do_not_exchange_their_members(seed: int) -> None:
    stripe, topology = stripe_of(Redundancy(4, 2), seed), without_a_disk([2, 3])
    members = place(topology, stripe)
    locations = spread(members)
    for id in topology.hosts:
        locations[members.index(id)] = set()
    assert assess(topology, stripe, locations).members == members


@pytest.mark.parametrize("is_located", [False, True])
@pytest.mark.parametrize("absent_disks", [0, 1])
def test_a_copy_stays_while_it_makes_up_for_an_absent_disk(absent_disks: int, is_located: bool) -> None:
    """A coordinator that had not heard of the pulled disk has rebuilt its block on the member's other disk."""
    first, *others = hosts_with([1, 2, 3])
    topology = topology_of([first._replace(absent_disks=absent_disks), *others])
    members = place(topology, STRIPE)
    locations = spread(members)
    if is_located:  # nobody looks for other copies of a stripe that is in place
        locations[members.index("n2")].add(Location("n0", "0"))
    assessment = assess(topology, STRIPE, locations)
    assert (assessment.survival.nodes, assessment.planned.nodes) == (is_located, 0)
    assert may_drop(topology, STRIPE, assessment, locations) == (not absent_disks)
