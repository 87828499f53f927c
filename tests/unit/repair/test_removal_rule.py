"""The rule for removing a copy, by the invariants of docs/internals/REMOVAL.md. tests/sim/nodes has their races."""

import itertools
import re
from pathlib import Path

import pytest

from p2pfs.cluster.swim.member import Member
from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.placement import place
from p2pfs.content.stripes.rules.survival import Location
from p2pfs.disks.index.live_block import LiveBlock, Proposal
from p2pfs.formats.ipld.multihash import shard_of
from p2pfs.formats.redundancy import Redundancy
from p2pfs.repair.removal_rule import Found, Hold, View, may_collect, why_keep
from tests.unit.content.stripes.rules.layouts import LAYOUTS, hosts_with, on, spread, stripe_of, topology_of

STRIPE = stripe_of(Redundancy(4, 2), 0)
BLOCK = STRIPE.blocks[0]
REPLICA, STRIPED = LiveBlock(BLOCK, 2, 100, False), LiveBlock(BLOCK, 0, 100, False, parity=2)
EIGHT = topology_of(LAYOUTS["8 nodes"])
ORDER, MEMBERS = EIGHT.placement.order(shard_of(BLOCK)), place(EIGHT, STRIPE)
SPARE = sorted(EIGHT.hosts.keys() - MEMBERS - {*ORDER[:3]})[0]
HORIZON = 1000
FAILED = {"capacity": 0, "fault": "it does not answer"}


def view_of(live, topology=EIGHT, me=SPARE, stripes=(), changed=None, **fields):
    """`changed` has the fields of some members."""
    members = {id: Member(id, id, (), free_bytes=1 << 30) for id in {*topology.hosts, me}}
    members |= {id: members[id]._replace(**it) for id, it in (changed or {}).items()}
    known = {live.block: live} if live else {}
    view = View(None, members[me], members, topology, 3, set("abc"), 3, HORIZON, known, {BLOCK: stripes})
    return view._replace(**{"draining_disks": {"x"}} | fields)


def leave(view, holders=(), token=HORIZON, located=None, confirmed=None):
    assessments = {it: assess(view.topology, it, located) for it in view.stripes[BLOCK]}
    found = Found({BLOCK: dict.fromkeys(holders, 1)}, assessments, dict.fromkeys(assessments, confirmed or located), {})
    return why_keep(Proposal(BLOCK), token, view, found)


def leave_stripe(topology, located, confirmed=None):
    return leave(view_of(STRIPED, topology, "stranger", [STRIPE]), located=located, confirmed=confirmed)


def thin(view, holders, kept, fresh="", remote=0, token=HORIZON, others=(), located=None):
    """Propose to remove the copy on the first of `holders`. Each letter is a disk, and x is draining."""
    located = located or spread(["n0"] * 3)
    assessments = {it: assess(view.topology, it, located) for it in view.stripes[BLOCK]}
    disks = dict(zip(STRIPE.blocks, map(set, [holders, *others]), strict=False))
    found = Found({BLOCK: {"other": remote}}, assessments, dict.fromkeys(assessments, located), disks)
    return why_keep(Proposal(BLOCK, holders[0], frozenset(kept), frozenset(fresh)), token, view, found)


# --- 1, 2: what needs the block ----------------------------------------------------------------------------


def test_garbage_is_unmarked_and_old():
    assert may_collect(None, 5, 5)
    assert not may_collect(None, 6, 5) and not may_collect(REPLICA._replace(replicas=0), 5, 5)


@pytest.mark.parametrize("live", [None, REPLICA._replace(replicas=0), STRIPED], ids=["no pin", "removed", "no stripe"])
def test_no_copy_is_surplus_unless_the_node_knows_what_needs_it(live):
    assert leave(view_of(live), ORDER) is thin(view_of(live), "ab", "b", remote=3) is Hold.UNKNOWN


# --- 3: replicas -------------------------------------------------------------------------------------------


def test_a_replica_goes_once_every_owner_has_one():
    assert leave(view_of(REPLICA), ORDER[:2]) is None
    assert leave(view_of(REPLICA), ORDER[:1]) is leave(view_of(REPLICA), ORDER[1:3]) is Hold.UNCONFIRMED
    assert leave(view_of(REPLICA, me=ORDER[1]), ORDER) is Hold.NEEDED


def test_the_next_rank_stands_in_for_a_full_owner():
    view = view_of(REPLICA, changed={ORDER[0]: {"free_bytes": 99}})
    assert leave(view, ORDER[1:3]) is None and leave(view, ORDER[1:2]) is Hold.UNCONFIRMED


@pytest.mark.parametrize("row", [{"state": "dead"}, FAILED])
def test_a_member_that_is_out_lowers_no_promise(row):
    topology = topology_of(hosts_with([1] * 3))
    topology = topology._replace(placement=topology_of(hosts_with([1])).placement)  # n1 drains, and n2 is out
    view = view_of(REPLICA, topology, "n1", changed={"n1": {"drains": True}, "n2": row})
    assert leave(view, ["n0"]) is Hold.UNCONFIRMED
    assert leave(view._replace(members={id: view.members[id] for id in ("n0", "n1")}), ["n0"]) is None, "forgotten"


def test_a_replica_on_a_failed_disk_replaces_none():
    view = view_of(REPLICA, changed={ORDER[0]: {"fault": "it is read-only"}})
    assert leave(view, ORDER[:2]) is Hold.UNCONFIRMED and leave(view, ORDER[:3]) is None


def test_a_branch_stays_even_when_all_others_have_it():
    view = view_of(REPLICA._replace(is_branch=True), me="stranger")
    assert leave(view, ORDER) is Hold.NEEDED and leave(view, ORDER[:-1]) is Hold.UNCONFIRMED


@pytest.mark.parametrize(("kept", "remote"), list(itertools.product(["b", "bc"], range(3))))
def test_disks_keep_the_copies_that_no_other_member_has(kept, remote):
    hold = thin(view_of(REPLICA._replace(replicas=3)), "abc", kept, remote=remote)
    assert hold is (None if len(kept) + remote >= 3 else Hold.UNCONFIRMED)


@pytest.mark.parametrize(("live", "may_go"), [(REPLICA, True), (REPLICA._replace(fallback=3), False)])
def test_content_with_parity_follows_its_code_and_other_content_the_setting(live, may_go):
    assert (thin(view_of(live._replace(replicas=3), replicas=2), "abc", "bc") is None) == may_go


def test_a_move_needs_no_other_member():
    assert thin(view_of(REPLICA), "ab", "b", fresh="b") is None


def test_a_copy_counts_only_if_it_is_on_a_disk_that_stays():
    assert thin(view_of(REPLICA), "a", "b", remote=2) is thin(view_of(REPLICA), "ax", "x", remote=2) is Hold.UNCONFIRMED


# --- 4: stripes --------------------------------------------------------------------------------------------


def test_a_block_leaves_once_its_stripe_is_in_place():
    assert leave_stripe(EIGHT, on(*MEMBERS)) is None
    assert leave(view_of(STRIPED, me=MEMBERS[0], stripes=[STRIPE]), located=on(*MEMBERS)) is Hold.NEEDED


def test_it_also_needs_the_replicas_that_another_pin_asks_for():
    view = view_of(STRIPED._replace(replicas=2), stripes=[STRIPE])
    assert [leave(view, ORDER[:count], located=on(*MEMBERS)) for count in (1, 2)] == [Hold.UNCONFIRMED, None]


def test_a_substitute_counts_as_the_member():
    topology = EIGHT._replace(hosts={**EIGHT.hosts, MEMBERS[0]: EIGHT.hosts[MEMBERS[0]]._replace(is_full=True)})
    assert leave_stripe(topology, on(*assess(topology, STRIPE, on("", *MEMBERS[1:])).members)) is None


@pytest.mark.parametrize("position", range(6))
@pytest.mark.parametrize("holder", ["", SPARE])
def test_every_block_must_be_confirmed_on_its_member(position, holder):
    confirmed = on(*MEMBERS[:position], holder, *MEMBERS[position + 1 :])
    assert leave_stripe(EIGHT, on(*MEMBERS), confirmed) is leave_stripe(EIGHT, confirmed) is Hold.UNCONFIRMED


@pytest.mark.parametrize("is_located", [False, True])
def test_a_copy_stays_while_the_members_have_two_blocks_on_one_disk(is_located):
    topology = topology_of(LAYOUTS["4 x 2 disks"])
    confirmed = on(*place(topology, STRIPE))
    everywhere = [copies | {Location("other", str(position))} for position, copies in enumerate(confirmed)]
    assert leave_stripe(topology, everywhere if is_located else confirmed, confirmed) is Hold.UNCONFIRMED


@pytest.mark.parametrize("is_full", [False, True])
def test_a_whole_copy_of_a_cut_leaf_stays_until_its_stripe_is_as_safe_as_it_can_be(is_full):
    stripe, (first, *others) = stripe_of(Redundancy(2, 1), 7)._replace(cut=BLOCK), hosts_with([2, 2, 2])
    topology = topology_of([first._replace(is_full=is_full), *others])
    located = spread(assess(topology, stripe, on("", "", "")).members)
    view = view_of(STRIPED, topology, "n1", [stripe])
    assert leave(view, located=located) is (Hold.UNCONFIRMED if is_full else None)
    assert leave(view, located=located, confirmed=[set(), *located[1:]]) is Hold.UNCONFIRMED


def test_nothing_leaves_while_all_members_drain():
    assert leave_stripe(topology_of(EIGHT.hosts.values(), out=EIGHT.hosts), on(*MEMBERS)) is Hold.UNCONFIRMED


@pytest.mark.parametrize("is_back", [False, True])
def test_no_copy_goes_while_the_stripe_is_weak_without_a_member_that_is_away(is_back):
    *up, away = hosts_with([3, 3, 3])
    topology = topology_of([*up, away._replace(is_reachable=is_back)], out=[away.id])
    assert (leave_stripe(topology, spread(place(topology, STRIPE))) is None) == is_back


@pytest.mark.parametrize("nodes", [3, 6])
@pytest.mark.parametrize(("row", "may_go"), [(FAILED, False), ({"capacity": 0}, True), (FAILED | {"drains": 1}, True)])
def test_a_member_whose_disk_has_failed_keeps_what_its_stripe_needs(nodes, row, may_go):
    before = place(topology_of(hosts := hosts_with([1] * nodes)), STRIPE)
    topology = topology_of(hosts, out=[me := before[0]])
    located = [old | new for old, new in zip(on(*before), on(*place(topology, STRIPE)), strict=True)]
    assert (leave(view_of(STRIPED, topology, me, [STRIPE], {me: row}), located=located) is None) == may_go


@pytest.mark.parametrize("is_located", [False, True])
@pytest.mark.parametrize("absent_disks", [0, 1])
def test_a_copy_stays_while_it_makes_up_for_an_absent_disk(absent_disks, is_located):
    """A coordinator that had not heard of the pulled disk has rebuilt its block on the member's other disk."""
    first, *others = hosts_with([1, 2, 3])
    topology = topology_of([first._replace(absent_disks=absent_disks), *others])
    locations = spread(members := place(topology, STRIPE))
    if is_located:  # nobody looks for other copies of a stripe that is in place
        locations[members.index("n2")].add(Location("n0", "0"))
    assert (leave_stripe(topology, locations) is None) == (not absent_disks)


@pytest.mark.trouble
@pytest.mark.parametrize("full", [2, 3, 4])
def test_full_members_never_cost_a_stripe_its_safety(full):
    """A member joins while others are full. The stripe may stay as it is, but must not end up on fewer members."""
    hosts, holds = hosts_with([1] * 7), set()
    for filled, joining in itertools.product(itertools.combinations(hosts, full), hosts):
        topology = topology_of(it._replace(is_full=it in filled) for it in hosts)
        located = on(*place(topology_of(it for it in hosts if it != joining), STRIPE))
        planned = assess(topology, STRIPE, located)
        for position in planned.transfers:
            located[position].add(Location(planned.members[position], "0"))
        holds.add(hold := leave_stripe(topology, located))
        assert hold or len(set(assess(topology, STRIPE, located).members)) == 6
    assert None in holds


SHORT = stripe_of(Redundancy(2, 1), 0)
ALONE = view_of(STRIPED, topology_of(hosts_with([3])), "n0", [SHORT])


@pytest.mark.parametrize(("others", "hold"), [
    (("a", "c"), None), (("ab", "bc"), None), (("b", "c"), Hold.NEEDED), (("b", "b"), Hold.NEEDED),
    (("c", "c"), Hold.NEEDED),  # two disks would hold all three blocks
])
def test_the_loss_of_disks_never_costs_a_stripe_more_than_before(others, hold):
    assert thin(ALONE, "ab", "b", others=others) is hold


@pytest.mark.parametrize(("holders", "kept"), [("a", "b"), ("ax", "x")], ids=["pulled", "draining"])
def test_a_block_of_a_stripe_stays_if_its_other_disk_no_longer_counts(holders, kept):
    assert thin(ALONE, holders, kept, others="bc") is Hold.UNCONFIRMED


def test_no_copy_leaves_a_disk_while_a_block_of_its_stripe_is_not_in_place():
    assert thin(ALONE, "ab", "b", others="ac", located=on("n0", "n0", "")) is Hold.UNCONFIRMED
    assert thin(ALONE, "ab", "b", others="ax") is Hold.UNCONFIRMED, "it is only on a draining disk"


# --- 5, 7: running writes ----------------------------------------------------------------------------------


def test_a_copy_that_was_renewed_after_the_horizon_stays():
    assert leave(view_of(REPLICA), ORDER[:2], HORIZON + 1) is Hold.WRITES
    assert thin(view_of(REPLICA), "ab", "b", fresh="b", token=HORIZON + 1) is Hold.WRITES
    assert leave(view_of(STRIPED, stripes=[STRIPE]), token=HORIZON + 1, located=on(*MEMBERS)) is Hold.WRITES


def test_a_drain_does_not_wait_for_the_horizon():
    view = view_of(REPLICA, changed={SPARE: {"drains": True}})
    assert leave(view, ORDER[:2], HORIZON + 1) is Hold.WRITES, "only for the records of earlier writes"
    assert leave(view._replace(is_leaving=True), ORDER[:2], HORIZON + 1) is None
    for live in (REPLICA, STRIPED, None):
        assert thin(view_of(live), "xb", "b", fresh="b", token=HORIZON + 1) is None


@pytest.mark.parametrize("live", [STRIPED, None])
def test_a_draining_disk_lowers_no_number_of_copies_on_which_a_write_may_rely(live):
    assert thin(view_of(live), "xb", "b", token=HORIZON + 1) is Hold.WRITES
    assert thin(view_of(live), "xb", "b") is thin(view_of(live), "xbc", "b", fresh="c", token=HORIZON + 1) is None
    assert thin(view_of(live, active_disks=1), "xb", "b", token=HORIZON + 1) is None


def test_a_draining_disk_lowers_the_copies_only_to_the_number_of_disks_that_stay():
    assert thin(view_of(REPLICA), "xb", "b") is Hold.UNCONFIRMED
    assert thin(view_of(REPLICA, active_disks=1), "xb", "b") is None


def test_a_disk_that_only_takes_no_writes_for_now_is_not_drained():
    assert thin(view_of(None), "xb", "b") is None
    assert thin(view_of(None, draining_disks=set()), "xb", "b") is Hold.UNKNOWN


def test_the_page_names_code_and_tests_that_exist():
    root = Path(__file__).parents[3]
    folders = "p2pfs/repair", "tests/sim/nodes", "tests/unit/repair"
    source = "".join(path.read_text() for folder in folders for path in (root / folder).rglob("*.py"))
    page = (root / "docs/internals/REMOVAL.md").read_text()
    lists = re.findall(r"^- Code: .*?\n\n", page, re.MULTILINE | re.DOTALL)
    assert len(lists) == 7
    assert [name for name in re.findall(r"`(?:\w+\.)?(\w+)`", "".join(lists)) if f"def {name}(" not in source] == []
