"""Rebuilds blocks of a stripe from any k others."""

import collections
import contextlib
import functools
import logging
from collections.abc import Sequence
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.base.batched import batched_by_weight
from p2pfs.content.stripes import codec
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.disks.blocks.direct_io import new_buffer
from p2pfs.disks.device_reads import whole_pages
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.protocol.block_verbs import MAX_RUN_BLOCKS
from p2pfs.protocol.wire import MAX_RUN

log = logging.getLogger(__name__)

Blocks = dict[int, memoryview]
"""Verified blocks of a stripe, by position."""
Holders = Sequence[Sequence[str]]
"""The members to ask for each position, in order."""


class Source(NamedTuple):
    """A block, and the member to read it from."""

    member: str
    block: Multihash
    size: int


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


def read_unverified(exchange: StripeExchange, wanted: Sequence[Source]) -> dict[Source, memoryview]:
    """Read blocks so that neighbours share a seek and a request. Those that meet any difficulty are left out."""
    def read_from(id: str, sources: list[Source]) -> None:
        is_local = id == exchange.cluster.id
        with contextlib.suppress(errors.P2pfsError, DiskStalled):
            for some in [sources] if is_local else batched_by_weight(sources, _share_of_run, 1):
                slots = [(it.block, new_buffer()[: it.size]) for it in some]
                lengths = (
                    exchange.here.local.read_many(slots) if is_local
                    else exchange.get_run(id, [(CID(RAW, block), view) for block, view in slots], is_patient=True)
                )
                for source, (_, view), length in zip(some, slots, lengths, strict=True):
                    if length == source.size:
                        found[source] = view

    found: dict[Source, memoryview] = {}
    by_member: dict[str, list[Source]] = collections.defaultdict(list)
    for it in wanted:
        by_member[it.member].append(it)
    green.run_all("read", [functools.partial(read_from, *it) for it in by_member.items()])
    return found


def _share_of_run(source: Source) -> float:
    return max(1 / MAX_RUN_BLOCKS, whole_pages(source.size) / MAX_RUN)


def derive(stripe: Stripe, unverified: Blocks, wanted: Sequence[int]) -> Blocks:
    """Return those wanted blocks that are among these or follow from them. Only they are verified. It blocks."""
    blocks = {it: unverified[it] for it in wanted if it in unverified and matches(stripe.blocks[it], unverified[it])}
    if len(unverified) >= stripe.needed:
        sources = dict(sorted(unverified.items())[: stripe.needed])
        with contextlib.suppress(errors.Corrupt):  # `gather` finds the source that is to blame
            blocks |= (decoded := codec.rebuild(stripe, sources, [it for it in wanted if it not in unverified]))
            metrics.BLOCKS_DECODED.inc(len(decoded))
    return blocks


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
