"""Finds the existing stripes that new content can take over, so that a new version adds parity only for what changed.

A stripe is taken over once the content has more than half of its leaves. Its other leaves then stay on disk for as
long as it is used. At the end, a limited number of stripes with fewer are taken over, too: coding their leaves again
costs a second copy and new parity while the old version is kept. tests/sim/test_stripe_space.py measures both costs.

A stripe is taken over only after its blocks were renewed on their members and found durable. The index alone proves
nothing: it also lists the stripes of removed content, which may be collected at any time. A store that trusted it
would send no leaf of a file that was removed yesterday, and pin blocks that are gone.
"""

import collections
import functools
from collections.abc import Callable
from typing import NamedTuple

from p2pfs import green
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.stripes.stripe import Stripe

MAX_WAITING_LEAVES = 4096
"""How many leaves may wait for the other leaves of their stripe. The oldest is then coded again."""
MAX_CHECKED_STRIPES = 1024
MAX_UNUSED_SHARE = 0.25
"""Limit on the unused leaves of the stripes that are taken over at the end, as a share of all leaves taken over."""


class Match(NamedTuple):
    """The changes to a store's stripe map after a leaf was found in an existing, usable stripe."""

    adopted: Stripe | None
    """A stripe to add to the map."""
    given_up: list[Multihash]
    """Earlier leaves to read back and code again."""


class StripeReuse:
    """The leaves of one store that are in existing stripes."""

    def __init__(self, is_usable: Callable[[Stripe], bool]) -> None:
        """`is_usable` renews a stripe's leases, and returns whether it is as durable as a new write must be."""
        self._waiting: collections.OrderedDict[Multihash, list[Stripe]] = collections.OrderedDict()
        """The leaves whose stripes are not taken over yet. Each must leave with a stripe, or be coded again."""
        self._adopted_leaves = 0
        self._lock_for = functools.lru_cache(MAX_CHECKED_STRIPES)(lambda _: green.Semaphore(1))
        self._checked = functools.lru_cache(MAX_CHECKED_STRIPES)(is_usable)

    def usable(self, leaf: Multihash, stripes: list[Stripe]) -> list[Stripe]:
        """Return those of a leaf's stripes that are usable. Each is checked once, however many leaves ask.

        That verdict ages, so a long store checks all the stripes of its map again before its commit.
        """
        usable = []
        for stripe in stripes:
            with self._lock_for(stripe):
                if leaf in stripe.leaves and self._checked(stripe):
                    usable.append(stripe)
        return usable

    def add(self, leaf: Multihash, stripes: list[Stripe]) -> Match:
        """Count a leaf towards its usable stripes. This does not yield."""
        self._waiting[leaf] = stripes
        best = max(stripes, key=self._share)
        if self._share(best) <= 0.5:
            oldest = [self._waiting.popitem(last=False)[0] for _ in range(self._excess)]
            return Match(None, given_up=oldest)
        self._adopt(best)
        return Match(best, given_up=[])

    def _adopt(self, stripe: Stripe) -> None:
        self._adopted_leaves += len(stripe.leaves)
        for leaf in stripe.leaves:
            self._waiting.pop(leaf, None)

    @property
    def _excess(self) -> int:
        return len(self._waiting) - MAX_WAITING_LEAVES

    def _share(self, stripe: Stripe) -> float:
        return sum(leaf in self._waiting for leaf in stripe.leaves) / len(stripe.leaves)

    @property
    def candidates(self) -> list[Stripe]:
        """The stripes of the waiting leaves. The store has not sent those leaves, so it must keep renewing these."""
        return list(dict.fromkeys(stripe for stripes in self._waiting.values() for stripe in stripes))

    def take_partly_used(self) -> list[Stripe]:
        """After the last leaf, return more stripes to add to the map, the best used first."""
        adopted, budget = [], MAX_UNUSED_SHARE * self._adopted_leaves
        for stripe in sorted(self.candidates, key=self._share, reverse=True):
            unused = sum(leaf not in self._waiting for leaf in stripe.leaves)
            if unused < len(stripe.leaves) and unused <= budget:
                budget -= unused
                adopted.append(stripe)
                self._adopt(stripe)
        return adopted

    def take_waiting(self) -> list[Multihash]:
        """Return the leaves whose stripes were not taken over. The caller must read them back and code them again."""
        leaves, self._waiting = list(self._waiting), collections.OrderedDict()
        return leaves
