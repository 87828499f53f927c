"""Where the blocks of a stripe belong, and which of them are repaired."""

import pytest

from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.placement import Topology, place
from p2pfs.content.stripes.rules.survival import Location
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Survival
from tests.unit.content.stripes.rules.layouts import LAYOUTS, hosts_with, on, spread, stripe_of, topology_of

STRIPE = stripe_of(Redundancy(4, 2), 0)
EIGHT = topology_of(LAYOUTS["8 nodes"])
MEMBERS = place(EIGHT, STRIPE)
SPARE = sorted(EIGHT.hosts.keys() - MEMBERS)


def changed(id: str, **fields: bool) -> Topology:
    return EIGHT._replace(hosts={**EIGHT.hosts, id: EIGHT.hosts[id]._replace(**fields)})


def test_a_stripe_in_place_needs_nothing() -> None:
    assessment = assess(EIGHT, STRIPE, on(*MEMBERS))
    assert assessment == (MEMBERS, Survival(2, 2, 2), Survival(2, 2, 2), [], [], False)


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


def without_a_disk(disks: list[int]) -> Topology:
    first, *others = hosts_with(disks)
    return topology_of([first._replace(absent_disks=1), *others])


@pytest.mark.trouble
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
