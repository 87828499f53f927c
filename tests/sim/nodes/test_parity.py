"""Nodes with erasure-coded content lose nodes and disks. The block files show whether `status` is right."""

import copy

import gevent
import pytest

from devtools.sim.cluster import DAY_S, HOUR_S, MINUTE_S, pass_time, until
from p2pfs import errors, metrics
from tests.sim.nodes.blocks import delete, flip_bit
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    await_disk,
    kill,
    leaves,
    read,
    start,
    store,
    stripes_of,
    total,
    under_load,
    verdict,
)


def working(cluster):
    return [drive for it in cluster.running for drive in it.drives if drive is it.system or drive.path in it.bays]


def await_settled(cluster, files, disks, nodes, may_keep_surplus=False):
    """Wait until the working disks have one copy of each block of a stripe, and `status` is right about them."""
    census = copy.copy(cluster.promises.census)
    census.drives = working(cluster)
    stripes = {it for cid in files for it in stripes_of(cluster, cid)}
    blocks = [it for stripe in stripes for it in (*stripe.leaves, *stripe.parity)]
    cut_bytes = LEAF_BYTES + 4 * 40 + 2 * 68 * 1024  # four pieces with headers, and their parity
    stored_bytes = sum(cut_bytes if it.cut else len(it.leaves + it.parity) * LEAF_BYTES for it in stripes)
    wanted = {
        "audit": (True, 0), "copies": {1}, "survived": {(disks, nodes)}, "reported": (disks, nodes),
        "figures": (len(stripes), sum(map(len, files.values())), stored_bytes),
    }
    for _ in range(5):
        gevent.sleep(3)
        status = cluster.running[0].ask("status")
        found = {
            "audit": (status.audit.is_current, status.left_bytes),
            "copies": {sum(block in it.blocks for it in census.drives) for block in blocks},
            "survived": {census.survival(census.blocks_of(cid)) for cid in files},
            "reported": status.stripes.survival and status.stripes.survival[:2],
            "figures": (status.stripes.stripes, status.stripes.content_bytes, status.stripes.stored_bytes),
        }
        found["copies"] -= {2, 3} if may_keep_surplus else set()
        if found == wanted:
            return
        pass_time(11 * MINUTE_S)  # beyond `out_after`, and the wait of temporary copies
    assert found == wanted


def coded(folder, disks, count):
    cluster = start(folder, disks, cluster__parity="4+2")
    until(lambda: len(cluster[0].ask("disks")) == sum(it or 1 for it in disks), "all disks are known")
    content = leaves(count)
    return cluster, {store(cluster[0], content, "film").cid: content}


def eight_nodes(folder, count):
    """Also return victims that leave a leader."""
    cluster, files = coded(folder, [0] * 8, count)
    cluster.create_bucket("bucket")
    await_settled(cluster, files, 2, 2)
    voters = cluster[0].engine.ledger.status().voters
    return cluster, files, sorted(cluster.machines[1:], key=lambda it: it.engine.cluster.id in voters)


def await_healed(cluster, files, dead, losses):
    """Repair needs no operator. Surplus copies do: two dead members may have every copy of some pin."""
    await_settled(cluster, files, losses, losses, may_keep_surplus=True)
    for machine in dead:
        cluster[0].ask("forget", machine.name)
    await_settled(cluster, files, losses, losses)


def assert_readable(machine, files):
    assert [cid for cid, content in files.items() if read(machine, cid) != content] == []


@pytest.mark.trouble
def test_one_machine_heals_two_lost_disks_and_names_the_pin_after_one_loss_too_many(folder):
    def holders(block):
        return [it for it in working(cluster) if block in it.blocks]

    cluster, files = coded(folder, [7], 14)
    (a,), (cid,) = cluster, files
    await_settled(cluster, files, 2, 0)
    stripe = stripes_of(cluster, cid)[0]
    assert len(holders(cid.multihash)) == len(holders(stripe.map_block)) == 3
    lost = [holders(cid.multihash)[0]]
    lost.append(next(it for it in holders(stripe.map_block) if it not in lost))
    for drive in lost:
        a.pull(drive)
    assert_readable(a, files)
    await_settled(cluster, files, 1, 0)  # six blocks on five disks
    assert len(holders(cid.multihash)) == len(holders(stripe.map_block)) == 3

    a.crash()
    a.bays = {bay: it for bay, it in a.bays.items() if it not in lost}
    cluster.add_drive(a)
    a.start()
    assert_readable(a, files)
    await_settled(cluster, files, 2, 0)

    intact = (holder := holders(stripe.parity[0])[0]).read(stripe.parity[0])
    flip_bit(holder, stripe.parity[0])
    a.ask("scrub", wait=True)
    await_settled(cluster, files, 2, 0)
    assert holders(stripe.parity[0])[0].read(stripe.parity[0]) == intact and a.ask("status").quarantined == 1

    delete(working(cluster), lambda block, _: block in (*stripe.leaves[:2], stripe.parity[1]))
    a.ask("scrub", wait=True)
    until(lambda: "film" in str(a.ask("status").lost_pins), "status names the pin")
    assert verdict(a) == "lost"
    with pytest.raises(errors.Unavailable, match="a disk is missing"):  # the lost disks are not forgotten
        read(a, cid)

    a.ask("remove", "film")
    pass_time(DAY_S + HOUR_S)
    until(lambda: not any(it.blocks for it in working(cluster)) and verdict(a) != "lost", "everything is collected")


@pytest.mark.slow
def test_eight_nodes_in_use_lose_two_heal_and_lose_two_more(folder):
    cluster, files, victims = eight_nodes(folder, 40)
    with under_load(cluster[0], files, may_fail=[errors.TooFewNodes]):
        kill(cluster, *victims[:2])
    await_healed(cluster, files, victims[:2], 2)
    assert len(files) > 1 and all(cid.multihash in it.system.blocks for cid in files for it in cluster.running)
    victims[2].crash()
    victims[3].crash()
    for machine in cluster.running:
        assert_readable(machine, files)
    await_healed(cluster, files, victims[2:4], 1)  # six blocks on four nodes


@pytest.mark.slow
def test_repair_reads_a_stripe_once_when_two_nodes_go_out_one_after_the_other(folder):
    cluster, files, victims = eight_nodes(folder, 160)
    before = total(metrics.STRIPE_REPAIR_READ_BYTES)
    kill(cluster, victims[0])
    kill(cluster, victims[1])
    pass_time(10 * MINUTE_S - 25)  # so that they go out at different times
    gevent.sleep(30)
    await_healed(cluster, files, victims[:2], 2)
    read_blocks = (total(metrics.STRIPE_REPAIR_READ_BYTES) - before) // LEAF_BYTES
    assert 0 < read_blocks <= 5 * 40, "K for each stripe, and a few more where displaced blocks move"


@pytest.mark.slow
def test_three_machines_survive_any_machine_or_two_disks_and_a_fourth_takes_its_share(folder):
    cluster, files = coded(folder, [2, 2, 2], 24)
    await_settled(cluster, files, 2, 1)
    for number, machine in enumerate(cluster):
        machine.crash()
        assert_readable(cluster[number - 1], files)
        machine.start()
        cluster.settle()
    pulled = [(it, next(iter(it.bays.values()))) for it in cluster.machines[:2]]
    for machine, drive in pulled:
        machine.pull(drive)
    assert_readable(cluster[2], files)
    for machine, drive in pulled:
        await_disk(machine, machine.bay_of(drive), "missing")
        machine.insert(drive)
    await_settled(cluster, files, 2, 1)

    fourth = cluster.add_machine(2)
    cluster.settle()
    await_settled(cluster, files, 2, 1)
    held = {block for it in fourth.drives for block in it.blocks}
    assert all(held & {*it.leaves, *it.parity} for it in stripes_of(cluster, *files))
    assert_readable(fourth, files)


@pytest.mark.parametrize(("other_disks", "accident", "losses"), [
    (0, "", 2), (2, "", 2), (2, "absent", 1), (2, "forgotten", 2),
])
def test_status_promises_no_more_than_the_branches_survive(folder, other_disks, accident, losses):
    cluster = start(folder, [4, other_disks], cluster__parity="2+2")
    cids = [store(cluster[0], leaves(2), f"file{number}").cid for number in range(12)]
    cluster.settle()
    if accident:
        bay, drive = next(iter(cluster[1].bays.items()))
        cluster.remove_drive(cluster[1], drive)
        gevent.sleep(10)
        if accident == "forgotten":
            cluster[1].ask("forget_disk", str(bay))
    gevent.sleep(40)
    census, status = cluster.promises.census, cluster[0].ask("status")
    assert status.parity.survives.disks == min(census.survival(census.blocks_of(it)).disks for it in cids) == losses
    assert ("outside stripes" in str(status.parity_notes)) == (losses == 1)
