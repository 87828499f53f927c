"""A mark goes on after a restart, with the roots that have arrived meanwhile. In doubt, it starts over."""

import gevent
import pytest

from devtools.sim.cluster import DAY_S, pass_time, until
from devtools.sim.gate import Gate
from p2pfs.repair.mark import walk
from p2pfs.repair.mark.mark import Marker
from tests.sim.nodes.blocks import make_old
from tests.sim.nodes.buckets import body, has_objects, put
from tests.sim.nodes.catalogs import hide_oldest_of_three_pins
from tests.sim.nodes.clusters import block_of, pin, pins, stored
from tests.sim.nodes.large_store import begin_walk, large_store, remove

pytestmark = pytest.mark.trouble
COUNT = 8


def flip_a_bit(path):
    path.write_bytes(bytes([(data := path.read_bytes())[0] ^ 1]) + data[1:])


ACCIDENTS = {
    "none": lambda folder: None,
    "table": lambda folder: [flip_a_bit(it) for it in folder.glob("temp/inventory-?/bucket-*")],
    "progress": lambda folder: flip_a_bit(folder / "temp" / "mark.json"),
    "catalog": lambda folder: [it.write_bytes(b"x" * 9999) for it in folder.glob("catalog.sqlite*")],
}


@pytest.mark.parametrize(("accident", "stop_at"), [("none", 4), *((it, COUNT + 4) for it in ACCIDENTS)])
def test_an_interrupted_mark_collects_only_garbage(folder, accident, stop_at):
    def mark(marker, page):
        page = list(page)
        if len(marked) == stop_at and not is_restarted:
            gevent.sleep(DAY_S)
        marked.extend(it.name for it in page)
        real_mark(marker, page)

    cluster, _ = large_store(folder, [0])
    pin(a := cluster[0], *map(str, range(COUNT)))
    for number in range(COUNT):
        put(a, f"key{number}", body(number))
    put(a, "garbage", b"garbage")
    gevent.sleep(9)
    marked, is_restarted, real_mark = [], False, Marker.mark
    Marker.mark, walk.SAVE_S, walk.PAGE = mark, 0, 1
    begin_walk(a)
    until(lambda: len(marked) == stop_at, "the mark is under way")
    pin(a, "late")
    put(a, f"key{COUNT}", body(COUNT))
    remove(a, "garbage")
    gevent.sleep(1)
    a.crash()
    make_old(*cluster.machines)
    ACCIDENTS[accident](a.system.path)
    is_restarted = True
    a.start()
    if accident == "progress":  # the test has asked for the first one too
        begin_walk(a)
    until(lambda: a.engine.audit.passes.walked_at > 0, "the mark has ended")
    assert marked.count(marked[0]) == (1 if accident == "none" else 2)
    assert len(pins(a)) == COUNT + 1 and has_objects(a, COUNT + 1)
    assert a.call(lambda: a.engine.audit.live_set.look_up(stored(cluster))).keys() == stored(cluster)
    for _ in range(5):
        pass_time(DAY_S / 2)
    assert block_of(b"garbage") not in stored(cluster)


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_a_resumed_mark_of_a_damaged_catalog_loses_no_pin(folder, is_rebuilt):
    cluster, _ = large_store(folder, [0])
    pin(a := cluster[0], "m", "n", "o")
    pass_time(1.1 * DAY_S)
    walk.SAVE_S = 0
    hide_oldest_of_three_pins(a)
    with Gate(a.engine.audit.live_set.walks, "mark_live", is_after=True) as gate:
        begin_walk(a)
        gate.wait()
        if is_rebuilt:
            a.call(a.engine.catalog.check)
        a.crash()
    a.start()
    gevent.sleep(30)
    assert len(pins(a)) == 3
