"""Remembers the stripes of the leaves that were cut lately, until the audit has indexed their maps.

A cut leaf can be read only by its stripe, and clients read what they have just written, through any node.
"""

from __future__ import annotations

import collections
import time
from collections.abc import Iterable

from p2pfs.core.ipld.multihash import Multihash
from p2pfs.core.stripes.stripe import Stripe

MAX_LEAVES = 8192
MAX_STRIPES_PER_LEAF = 4
"""A leaf has one for each code. A read may try all of them."""
KEEP_S = 3600.0


class RecentCuts:
    """Native threads may call `get`."""

    def __init__(self) -> None:
        self._stripes: collections.OrderedDict[Multihash, dict[Stripe, float]] = collections.OrderedDict()

    def __len__(self) -> int:
        return len(self._stripes)

    def add(self, stripes: Iterable[Stripe]) -> None:
        """Remember the stripes of cut leaves."""
        for it in stripes:
            others = [entry for entry in self._stripes.get(it.cut, {}).items() if entry[0] != it]
            self._stripes[it.cut] = dict([*others, (it, time.monotonic() + KEEP_S)][-MAX_STRIPES_PER_LEAF:])
            self._stripes.move_to_end(it.cut)
        while len(self._stripes) > MAX_LEAVES:
            self._stripes.popitem(last=False)

    def forget(self, stripes: Iterable[Stripe]) -> None:
        """Forget them."""
        for it in stripes:
            if others := {other: until for other, until in self._stripes.get(it.cut, {}).items() if other != it}:
                self._stripes[it.cut] = others
            else:
                self._stripes.pop(it.cut, None)

    def get(self, leaf: Multihash) -> list[Stripe]:
        """Return the stripes of a leaf. Their blocks may be gone."""
        return [it for it, until in self._stripes.get(leaf, {}).items() if time.monotonic() < until]
