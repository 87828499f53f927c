"""Stripes under losses, changes of membership, and members that disagree."""

import functools
import random

import gevent
import pytest

from devtools.sim.census import Losses
from devtools.sim.cluster import HOUR_S, MINUTE_S, pass_time, until
from devtools.sim.delays import DELAYS
from devtools.sim.gate import Gate
from devtools.sim.loop import in_background
from p2pfs.disks.index.live_block import Proposal
from p2pfs.formats.placement import Candidate, Placement
from tests.sim.nodes.blocks import delete
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    Moves,
    audit_all,
    kill,
    layout,
    leaves,
    pass_out_after,
    promise,
    start,
    store,
    stripes_of,
    survival,
)


def coded(folder, disks, count, parity="2+1"):
    cluster = start(folder, disks, cluster__parity=parity)
    cid = store(cluster[0], leaves(count)).cid
    cluster.settle()
    return cluster, cid


def believe(machine, owners):
    """Give a node a view in which only these machines own blocks."""
    machine.engine.cluster._placement = Placement([Candidate(it.engine.cluster.id, 1, "") for it in owners])


def test_each_block_is_written_once_however_many_members_repair(folder):
    cluster, cid = coded(folder, [0] * 4, 16)
    before, moves, lost = layout(cluster), Moves(), cluster[3]
    kill(cluster, lost)
    cluster.remove_machine(lost)
    cluster[0].ask("forget", lost.name)
    cluster.settle()
    assert sorted(moves.written) == sorted(layout(cluster) - before) != []
    assert survival(cluster, cid) == Losses(1, 1) and len(layout(cluster)) == 24 + 2 * 3


@pytest.mark.trouble
def test_two_lost_disks_are_rebuilt_on_their_replacements(folder):
    cluster, cid = coded(folder, [2, 2, 2], 12, "4+2")
    for machine in cluster.machines[:2]:
        bay, drive = next(iter(machine.bays.items()))
        cluster.remove_drive(machine, drive)
        until(lambda machine=machine, bay=bay: machine.ask("forget_disk", str(bay)), "it is forgotten")
        cluster.add_drive(machine)
        machine.reload()
    cluster.settle()
    assert survival(cluster, cid) == Losses(2, 1) and len(layout(cluster)) == 18 + 2 * 3


def test_nothing_is_dropped_from_a_stripe_that_cannot_be_read(folder):
    cluster, _ = coded(folder, [0] * 3, 16)
    last_blocks, moves = {it for it, size in cluster[0].system.blocks.items() if size == LEAF_BYTES}, Moves()
    for lost in cluster.machines[1:]:
        kill(cluster, lost)
        cluster.remove_machine(lost)
    for name in "bc":
        cluster[0].ask("forget", name)
    newcomer = cluster.add_machine()
    for _ in range(2):
        pass_out_after()
        cluster[0].call(cluster[0].engine.audit.horizon.advance)  # so that only the rule for stripes keeps them
        cluster[0].ask("audit", wait=True)
    assert cluster[0].ask("status").stripes.survival.disks == -1
    assert last_blocks & newcomer.system.blocks.keys() and not moves.removed


def test_surplus_blocks_go_while_a_member_is_dead(folder):
    cluster, cid = coded(folder, [0] * 4, 16)
    kill(cluster, cluster[3])
    for _ in range(5):
        pass_out_after()
    blocks = [block for it in stripes_of(cluster, cid) for block in (*it.leaves, *it.parity)]
    assert {sum(block in it.system.blocks for it in cluster.running) for block in blocks} == {1}


@pytest.mark.parametrize("seed", [0, *(pytest.param(it, marks=pytest.mark.slow) for it in range(1, 8))])
@pytest.mark.trouble
def test_members_with_different_views_keep_the_stripes_safe_and_converge(folder, seed):
    (cluster, cid), rng = coded(folder, [0] * 4, 6), random.Random(seed)
    before, moves = layout(cluster), Moves()
    true = [it.engine.cluster.placement for it in cluster]
    promise(cluster, cid)
    DELAYS.slow_worker = "stripe-repair"
    for number in range(4):  # at first each takes itself for the one that leaves
        for machine in rng.sample(cluster.machines, 3) if number else cluster:
            believe(machine, rng.sample([it for it in cluster if number or it is not machine], 3))
        audit_all(cluster)
        gevent.sleep(3)
        for machine in cluster:
            machine.engine.audit.horizon.request()
        gevent.sleep(1)
        audit_all(cluster)
    assert moves.removed or seed, "with some seeds, the views never allow a removal"
    for machine, placement in zip(cluster, true, strict=True):
        machine.engine.cluster._placement = placement
    gevent.sleep(3)
    audit_all(cluster)  # no change of the members has told the nodes to look again
    cluster.settle()
    until(lambda: layout(cluster) == before, "each block is back")


@pytest.mark.parametrize("step", ["_confirm", "_discard"])
def test_of_two_holders_that_count_on_each_other_one_keeps_its_block(folder, step):
    cluster, cid = coded(folder, [0] * 4, 2)
    promise(cluster, cid)
    ((_, data, (block,), _),) = stripes_of(cluster, cid)
    holder = next(it for it in cluster if block in it.system.blocks)
    spare = next(it for it in cluster if it.system.blocks.keys().isdisjoint([*data, block]))
    spare.call(lambda: spare.engine.local.put(block, memoryview(holder.system.read(block))))
    for machine in (holder, spare):
        machine.call(machine.engine.audit.horizon.advance)
    for machine in (holder, spare):
        believe(machine, [it for it in cluster if it is not machine])

    def remove(machine):
        return not machine.call(lambda: machine.engine.audit.remover.remove([Proposal(block)])).holds

    with Gate(holder.engine.audit.remover, step) as first:
        removing = in_background(lambda: remove(holder))
        first.wait()
        is_removed = remove(spare)
    assert is_removed != removing()


def test_second_copies_stay_while_another_member_has_two_blocks_of_the_stripe_on_one_disk(folder):
    def copy_to_both_disks(machine):
        for block, data in {it: drive.read(it) for drive in machine.drives for it in blocks & {*drive.blocks}}.items():
            machine.call(functools.partial(machine.engine.stripes.here.put_replicas, block, memoryview(data), 2))

    a, b = cluster = start(folder, [2, 2], cluster__parity="2+2")
    cid = store(a, leaves(2)).cid
    cluster.settle()
    (stripe,) = stripes_of(cluster, cid)
    blocks = {*stripe.leaves, *stripe.parity}
    with Gate(b.engine.audit.stripes._mover, "arrange"):
        copy_to_both_disks(a)
        copy_to_both_disks(b)
        delete([*b.bays.values()][:1], lambda block, _: block in blocks)
        assert survival(cluster, cid).disks == 2
        for _ in range(3):
            pass_time(HOUR_S + MINUTE_S)
            gevent.sleep(10)
        assert survival(cluster, cid).disks == 2
