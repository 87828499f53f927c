"""Leads from a stripe that needs work to the stripes that were written after it (docs/internals/PACKS.md).

The audit finds stripes by shard, and in that order each block costs a seek. What has hit one stripe has usually hit its
neighbours too. Following only saves time: the audit still finds whatever is left out.
"""

from collections.abc import Callable, Sequence

from p2pfs.content.stripes.local_stripes import LocalStripes
from p2pfs.disks.index.stripe_index import IndexedStripe
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.stripes.stripe import Stripe

MANY_STRIPES = 16
"""If so many need work at once, the cause is a disk or a member."""
WINDOW_BLOCKS = 64
MIN_PER_WINDOW = 2
"""With fewer, looking up the others takes longer than seeking to these."""


class PackFollower:
    """It gives up where few stripes need work, so that a repair still costs what is damaged, and not what is stored."""

    def __init__(self, here: LocalStripes) -> None:
        self._here = here
        self._to_skip = 0

    def follow(self, stripe: Stripe, work: Callable[[list[IndexedStripe]], int]) -> None:
        """Pass windows of a local pack's live stripes to `work`, which returns how many of them it has advanced.

        The first window has this stripe. Raises StripeIndexLost, and as `work` does.
        """
        if self._to_skip or self._here.disks.sole:
            self._to_skip = max(0, self._to_skip - 1)
            return
        run = self._here.local.run
        blocks = run(self._here.on_disks.pack_with, stripe.blocks)
        first = next((number for number, it in enumerate(blocks) if it in stripe.blocks), 0)
        self._to_skip = MANY_STRIPES
        for start in range(first - first % WINDOW_BLOCKS, len(blocks), WINDOW_BLOCKS):
            if work(run(self._stripes_of, blocks[start : start + WINDOW_BLOCKS])) < MIN_PER_WINDOW:
                return
            self._to_skip = 0

    def _stripes_of(self, blocks: Sequence[Multihash]) -> list[IndexedStripe]:
        return list(dict.fromkeys(it for block in blocks for it in self._here.index.containing(block) if it.is_live))
