"""Tests the estimate of usable space, and the content size of a directory."""

import random

import pytest

from p2pfs.formats.ipld import unixfs
from p2pfs.formats.placement import SHARDS, Candidate, Placement
from p2pfs.formats.redundancy import Redundancy
from p2pfs.health.capacity import DiskSpace, Layout, NodeSpace, fill_level, repair_level, usable_bytes
from p2pfs.pins.stat_and_list import content_size
from tests.unit.formats.ipld.dags import BlockDict, file_node, node, raw

GIB = 1 << 30


def nodes_with(sizes: list[list[int]], used: float = 0) -> list[NodeSpace]:
    return [NodeSpace(1, tuple(DiskSpace(it, used * it * GIB, (1 - used) * it * GIB) for it in own)) for own in sizes]


@pytest.mark.parametrize(("sizes", "policy", "per_node", "fits"), [
    ([[100] * 6], (4, 2), 6, 400),
    ([[100]] * 5, (4, 2), 2, 0),
    ([[100]] * 5 + [[1000]], (4, 2), 2, 400),  # a disk holds one block of a stripe, however large it is
    ([[100] * 2, [100] * 2, [100] * 8], (4, 2), 2, 400),
    ([[100] * 2, [100] * 2, [100] * 8], (4, 2), 6, 800),
    ([], (4, 2), 2, 0),
    ([[60] * 3], (1, 1), 2, 90),
    ([[60, 60]] * 2, (1, 2), 2, 80),
    ([[30], [30], [30], [300]], (1, 2), 1, 40),  # equal weights fill the small ones first: 45 would fit otherwise
    ([[30], [60]] * 500, (1, 2), 1, 15000),
    ([[7], [90]], (1, 0), 1, 97),
])
def test_usable_space(sizes: list[list[int]], policy: tuple[int, int], per_node: int, fits: int) -> None:
    usable = usable_bytes(nodes_with(sizes), Layout(Redundancy(*policy), per_node))
    assert usable / GIB == pytest.approx(fits, abs=0.1, rel=0.02 * (len(sizes) > 100))


@pytest.mark.trouble
@pytest.mark.parametrize("seed", range(12))
def test_the_estimate_is_close_to_what_placement_by_weight_stores(seed: int) -> None:
    rng = random.Random(seed)
    sizes = [rng.choice([100, 200, 400, 800]) for _ in range(rng.randint(4, 7))]
    width = rng.randint(2, len(sizes))
    placement = Placement(Candidate(str(number), size, "") for number, size in enumerate(sizes))
    free, placed = [10 * it for it in sizes], 0
    while len(disks := [it for it in map(int, placement.order(rng.randrange(SHARDS))) if free[it]][:width]) == width:
        for disk in disks:
            free[disk] -= 1
        placed += 0.1
    estimate = usable_bytes(nodes_with([sizes]), Layout(Redundancy.of_replicas(width), width)) / GIB
    assert 0.92 * placed < estimate < 1.05 * placed


@pytest.mark.parametrize(("sizes", "policy", "per_node", "level"), [
    ([[100] * 6], (4, 2), 6, 0),
    ([[100] * 7], (4, 2), 6, 6 / 7),
    ([[100]] * 3, (1, 2), 1, 0),
    ([[100]] * 4, (1, 2), 1, 0.75),
    ([[100, 100]] * 3, (1, 2), 1, 0.5),  # the member that loses a disk still has to hold every block
    ([[100, 100, 200]], (1, 1), 2, 0.5),
])
def test_repair_level(sizes: list[list[int]], policy: tuple[int, int], per_node: int, level: float) -> None:
    nodes = nodes_with(sizes, used=0.3)
    assert repair_level(nodes, Layout(Redundancy(*policy), per_node)) == pytest.approx(level, abs=0.001)
    assert fill_level(nodes) == pytest.approx(0.3)


@pytest.mark.parametrize("repeats", [1, 30])
def test_content_size_counts_repeated_files(repeats: int) -> None:
    leaf = raw(b"12345")
    file = file_node([(leaf.cid, 5)] * 3)
    link = node([], unixfs.encode_symlink(b"target"))
    below = node([(leaf.cid, b"a", 5), (file.cid, b"b", 99), (link.cid, b"c", 9)], unixfs.DIRECTORY_DATA)
    blocks = BlockDict([leaf, file, link, below])
    for _ in range(repeats):
        below = node([(below.cid, b"a", 1), (below.cid, b"b", 1)], unixfs.DIRECTORY_DATA)
        blocks.put(below)
    assert content_size(blocks.load, below.cid) == 20 * 2 ** repeats
