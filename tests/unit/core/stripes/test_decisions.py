"""What is repaired in a stripe, and when a surplus copy may go. tests/sim/test_stripes.py runs the rules together."""

from __future__ import annotations

import pytest

from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.decisions import assess, may_drop
from p2pfs.core.stripes.placement import Topology, place
from p2pfs.core.stripes.survival import Location, Survival
from tests.unit.core.stripes.layouts import LAYOUTS, stripe_of, topology_of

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
    assert assessment == (MEMBERS, Survival(2, 2, 2), Survival(2, 2, 2), [], [])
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
