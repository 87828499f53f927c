"""Stores and reads while nodes die, hang, run out of space or have damaged blocks."""

import gevent
import pytest

from devtools.sim.census import Losses
from devtools.sim.cluster import until
from devtools.sim.loop import LOOP, in_background
from p2pfs import errors, metrics
from tests.sim.nodes.blocks import flip_bit
from tests.sim.nodes.clusters import (
    LEAF_BYTES,
    PausingSource,
    await_problem,
    kill,
    leaves,
    names,
    read,
    start,
    state,
    store,
    survival,
    total,
)


def test_a_killed_node_is_dead_for_all_and_files_survive(folder):
    a, b, c = cluster = start(folder, [0, 0, 0])
    store(a, content := leaves(5))
    kill(cluster, a)
    await_problem(b, "dead: a")
    assert read(b, "file") == read(c, "file") == content
    a.start()
    until(lambda: state(b, a) == "alive" and names(a) == {"file"}, "it is back")


def test_a_paused_node_refutes_and_comes_back(folder):
    def incarnation():
        return next(it.incarnation for it in b.ask("peers") if it.name == "c")

    a, b, c = start(folder, [0, 0, 0])
    before = incarnation()
    c.pause()
    gevent.sleep(4)
    assert state(b, c) == "alive", "its host is there: it may only be short of CPU"
    until(lambda: state(b, c) in ("suspect", "dead"), "it is suspected")
    c.resume()
    until(lambda: state(a, c) == state(b, c) == "alive", "it is alive again")
    assert incarnation() > before


def test_members_are_remembered_and_the_seed_may_be_gone(folder):
    a, b, c = start(folder, [0, 0, 0])
    for machine in (b, c):
        machine.stop()
        machine.options["cluster.seeds"] = a.address
    a.crash()
    b.start()
    c.start()
    until(lambda: store(c, leaves(1)).replicas == 2, "they find each other")
    assert state(c, b) == "alive" and state(c, a) in ("alive", "suspect", "dead")


def test_a_store_fails_without_a_write_quorum(folder):
    a, b, c = cluster = start(folder, [0, 0, 0])
    kill(cluster, b, c)
    with pytest.raises(errors.TooFewNodes):
        store(a, leaves(3))
    assert not names(a) and store(a, leaves(3), replicas=1).replicas == 1


def test_a_store_goes_on_when_an_owner_dies(folder):
    def pause():
        until(lambda: c.system.blocks, "it takes blocks")
        c.crash()

    (a, b, c), content = start(folder, [0, 0, 0]), leaves(24)
    a.ask("store", PausingSource(content, 8 * LEAF_BYTES, pause), name="file")
    assert read(b, "file") == content


@pytest.mark.parametrize("fault", ["crash", "pause"])
def test_losing_a_holder_barely_delays_a_get_and_nothing_partial_is_seen(folder, fault):
    a, b, c = cluster = start(folder, [0, 0, 0])
    store(a, content := leaves(96))
    cluster.settle()
    began, fetched, target = LOOP.time, total(metrics.BLOCKS_FETCHED), folder / "back"
    getting = in_background(lambda: b.ask("get", "file", target))
    while total(metrics.BLOCKS_FETCHED) < fetched + 4:
        gevent.sleep(0.0002)
    getattr(c, fault)()
    assert not target.exists()
    getting()
    assert LOOP.time - began < 2 and target.read_bytes() == content


def test_a_store_goes_on_when_a_node_hangs(folder):
    a, _, c = cluster = start(folder, [0, 0, 0])
    c.pause()
    began, receipt = LOOP.time, store(a, leaves(30))
    assert receipt.replicas == 2 and survival(cluster, receipt.cid) == Losses(1, 1) and LOOP.time - began < 60
    c.resume()
    until(lambda: state(a, c) == "alive", "it is back")


def test_a_store_beyond_max_size_is_rolled_back(folder):
    (a,) = start(folder, [0], storage__max_size="5MiB")
    with pytest.raises(errors.NoSpace, match="max_size"):
        store(a, leaves(40), "large")
    assert not names(a)
    until(lambda: a.ask("status").stored_bytes < LEAF_BYTES, "the space is free again")
    store(a, content := leaves(15))
    assert read(a, "file") == content


def test_a_full_owner_makes_the_next_rank_take_the_block(folder):
    a, b = cluster = start(folder, [0, 0])
    c = cluster.add_machine(storage__max_size="512KiB")
    cluster.settle()
    receipt = store(a, content := leaves(30))
    assert receipt.replicas == 2 and survival(cluster, receipt.cid) == Losses(1, 1)
    c.crash()
    assert read(b, "file") == content


def test_a_damaged_block_is_never_returned_and_comes_back(folder):
    a, b, _ = cluster = start(folder, [0, 0, 0])
    store(a, content := leaves(10))
    cluster.settle()
    b.stop()  # it has cached the branch
    for block in (damaged := list(b.system.blocks)):
        flip_bit(b.system, block)
    b.start()
    assert read(b, "file") == content and b.ask("status").quarantined == len(damaged)
    until(lambda: b.system.blocks.keys() == {*damaged}, "they are back", 3)
    a.crash()
    assert read(b, "file") == content
