"""What stripes survive where they are placed, and how many of their blocks move when the members change."""

import itertools
import operator
import random

import pytest

from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.placement import place
from p2pfs.content.stripes.rules.survival import Location, policy_survival, survival_of, weakest
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.status_records import Survival
from tests.unit.content.stripes.rules.layouts import LAYOUTS, hosts_with, on, stripe_of, topology_of

POLICY = Redundancy(4, 2)
SURVIVES = {
    "6 nodes": Survival(2, 2, 2), "8 nodes": Survival(2, 2, 2), "3 x 2 disks": Survival(2, 1, 1),
    "4 x 2 disks": Survival(2, 1, 1), "1 x 6 disks": Survival(2, 0, 0), "3 zones": Survival(2, 2, 1),
    "3 unequal zones": Survival(2, 1, 1), "2 unequal zones": Survival(2, 2, 0), "unequal disks": Survival(2, 1, 1),
    "one large node": Survival(2, 0, 0),
}


def survived(topology, stripe, members):
    """Return what a stripe survives on these members, each of which uses its disks in turn."""
    disks = (members[:position].count(id) % topology.hosts[id].disks for position, id in enumerate(members))
    return survival_of(topology, stripe.policy, [{Location(*it)} for it in zip(members, map(str, disks), strict=True)])


def weakest_placed(topology, policy, count):
    stripes = (stripe_of(policy, seed) for seed in range(count))
    return weakest(survived(topology, it, place(topology, it)) for it in stripes)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_set_of_losses_that_is_promised_is_survived(layout):
    topology = topology_of(LAYOUTS[layout])
    assert weakest_placed(topology, POLICY, 40) == policy_survival(topology, POLICY) == SURVIVES[layout]


@pytest.mark.parametrize("policy", [Redundancy(2, 1), Redundancy(2, 3), Redundancy(6, 2), Redundancy(8, 3)], ids=str)
def test_every_code_survives_m_disks_on_any_layout_with_enough_of_them(policy):
    rng = random.Random(str(policy))
    for _ in range(8):
        disks = []
        while sum(disks) < policy.width:
            disks.append(rng.choice([1, 1, 2, 4]))
        topology = topology_of(hosts_with(disks, "".join(rng.choices("abcd", k=len(disks)))))
        promised = policy_survival(topology, policy)
        assert promised.disks == policy.parity and weakest_placed(topology, policy, 3).covers(promised), disks


def assess_without(layout, dead, stripe):
    members = place(topology_of(LAYOUTS[layout]), stripe)
    topology = topology_of([it._replace(is_reachable=it.id not in dead) for it in LAYOUTS[layout]], out=dead)
    return topology, assess(topology, stripe, on(*("" if it in dead else it for it in members)))


@pytest.mark.parametrize(("layout", "healed"), [("8 nodes", 2), ("6 nodes", 1)])
def test_healing_after_any_two_nodes(layout, healed):
    """Four nodes hold 2, 2, 1 and 1 blocks, and so survive one more loss."""
    for dead in itertools.combinations([it.id for it in LAYOUTS[layout]], 2):
        topology, assessment = assess_without(layout, dead, stripe := stripe_of(POLICY, dead))
        assert assessment.transfers == assessment.absent and set(dead).isdisjoint(assessment.members)
        assert survived(topology, stripe, assessment.members).nodes == healed


@pytest.mark.trouble
@pytest.mark.parametrize(("members", "limit"), [(7, 1.95), (9, 1.6), (21, 1.25)])
def test_a_member_that_leaves_or_joins_moves_little_more_than_its_blocks(members, limit):
    larger, smaller = (topology_of(hosts_with([1] * members), out) for out in ([], ["n0"]))
    stripes = [stripe_of(POLICY, seed) for seed in range(1000)]
    before, after = ([id for it in stripes for id in place(topology, it)] for topology in (larger, smaller))
    assert sum(map(operator.ne, before, after)) < limit * before.count("n0")
