"""Which transfers repair a stripe while other members are dead or do not respond."""

from p2pfs.content.stripes.rules.placement import Host, Topology, place
from p2pfs.content.stripes.rules.survival import Location
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.formats.placement import Candidate, Placement
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.stripes.stripe_repair import Absences, plan_repair

IDS = [f"{number:032x}" for number in range(8)]
STRIPES = [
    Stripe(Redundancy(4, 2), tuple(multihash(SHA2_256, bytes([number, it])) for it in range(6)), (1,) * 4)
    for number in range(200)
]


def topology(dead=(), out=()):
    hosts = {id: Host(id, id, is_reachable=id not in dead) for id in IDS}
    return Topology(hosts, Placement(Candidate(id, 1.0, "") for id in IDS if id not in out))


def locations_without(stripe, absent):
    return [{Location(id, "")} if id not in absent else set() for id in place(topology(), stripe)]


def test_dead_members_cause_no_repair_until_one_is_out():
    dead = set(IDS[:2])
    for stripe in STRIPES:
        assert not plan_repair(topology(dead), stripe, locations_without(stripe, dead), Absences(dead), set()).transfers


def test_nothing_is_read_for_a_member_that_did_not_respond():
    silent = {IDS[0]}
    for stripe in STRIPES:
        assert not plan_repair(topology(), stripe, locations_without(stripe, silent), Absences(), silent).transfers


def test_two_members_that_go_out_in_turn_cost_one_decoding_and_no_second_move():
    dead = set(IDS[:2])
    for stripe in STRIPES:
        locations, decodings, moved = locations_without(stripe, dead), 0, []
        for out in (IDS[:1], IDS[:1], IDS[:2]):
            plan = plan_repair(topology(dead, out), stripe, locations, Absences(dead), set())
            decodings += not all(locations[position] for position in plan.transfers)
            moved += plan.transfers
            for position in plan.transfers:
                locations[position].add(Location(plan.members[position], ""))
        assert decodings <= 1
        assert len(moved) == len(set(moved))
        final = place(topology(dead, dead), stripe)
        assert all(Location(id, "") in copies for id, copies in zip(final, locations, strict=True))
