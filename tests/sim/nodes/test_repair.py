"""Which replicas move when a node joins, drains, is lost, returns or flaps."""


import pytest

from devtools.sim.cluster import until
from devtools.sim.loop import LOOP
from tests.sim.nodes.clusters import (
    Moves,
    kill,
    layout,
    leaves,
    pass_out_after,
    planned,
    promise,
    read,
    requests,
    start,
    state,
    store,
)


def filled(folder, machines):
    cluster = start(folder, [0] * machines)
    promise(cluster, cid := store(cluster[0], leaves(24)).cid)
    cluster.settle()
    assert layout(cluster) == planned(cluster, cid)
    return cluster, cid, layout(cluster), Moves()


def fetched(machines):
    return sum(it.engine.audit.resync.fetched_blocks for it in machines)


def test_a_join_moves_what_the_new_member_owns_and_nothing_else(folder):
    cluster, cid, before, moves = filled(folder, 3)
    cluster.add_machine()
    cluster.settle()
    until(lambda: layout(cluster) == planned(cluster, cid), "each block is on its owners")
    assert {name for name, _ in moves.written} == {"d"}
    assert len(moves.written) - 1 == len(moves.removed) == len(before - layout(cluster)) > 5


def test_a_drain_moves_what_the_member_held_and_leaves_no_leaf_behind(folder):
    cluster, cid, before, moves = filled(folder, 4)
    assert cluster[3].ask("drain", wait=True).is_drained
    assert layout(cluster) == planned(cluster, cid) and list(cluster[3].system.blocks) == [cid.multihash]
    held = [block for name, block in before if name == "d" and block != cid.multihash]
    assert sorted(block for _, block in moves.written) == sorted(held) != []


def test_a_returning_node_fetches_only_the_blocks_that_it_missed(folder):
    cluster, _, before, _ = filled(folder, 4)
    *others, absent = cluster
    repaired = fetched(others)
    kill(cluster, absent)
    new = store(cluster[1], content := leaves(12), "new").cid
    promise(cluster, new)  # the next rank stands in
    for machine in others:
        machine.ask("audit", wait=True)
    moves = Moves()
    absent.start()
    cluster.settle()
    until(lambda: layout(cluster) == before | planned(cluster, new), "those that stood in have given that up")
    assert sorted(moves.written) == sorted(it for it in planned(cluster, new) if it[0] == "d") != []
    assert fetched(others) == repaired and read(absent, "new") == content


def test_each_new_owner_fetches_its_share_of_a_lost_node_once(folder):
    cluster, cid, before, moves = filled(folder, 4)
    *others, lost = cluster
    repaired = fetched(others)
    kill(cluster, lost)
    pass_out_after()
    assert sorted(moves.written) == sorted(planned(cluster, cid) - before)
    assert len(moves.written) == fetched(others) - repaired == len(lost.system.blocks) - 1 > 5
    lost.start()
    cluster.settle()
    until(lambda: layout(cluster) == before, "the surplus is gone")
    assert sorted(moves.removed) == sorted(moves.written), "it had all that it owns"


@pytest.mark.parametrize(("leave", "come_back"), [("crash", "start"), ("pause", "resume")])
def test_a_node_that_flaps_causes_no_storm(folder, leave, come_back):
    cluster, _, _, moves = filled(folder, 3)
    flapping, flaps, began, earlier = cluster[2], 3, LOOP.time, requests("HAVE")
    for _ in range(flaps):
        getattr(flapping, leave)()
        until(lambda: state(cluster[1], flapping) == "dead", "it counts as dead")
        getattr(flapping, come_back)()
        until(lambda: state(cluster[1], flapping) == "alive", "it is back")
    cluster.settle()
    assert not moves.written and not moves.removed
    # Each of two nodes audits after every change, and every 2 s while replicas are unreachable. An audit asks each
    # peer at most twice: as an owner, then as any member. A storm would be a request per block.
    assert 0 < requests("HAVE") - earlier <= 2 * 2 * 2 * ((LOOP.time - began) / 2 + 2 * (flaps + 1))
