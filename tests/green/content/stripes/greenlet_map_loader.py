"""A stripe map that cannot be read is reported for as long as it is live and unreadable, and no longer."""

import contextlib
from types import SimpleNamespace

import pytest

from p2pfs import errors
from p2pfs.content.stripes.local_stripes import RecentCuts
from p2pfs.content.stripes.map_loader import MapLoader
from p2pfs.disks.index.live_block import CodedBlocks
from p2pfs.disks.index.stripe_index import StripeIndex
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes import stripe_map
from tests.unit.content.stripes.rules.layouts import stripe_of

STRIPE = stripe_of(Redundancy(2, 1), 0)
MAP = stripe_map.encode(stripe_map.MapBlock([STRIPE]))
LIVE, GONE = CodedBlocks({MAP.cid.multihash: True}, {}), CodedBlocks({}, {})


@pytest.fixture
def site(tmp_path):
    def branch(cid):
        site.while_fetching()
        if not site.is_readable:
            raise errors.NotFound("no member has it")
        return MAP.data

    with contextlib.closing(StripeIndex(tmp_path / "stripes.sqlite")) as index:
        here = SimpleNamespace(index=index, has_parity=True, local=SimpleNamespace(run=lambda call, *args: call(*args)))
        here.has_cuts, here.recent_cuts, here.proven_cuts = False, RecentCuts(), RecentCuts()
        loader = MapLoader(here, SimpleNamespace(branch=branch), lambda root: [])
        site = SimpleNamespace(index=index, loader=loader, is_readable=False, while_fetching=lambda: None)
        yield site


def test_the_map_of_a_new_pin_is_forgotten_with_the_pin(site):
    site.loader.add(LIVE)
    assert site.loader.unreadable == LIVE.maps
    site.loader.sync({MAP.cid.shard: GONE})
    assert site.loader.unreadable == {}


@pytest.mark.parametrize("is_readable", [False, True])
def test_a_map_that_goes_during_a_retry_does_not_come_back(site, is_readable):
    site.loader.sync({MAP.cid.shard: LIVE})
    site.is_readable, site.while_fetching = is_readable, lambda: site.loader.sync({MAP.cid.shard: GONE})
    site.loader.retry()
    assert site.loader.unreadable == {} and site.index.containing(STRIPE.blocks[0]) == []


def test_a_map_that_can_be_read_again_is_loaded(site):
    site.loader.sync({MAP.cid.shard: LIVE})
    site.loader.retry()
    assert not site.loader.stale
    site.is_readable = True
    site.loader.retry()
    site.loader.sync(dict.fromkeys(site.loader.stale, LIVE))
    assert site.loader.unreadable == {} and site.index.containing(STRIPE.blocks[0]) == [(STRIPE, True)]


def test_a_map_stays_unreadable_while_it_is_fetched_again(site):
    site.loader.sync({MAP.cid.shard: LIVE})
    seen = []
    site.while_fetching = lambda: seen.append(dict(site.loader.unreadable))
    site.loader.sync({MAP.cid.shard: LIVE})
    assert seen == [LIVE.maps]


def test_a_map_that_a_store_has_indexed_is_no_longer_unreadable(site):
    site.loader.sync({MAP.cid.shard: LIVE})
    site.loader.index_blocks({MAP: True})
    site.loader.sync({MAP.cid.shard: LIVE})
    assert site.loader.unreadable == {}
