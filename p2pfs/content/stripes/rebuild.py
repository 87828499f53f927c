"""Rebuilds blocks of a stripe from any k others."""

import collections
import contextlib
import logging
from collections.abc import Sequence

from p2pfs import errors, green, metrics
from p2pfs.content.stripes import codec
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.disks.blocks.direct_io import new_buffer
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.stripes.stripe import Stripe

log = logging.getLogger(__name__)

Blocks = dict[int, memoryview]
"""Verified blocks of a stripe, by position."""
Holders = Sequence[Sequence[str]]
"""The members to ask for each position, in order."""


def read_block(
    exchange: StripeExchange, stripe: Stripe, position: int, holders: Sequence[str], is_patient: bool
) -> memoryview | None:
    """Read a block from the first of its holders that delivers it."""
    view = new_buffer()
    for id in holders:
        try:
            return view[: exchange.get(id, stripe.blocks[position], view, is_patient)]
        except errors.P2pfsError as error:
            log.debug("no %s from %s: %s", CID(RAW, stripe.blocks[position]), exchange.cluster.name_of(id), error)
    return None


def gather(exchange: StripeExchange, stripe: Stripe, holders: Holders, blocks: Blocks, is_patient: bool) -> None:
    """Read into `blocks` until they suffice for a rebuild, or nothing is left to try. Leaves are read first."""
    untried = collections.deque(it for it, ids in enumerate(holders) if ids and it not in blocks)

    def read_one() -> None:
        while untried:
            position = untried.popleft()
            if (data := read_block(exchange, stripe, position, holders[position], is_patient)) is not None:
                blocks[position] = data
                return

    with contextlib.closing(green.Group("gather")) as group:
        for _ in range(stripe.needed - len(blocks)):
            group.spawn("read", read_one)
        group.join()  # every read has a timeout


def rebuild(exchange: StripeExchange, stripe: Stripe, blocks: Blocks, wanted: Sequence[int]) -> None:
    """Add the wanted blocks to those that `gather` has read. Raises NotFound if there are too few, and Corrupt."""
    missing = [it for it in wanted if it not in blocks]
    if missing and len(blocks) < stripe.needed:
        raise errors.NotFound(
            f"{len(blocks)} of the {len(stripe.blocks)} blocks of its stripe can be read; {stripe.needed} are needed"
        )
    if missing:
        sources = dict(sorted(blocks.items())[: stripe.needed])
        blocks.update(exchange.here.local.run(codec.rebuild, stripe, sources, missing))
        metrics.BLOCKS_DECODED.inc(len(missing))
