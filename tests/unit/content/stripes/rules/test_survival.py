"""What a stripe survives, compared with trying every set of losses."""

import itertools
from collections.abc import Callable, Hashable

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pfs.content.stripes.rules.survival import UNREADABLE, Location, Locations, survival_of, weakest
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Survival
from tests.unit.content.stripes.rules.layouts import hosts_with, topology_of

TOPOLOGY = topology_of(hosts_with([2] * 7, "aabbcde"))
LOCATIONS = st.sampled_from([Location(id, disk) for id in TOPOLOGY.hosts for disk in "01"])
COPIES = st.sampled_from([1, 1, 1, 1, 0, 2, 3]).flatmap(lambda it: st.sets(LOCATIONS, min_size=it, max_size=it))


def by_brute_force(locations: Locations, parity: int, domain: Callable[[Location], Hashable]) -> int:
    domains = {domain(it) for copies in locations for it in copies}
    for count in range(parity + 1):
        for lost in itertools.combinations(domains, count):
            if sum(all(domain(it) in lost for it in copies) for copies in locations) > parity:
                return count - 1
    return parity


@pytest.mark.trouble
@settings(max_examples=max(150, settings().max_examples))
@given(st.integers(1, 3), st.lists(COPIES, min_size=4, max_size=9))
def test_survival_equals_brute_force(parity: int, locations: Locations) -> None:
    domains = [lambda it: it, lambda it: it.member, lambda it: TOPOLOGY.hosts[it.member].zone]
    expected = tuple(by_brute_force(locations, parity, domain) for domain in domains)
    assert survival_of(TOPOLOGY, Redundancy(8, parity), locations) == expected


def test_survivals_are_compared_in_every_respect() -> None:
    a, b = Survival(2, 2, 0), Survival(2, 1, 1)
    assert not a.covers(b) and not b.covers(a) and a.covers(a) and not UNREADABLE.covers(Survival(0, 0, 0))
    assert weakest([a, b]) == Survival(2, 1, 0)


@pytest.mark.parametrize(("survival", "text"), [
    (Survival(0, 0, 0), "no further loss"),
    (Survival(2, 0, 0), "the loss of any 2 disks, but not of a whole node"),
    (Survival(2, 1, 0), "the loss of any 2 disks, or any 1 node"),
    (Survival(2, 2, 1), "the loss of any 2 nodes, or any 1 zone"),
])
def test_words(survival: Survival, text: str) -> None:
    assert survival.text == text
