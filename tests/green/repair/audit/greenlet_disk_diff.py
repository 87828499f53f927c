"""Tests the comparison of disk and live set, mainly which leaves and branches a draining node must still hand over."""

import random
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs.disks.index.live_block import LiveBlock
from p2pfs.disks.index.live_index import LiveIndex
from p2pfs.disks.index.live_table import LiveTable
from p2pfs.formats.ipld.multihash import SHA2_256, Multihash, multihash, shard_of
from p2pfs.formats.placement import SHARDS
from p2pfs.repair.audit.audit_report import AuditReport
from p2pfs.repair.audit.compare_shard import Comparison
from p2pfs.repair.audit.disk_diff import DiskDiff
from p2pfs.repair.garbage_collection import GcResult
from p2pfs.repair.remover import Remover
from p2pfs.repair.resync_queue import Amount, ResyncQueue
from tests.green.world import ScriptedCluster

SIZE = 1000


class DrainHarness:
    """A draining node with four peers, and a live set whose blocks need two replicas."""

    def __init__(self, folder: Path) -> None:
        self.world = ScriptedCluster(5)
        self.world.cluster.membership.drain()
        self.world.cluster.changed()
        stripes, self.table = self.world.stripe_store(folder), LiveTable(folder, 1 << 20)
        live_set = SimpleNamespace(look_up=lambda blocks: {it: self.table.shard(shard_of(it))[it] for it in blocks})
        live_set.checks, live_set.version = SimpleNamespace(verify=bool), 0
        remover = Remover(stripes, live_set, SimpleNamespace(covers_placement=True, covers_walk=False), lambda: 2)
        baseline = LiveIndex(folder / "live").baseline
        self.diff = DiskDiff(self.world.local, self.world.cluster, ResyncQueue(), stripes.loader, remover, baseline)

    def add_live_block(self, is_branch: bool) -> Multihash:
        """Store a random block locally and add it to the live set."""
        data = random.randbytes(SIZE)
        block = multihash(SHA2_256, data)
        self.world.local.put(block, memoryview(data))
        self.table.add([LiveBlock(block, 2, SIZE, is_branch)])
        return block

    def replicate_to(self, block: Multihash, *ids: str) -> None:
        for id in ids:
            self.world.peers[id].blocks[block] = b""

    def compare_surplus(self, block: Multihash) -> tuple[int, AuditReport]:
        """Compare this block's part, and return the number of surplus blocks and the report."""
        report = AuditReport()
        self.diff.compare(self.table, [shard_of(block)], report, GcResult(0), lambda done: None)
        return self.diff.surplus.blocks, report

    def has(self, block: Multihash) -> bool:
        return self.world.local.have([block])[0]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[DrainHarness]:
    site = DrainHarness(tmp_path)
    yield site
    site.table.close()
    site.world.close()


def test_branch_is_surplus_until_all_have_it_and_is_kept(site: DrainHarness) -> None:
    block = site.add_live_block(is_branch=True)
    assert site.compare_surplus(block)[0] == 1
    site.replicate_to(block, "n0", "n1", "n2")
    assert site.compare_surplus(block)[0] == 1
    site.replicate_to(block, "n3")
    left, report = site.compare_surplus(block)
    assert (left, report.given_up) == (0, Amount())
    assert site.has(block), "it walks roots as long as it is there"


def test_replicated_branch_of_new_pin_is_never_surplus(site: DrainHarness) -> None:
    block, other = site.add_live_block(is_branch=True), site.add_live_block(is_branch=True)
    site.replicate_to(block, "n0", "n1", "n2", "n3")
    site.diff.add({block: LiveBlock(block, 2, SIZE, True)})
    assert site.diff.surplus.blocks == 0
    site.diff.add({other: LiveBlock(other, 2, SIZE, True)})
    assert site.diff.surplus.blocks == 1


def test_leaf_is_dropped_once_owners_have_it(site: DrainHarness) -> None:
    block = site.add_live_block(is_branch=False)
    assert site.compare_surplus(block)[0] == 1
    for id in site.world.cluster.order(shard_of(block))[:2]:
        site.replicate_to(block, id)
    left, report = site.compare_surplus(block)
    assert (left, report.given_up) == (0, Amount(1, SIZE))
    assert not site.has(block)


def test_next_rank_replaces_full_owner(site: DrainHarness) -> None:
    membership = site.world.cluster.membership
    block = site.add_live_block(is_branch=False)
    first, full, third, _ = site.world.cluster.order(shard_of(block))
    site.replicate_to(block, first)
    assert site.compare_surplus(block)[0] == 1
    assert site.diff.missing_by_owner == {full: 1}
    membership.merge(time.monotonic(), [site.world.cluster.member(full)._replace(free_bytes=SIZE - 1)], full)
    assert site.compare_surplus(block)[0] == 1, "there is one copy beside ours"
    site.replicate_to(block, third)
    assert site.compare_surplus(block)[0] == 0


@pytest.mark.parametrize("disk", [{"free_bytes": 0, "used_bytes": 1}, {"fault": "read-only file system"}])
def test_drain_does_not_wait_for_unwritable_member(site: DrainHarness, disk: dict[str, Any]) -> None:
    block = site.add_live_block(is_branch=True)
    site.replicate_to(block, "n0", "n1", "n2")
    assert site.compare_surplus(block)[0] == 1
    full = site.world.cluster.member("n3")._replace(**disk)
    site.world.cluster.membership.merge(time.monotonic(), [full], "n3")
    assert site.compare_surplus(block)[0] == 0


def test_batch_holds_only_blocks_to_query(
    site: DrainHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    surplus, retained = site.add_live_block(is_branch=False), random.randbytes(SIZE)
    site.world.local.put(multihash(SHA2_256, retained), memoryview(retained))
    site.table.add([
        LiveBlock(multihash(SHA2_256, retained), 0, SIZE, False),
        LiveBlock(multihash(SHA2_256, b"missing"), 2, SIZE, True),
    ])
    garbage = [random.randbytes(SIZE) for _ in range(20)]
    for data in garbage:
        site.world.local.put(multihash(SHA2_256, data), memoryview(data))
    gathered: list[Comparison] = []

    def spy(self, parts, *rest):
        gathered.extend(it.comparison for it in parts.values())
        return query_members(self, parts, *rest)

    query_members = DiskDiff._query_members
    monkeypatch.setattr(DiskDiff, "_query_members", spy)
    gc_result = GcResult(1 << 63)
    report = AuditReport()
    site.diff.compare(site.table, range(SHARDS), report, gc_result, lambda done: None)
    assert (len(gc_result.candidates), report.waiting.blocks, site.diff.counts.missing_blocks) == (len(garbage), 1, 1)
    assert [live.block for comparison in gathered for live in comparison.surplus] == [surplus]
    assert len(gathered) <= len(garbage) + 3, "the empty shards cost nothing"
    assert not any(comparison.garbage or comparison.retained or comparison.missing for comparison in gathered)


def test_branch_is_not_surplus_without_drain(site: DrainHarness) -> None:
    site.world.cluster.membership.drain(False)
    site.world.cluster.changed()
    assert site.compare_surplus(site.add_live_block(is_branch=True))[0] == 0


def test_nothing_is_fetched_for_a_disk_that_fails_until_it_is_back(site: DrainHarness) -> None:
    cluster, comparisons = site.world.cluster, []
    cluster.membership.drain(is_draining=False)
    cluster.changed()
    cluster.on_change = lambda: comparisons.append(site.compare_surplus(block))
    block = multihash(SHA2_256, b"not here")
    site.table.add([LiveBlock(block, 5, SIZE, False)])
    site.compare_surplus(block)
    missing = [site.diff.counts.missing_blocks]
    for fault in ("read-only file system", ""):
        cluster.membership.report_disk(0, SIZE, fault)
        cluster.changed()
        missing.append(site.diff.counts.missing_blocks)
    assert (missing, len(comparisons)) == ([1, 0, 1], 2), (
        "it is compared as soon as the disk fails, and when it is back"
    )


def test_promoted_block_of_removed_content_is_forgotten(site: DrainHarness) -> None:
    block = multihash(SHA2_256, b"removed before its shard was compared")
    site.diff._queue.promote([LiveBlock(block, 2, SIZE, False)])
    site.compare_surplus(block)
    assert site.diff.counts.missing_blocks == 0
