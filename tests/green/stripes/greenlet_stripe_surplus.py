"""A node decides about a surplus leaf while its audit indexes a new stripe that needs the leaf there."""

import itertools
from types import SimpleNamespace

import pytest

from p2pfs.core.redundancy import Redundancy
from p2pfs.core.repair.block_decisions import ShardView
from p2pfs.core.stripes.decisions import assess
from p2pfs.core.stripes.placement import place
from p2pfs.core.stripes.survival import Location
from p2pfs.node.repair.stripe_surplus import LocalView, StripeSurplus
from p2pfs.store.blocks.store_interface import BlockStat
from p2pfs.store.blocks.stripe_index import IndexedStripe
from p2pfs.store.disks.stripe_disks import Arranged
from tests.unit.core.stripes.layouts import hosts_with, stripe_of, topology_of

POLICY, TOPOLOGY = Redundancy(4, 2), topology_of(hosts_with([1] * 8))
OLD = stripe_of(POLICY, 0)
LEAF, RENEWED_NS = OLD.blocks[0], 100
VIEW = LocalView(OLD, True, place(TOPOLOGY, OLD), [0], False)


def new_stripe():
    """Return a stripe that has the leaf on another member."""
    others = (stripe_of(POLICY, seed) for seed in itertools.count(1))
    sharing = (it._replace(blocks=(it.blocks[0], LEAF, *it.blocks[2:])) for it in others)
    return next(it for it in sharing if place(TOPOLOGY, it)[1] != VIEW.members[0])


def locations(stripe):
    return [{Location(id, "0")} for id in place(TOPOLOGY, stripe)]


@pytest.fixture
def site():
    def containing(block):
        stripes = [IndexedStripe(it, True) for it in site.stripes]
        site.stripes, site.cutoff_ns = [OLD, new], RENEWED_NS  # an audit pass ends just after this lookup
        return stripes

    def arrange(groups, copies, cutoff_ns):
        site.dropped += [LEAF] * (cutoff_ns >= RENEWED_NS)
        return Arranged(0, True)

    new, located = new_stripe(), SimpleNamespace(of=locations)
    me, site = place(TOPOLOGY, new)[1], SimpleNamespace(stripes=[OLD], cutoff_ns=0, dropped=[])
    local = SimpleNamespace(
        run=lambda call, *args: call(*args), store=SimpleNamespace(stat_block=lambda _: BlockStat(1, RENEWED_NS)),
        discard=lambda pairs: site.dropped.extend(block for block, _ in pairs) or len(pairs),
    )
    here = SimpleNamespace(
        local=local, index=SimpleNamespace(containing=containing, replicas_of=lambda _: 0),
        several_disks=SimpleNamespace(arrange=arrange),
    )
    exchange = SimpleNamespace(
        here=here, cluster=SimpleNamespace(id=me, is_draining=False, order=lambda _: tuple(TOPOLOGY.hosts)),
        locate=lambda *_: located, ask=lambda *_: located,
    )
    shard = ShardView(me, tuple(TOPOLOGY.hosts), frozenset(TOPOLOGY.hosts), 8, 8)
    site.surplus = StripeSurplus(
        exchange, lambda: lambda _: shard, lambda: site.cutoff_ns, lambda _: None, lambda _: True
    )
    return site


@pytest.mark.parametrize(("cutoff_ns", "dropped"), [(0, []), (RENEWED_NS, [LEAF])])
def test_a_drop_uses_no_cutoff_that_is_newer_than_its_stripes(site, cutoff_ns, dropped):
    site.cutoff_ns = cutoff_ns
    site.surplus.drop(TOPOLOGY, VIEW, assess(TOPOLOGY, OLD, locations(OLD)), True)
    assert site.dropped == dropped


@pytest.mark.parametrize(("cutoff_ns", "dropped"), [(0, []), (RENEWED_NS, [LEAF])])
def test_arranging_uses_no_cutoff_that_is_newer_than_its_stripes(site, cutoff_ns, dropped):
    site.cutoff_ns = cutoff_ns
    site.surplus.arrange(TOPOLOGY, VIEW, VIEW.members, True)
    assert site.dropped == dropped
