"""Tests the comparison of disk and live set, mainly which leaves and branches a draining node must still hand over."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfs.core.ipld.multihash import SHA2_256, Multihash, multihash, shard_of
from p2pfs.core.repair.audit import Live
from p2pfs.node.repair.audit_report import AuditReport
from p2pfs.node.repair.diff import DiskDiff
from p2pfs.node.repair.garbage_collection import GcResult
from p2pfs.node.repair.resync_queue import PARTS, Amount, ResyncQueue, part_of
from p2pfs.store.blocks.diff import Comparison
from p2pfs.store.blocks.live_set import Inventory
from tests.green.world import World

SIZE = 1000


class Site:
    """A draining node with four peers, and a live set whose blocks need two replicas."""

    def __init__(self, folder: Path) -> None:
        self.world = World(5)
        self.world.cluster.membership.drain()
        self.world.cluster.changed()
        self.standing = DiskDiff(self.world.local, self.world.cluster, ResyncQueue())
        self.inventory = Inventory(folder, 1 << 20)

    def keep(self, is_branch: bool) -> Multihash:
        """Store a random block locally and add it to the live set."""
        data = random.randbytes(SIZE)
        block = multihash(SHA2_256, data)
        self.world.local.put(block, memoryview(data))
        self.inventory.add([Live(block, 2, SIZE, is_branch)])
        return block

    def give(self, block: Multihash, *ids: str) -> None:
        for id in ids:
            self.world.peers[id].blocks[block] = b""

    def left(self, block: Multihash) -> tuple[int, AuditReport]:
        """Compare this block's part, and return the number of surplus blocks and the report."""
        report = AuditReport()
        self.standing.compare(self.inventory, [part_of(block)], report, GcResult(0), lambda done: None)
        return self.standing.surplus.blocks, report

    def has(self, block: Multihash) -> bool:
        return self.world.local.have([block])[0]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.inventory.close()
    site.world.close()


def test_a_branch_is_left_until_every_other_has_it_and_stays_then(site: Site) -> None:
    block = site.keep(is_branch=True)
    assert site.left(block)[0] == 1
    site.give(block, "n0", "n1", "n2")
    assert site.left(block)[0] == 1
    site.give(block, "n3")
    left, report = site.left(block)
    assert (left, report.given_up) == (0, Amount())
    assert site.has(block), "it walks roots as long as it is there"


def test_a_branch_of_a_new_pin_that_all_have_is_not_left_for_a_moment(site: Site) -> None:
    block, other = site.keep(is_branch=True), site.keep(is_branch=True)
    site.give(block, "n0", "n1", "n2", "n3")
    site.standing.add({block: Live(block, 2, SIZE, True)})
    assert site.standing.surplus.blocks == 0
    site.standing.add({other: Live(other, 2, SIZE, True)})
    assert site.standing.surplus.blocks == 1


def test_a_leaf_is_left_until_its_owners_have_it_and_goes_then(site: Site) -> None:
    block = site.keep(is_branch=False)
    assert site.left(block)[0] == 1
    for id in site.world.cluster.order(shard_of(block))[:2]:
        site.give(block, id)
    left, report = site.left(block)
    assert (left, report.given_up) == (0, Amount(1, SIZE))
    assert not site.has(block)


def test_the_next_rank_stands_in_for_an_owner_without_room(site: Site) -> None:
    membership = site.world.cluster.membership
    block = site.keep(is_branch=False)
    first, full, third, _ = site.world.cluster.order(shard_of(block))
    site.give(block, first)
    assert site.left(block)[0] == 1
    assert site.standing.lacking == {full: 1}
    membership.merge(time.monotonic(), [site.world.cluster.member(full)._replace(free_bytes=SIZE - 1)], full)
    assert site.left(block)[0] == 1, "there is one copy beside ours"
    site.give(block, third)
    assert site.left(block)[0] == 0


@pytest.mark.parametrize("disk", [{"free_bytes": 0, "used_bytes": 1}, {"fault": "read-only file system"}])
def test_a_branch_is_not_left_for_a_member_whose_disk_takes_nothing(site: Site, disk: dict[str, Any]) -> None:
    block = site.keep(is_branch=True)
    site.give(block, "n0", "n1", "n2")
    assert site.left(block)[0] == 1
    full = site.world.cluster.member("n3")._replace(**disk)
    site.world.cluster.membership.merge(time.monotonic(), [full], "n3")
    assert site.left(block)[0] == 0


def test_while_others_are_to_be_asked_only_what_they_are_asked_about_is_in_memory(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    surplus, kept = site.keep(is_branch=False), random.randbytes(SIZE)
    site.world.local.put(multihash(SHA2_256, kept), memoryview(kept))
    site.inventory.add([
        Live(multihash(SHA2_256, kept), 0, SIZE, False), Live(multihash(SHA2_256, b"missing"), 2, SIZE, True),
    ])
    unwanted = [random.randbytes(SIZE) for _ in range(20)]
    for data in unwanted:
        site.world.local.put(multihash(SHA2_256, data), memoryview(data))
    gathered: list[Comparison] = []

    def look(self: DiskDiff, found: dict[int, Comparison], report: AuditReport) -> None:
        gathered.extend(found.values())
        ask_about(self, found, report)

    ask_about = DiskDiff._ask_about
    monkeypatch.setattr(DiskDiff, "_ask_about", look)
    gc_result = GcResult(1 << 63)
    report = AuditReport()
    site.standing.compare(site.inventory, range(PARTS), report, gc_result, lambda done: None)
    assert (len(gc_result.rows), report.waiting.blocks, site.standing.figures.missing_blocks) == (len(unwanted), 1, 1)
    assert [live.block for found in gathered for live, _ in found.surplus] == [surplus]
    assert len(gathered) == PARTS
    assert not any(found.unwanted or found.kept or found.missing for found in gathered)


def test_a_branch_of_a_node_that_stays_is_nobody_elses(site: Site) -> None:
    site.world.cluster.membership.drain(False)
    site.world.cluster.changed()
    assert site.left(site.keep(is_branch=True))[0] == 0


def test_nothing_is_fetched_for_a_disk_that_fails_until_it_is_back(site: Site) -> None:
    cluster, looks = site.world.cluster, []
    cluster.membership.drain(is_wanted=False)
    cluster.changed()
    cluster.on_change = lambda: looks.append(site.left(block))
    block = multihash(SHA2_256, b"not here")
    site.inventory.add([Live(block, 5, SIZE, False)])
    site.left(block)
    missing = [site.standing.figures.missing_blocks]
    for fault in ("read-only file system", ""):
        cluster.membership.report_disk(0, SIZE, fault)
        cluster.changed()
        missing.append(site.standing.figures.missing_blocks)
    assert (missing, len(looks)) == ([1, 0, 1], 2), "it is compared as soon as the disk fails, and when it is back"
