"""Leaves that one pin has in a stripe keep the replicas that another pin asks for."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from p2pfs.catalog.pins import Pin
from p2pfs.cluster import hlc
from p2pfs.disks import age_clock
from p2pfs.disks.index.live_block import CodedBlocks
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.redundancy import Coding, Redundancy
from p2pfs.formats.stripes import stripe_map
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.repair.audit.audit_schedule import AuditWork
from tests.green.repair.audit.audit_site import Site

POLICY = Redundancy(2, 1)


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path, 3)
    site.audit.stripes._stripes.loader.has_seen_parity = True
    with closing(site.world):
        yield site
        site.audit.stop()


def pin_stripes(site: Site, leaves: list[Multihash], is_removed: bool = False) -> None:
    """Pin a map with a stripe for every two leaves. All members have all blocks."""
    pairs = zip(leaves[::2], leaves[1::2], strict=True)
    stripes = [Stripe(POLICY, (*pair, site.put(f"parity {pair}")), (1, 1)) for pair in pairs]
    root, data = stripe_map.encode(stripe_map.MapBlock(stripes))
    site.world.local.put(root.multihash, memoryview(data))
    stamp = hlc.stamp_of(age_clock.now_ns() // 1_000_000)
    pin = Pin(CID(RAW, leaves[0]), "coded", 1, None, 2, 1, 1, stamp, "n", is_removed, coding=Coding(POLICY, root))
    site.pins.append(pin)
    site.audit.pins_changed([pin])


def test_no_replica_is_dropped_before_the_index_of_stripes_has_its_count(site: Site) -> None:
    leaves = [site.put(f"leaf {number}", replicas=3) for number in range(20)]
    site.work()
    pin_stripes(site, leaves)
    site.audit.passes.run(AuditWork.RECENT, is_dry=False)
    site.audit.stripes._step()
    assert all(map(site.world.local.store.has, leaves))
    site.work()
    site.audit.stripes._step()
    assert all(map(site.world.local.store.has, leaves))
    assert site.audit.stripes.counts.stripes and not site.audit.stripes.surplus.blocks


@pytest.mark.trouble
@pytest.mark.parametrize("is_assessed_before", [False, True])
def test_no_replica_is_dropped_while_its_stripe_leaves_the_index(
    site: Site, monkeypatch: pytest.MonkeyPatch, is_assessed_before: bool
) -> None:
    """As after a conversion to replicas, once the old map has expired."""
    leaves = [site.put(f"leaf {number}", replicas=3) for number in range(40)]
    pin_stripes(site, leaves)
    site.work()
    audit, loader = site.audit.stripes, site.audit.stripes._stripes.loader
    audit._step()
    topology, shards, sync = audit._exchange.topology(), audit._here.index.occupied_shards(), loader.sync
    views = [audit._mover.view(topology, it) for shard in shards for it in audit._here.index.stripes(shard)]
    assert len(views) == 20 and all(it.is_live for it in views)

    def sync_and_check(coded: dict[int, CodedBlocks]) -> None:
        for shard, blocks in coded.items():
            sync({shard: blocks})
            if not is_assessed_before and shard in map(shard_of, leaves):
                audit._check(shards)

    monkeypatch.setattr(loader, "sync", sync_and_check)
    site.pins.pop()
    site.audit.passes.run(AuditWork.WALK, is_dry=True)
    assert not audit._here.index.occupied_shards()
    if is_assessed_before:
        audit._check_batch(topology, views)
    assert all(map(site.world.local.store.has, leaves))


@pytest.mark.parametrize("is_pinned_first", [True, False])
def test_the_stripes_of_a_removed_pin_do_not_hide_replica_counts(site: Site, is_pinned_first: bool) -> None:
    """The disk rebalancer leaves the blocks of all stripes to the audit of stripes, which uses these counts."""
    leaves = [site.put(name, replicas=2 * is_pinned_first) for name in "ab"]
    site.work()
    pin_stripes(site, leaves, is_removed=True)
    site.audit.passes.run(AuditWork.RECENT, is_dry=False)
    if not is_pinned_first:
        leaves = [site.put(name, replicas=2) for name in "ab"]
        site.audit.passes.run(AuditWork.RECENT, is_dry=False)
    else:
        site.work()
    index = site.audit.stripes._here.index
    assert all(leaf in index.striped_blocks(shard_of(leaf)) for leaf in leaves)
    assert site.audit.live_set.coded_replicas(leaves) == dict.fromkeys(leaves, 2)


def test_the_disks_are_planned_again_when_a_stripe_that_was_never_pinned_is_forgotten(site: Site) -> None:
    """Until then, the rebalancer skips its leaves, even if one has lost a copy."""
    leaves = [site.put(name, replicas=2) for name in "ab"]
    site.work()
    stripes = site.audit.stripes._stripes
    stripes.loader.changed_replicas.shards.clear()
    stripe = Stripe(POLICY, (*leaves, site.put("parity")), (1, 1))
    stripes.add_unpinned_maps([stripe_map.encode(stripe_map.MapBlock([stripe]))])
    site.audit.passes.run(AuditWork.WALK, is_dry=True, is_listing=True)
    assert not stripes.reader.stripes_of(leaves[0])
    assert stripes.loader.changed_replicas.shards.issuperset(map(shard_of, leaves))


def test_the_disks_are_planned_again_when_a_block_no_longer_belongs_to_content_with_parity(site: Site) -> None:
    """It then needs as many copies as the cluster's setting says."""
    loader, block = site.audit.stripes._stripes.loader, site.put("leaf")
    loader.sync({shard_of(block): CodedBlocks({}, {block: 2})})
    loader.changed_replicas.shards.clear()
    loader.sync({shard_of(block): CodedBlocks({}, {})})
    assert loader.changed_replicas.shards == {shard_of(block)}
