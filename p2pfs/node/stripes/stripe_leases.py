"""Renews the leases of the stripes of a store that has no record yet."""

from __future__ import annotations

import collections
import contextlib
import logging
from collections.abc import Iterator, Sequence

from p2pfs import errors
from p2pfs.core.stripes import stripe_map
from p2pfs.core.stripes.placement import Topology
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Locations
from p2pfs.node.stripes.components import StripeStore
from p2pfs.node.stripes.open_stripe import OpenStripe

log = logging.getLogger(__name__)


def renew_mapped(store: StripeStore, map: stripe_map.MapBuilder) -> Iterator[tuple[Topology, Stripe, Locations]]:
    """Renew the stripes of a map so far, and yield where their blocks are. Raises NotFound for a block of the map."""
    unwritten, roots = list(map.stripes), list(map.maps)
    written = (content.stripes for _, content in stripe_map.walk(store.fetcher.branch, roots))
    for batches in ([unwritten], written):
        for stripes in batches:
            topology = store.exchange.topology()
            located = store.exchange.locate(topology, stripes, "renew")
            yield from ((topology, stripe, located.of(stripe)) for stripe in stripes)


def renew_all(
    store: StripeStore, map: stripe_map.MapBuilder, open: Sequence[OpenStripe], candidates: Sequence[Stripe]
) -> None:
    """Also renew the open stripes, and the existing ones that the store may yet take over. Only log a failure."""
    store.exchange.ask([(id, it) for stripe in open for it, id in stripe.members.items() if id], "renew")
    try:
        store.exchange.locate(store.exchange.topology(), candidates, "renew")
        with contextlib.suppress(errors.NotFound, errors.Unavailable):  # a map block that is still being written
            collections.deque(renew_mapped(store, map), maxlen=0)
    except errors.P2pfsError as error:  # the next round tries again, and the end of the store checks every stripe
        log.warning("cannot renew the leases of a store's stripes: %s", error)
