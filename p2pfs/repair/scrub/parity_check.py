"""Recomputes the parity of a sample of stripes. A parity block's hash proves only that it has not changed."""

import contextlib
import logging
import random
import time
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.content.stripes.components import StripeStore
from p2pfs.content.stripes.rebuild import Blocks, gather, rebuild
from p2pfs.disks.index.stripe_index import IndexedStripe, StripeIndexLost
from p2pfs.disks.set.disk_sleep import LOOK_S
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.problems import Advice, Problem
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.worker import Worker

log = logging.getLogger(__name__)

SAMPLES_PER_PERIOD = 64
"""Stripes that a node checks in each `scrub_period`."""
MIN_INTERVAL_S = 60.0
SAMPLES_PER_RUN = 8
"""Stripes that it checks when a scrub is requested."""


class ParityCheck(Worker):
    """Finds stripes whose parity does not follow from their leaves, as after a memory error during a write."""

    def __init__(self, stripes: StripeStore, period_s: Callable[[], float]) -> None:
        super().__init__("parity-check")
        self._stripes = stripes
        self._period_s = period_s
        self._wrong: set[Stripe] = set()
        self._checked_at = time.monotonic()
        self.period_changed = green.Signal()
        self._add_loop("worker", self._step, wakes_on=[self.period_changed])

    def _step(self) -> green.Pause:
        interval_s = max(MIN_INTERVAL_S, self._period_s() / SAMPLES_PER_PERIOD)
        if (left_s := self._checked_at + interval_s - time.monotonic()) > 0:
            return green.Idle(max_s=left_s)
        if not self._stripes.here.disks.sleep.allows_routine():
            return LOOK_S
        self.check_sample(1)
        self._checked_at = time.monotonic()
        return 0.0

    def check_sample(self, count: int = SAMPLES_PER_RUN) -> None:
        """Check some live stripes. Those with an unreadable leaf are left to the audit."""
        index, run = self._stripes.here.index, self._stripes.here.local.run
        if not index.is_used:
            return
        with contextlib.suppress(StripeIndexLost):
            self._wrong = {it for it in self._wrong if IndexedStripe(it, True) in run(index.containing, it.blocks[0])}
            shards = sorted(run(index.occupied_shards))
            for shard in random.sample(shards, min(count, len(shards))):
                if live := [it.stripe for it in run(index.stripes, shard) if it.is_live]:
                    self._check(random.choice(live))

    def _check(self, stripe: Stripe) -> None:
        exchange = self._stripes.exchange
        locations = exchange.locate(exchange.topology(), [stripe]).of(stripe)[: stripe.needed]
        leaves: Blocks = {}
        gather(exchange, stripe, [sorted({it.member for it in copies}) for copies in locations], leaves, True)
        try:
            rebuild(exchange, stripe, leaves, range(stripe.needed, len(stripe.blocks)))
        except errors.NotFound:
            return
        except errors.Corrupt as error:
            log.error("scrub: %s", error)
            self._wrong.add(stripe)

    def problems(self) -> list[Problem]:
        """Return what was found since the start."""
        return [
            Problem("at-risk", (
                f"the parity of the leaf {CID(RAW, it.leaves[0])} is wrong, so its stripe cannot be rebuilt; test the "
                "memory of the nodes, convert the content to replicas with `p2pfs-cli convert`, and scrub again"
            ), (Advice("inspect"),))
            for it in sorted(self._wrong)[:1]
        ]
