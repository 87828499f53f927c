"""Writes several leaves of open stripes at once: one job computes the parity, and each member gets one request."""

from __future__ import annotations

import collections
import functools
from collections.abc import Sequence

from p2pfs import green
from p2pfs.core.ipld.multihash import multihashes
from p2pfs.core.protocol.stripe_messages import MAX_NAMED, MAX_PLACED
from p2pfs.core.protocol.wire import MAX_RUN
from p2pfs.node.stripes import codec
from p2pfs.node.stripes.block_exchange import StripeExchange
from p2pfs.node.stripes.open_stripe import OpenStripe, Reserved
from p2pfs.node.transfer.local_store import Block
from p2pfs.store.disks.stripe_disks import Placed


def write_batch(
    exchange: StripeExchange, hash_code: int, leaves: Sequence[Reserved], short: Sequence[OpenStripe] = ()
) -> None:
    """Store leaves, and the parity of the stripes that they fill or that end `short`. Raises NoSpace, TooFewNodes."""
    blocks = list(leaves)
    for stripe, parity in exchange.here.local.run(_encode, hash_code, leaves, short).items():
        blocks += stripe.reserve_parity(parity)
    _send_all(exchange, blocks)


def write_pieces(
    exchange: StripeExchange, hash_code: int, stripes: Sequence[OpenStripe], leaves: Sequence[memoryview]
) -> None:
    """Like `write_batch`, for the new stripes of cut leaves."""
    def encode() -> list[list[Block]]:
        cuts = [codec.cut(it.cut, leaf, it.policy, it.parity) for it, leaf in zip(stripes, leaves, strict=True)]
        hashes = iter(multihashes(hash_code, [data for contents in cuts for data in contents]))
        return [[(next(hashes), data) for data in contents] for contents in cuts]

    blocks: list[Reserved] = []
    for stripe, own in zip(stripes, exchange.here.local.run(encode), strict=True):
        blocks += (stripe.reserve(*it) for it in own[: stripe.policy.data])
        blocks += stripe.reserve_parity(own[stripe.policy.data :])
    _send_all(exchange, blocks)


def _send_all(exchange: StripeExchange, blocks: Sequence[Reserved]) -> None:
    green.run_all("place", [functools.partial(_send, exchange, it) for it in _requests(exchange, blocks)])


def _encode(hash_code: int, leaves: Sequence[Reserved], short: Sequence[OpenStripe]) -> dict[OpenStripe, list[Block]]:
    complete = [*short, *(it.stripe for it in leaves if it.stripe.parity.add(it.position, it.data))]
    parity = {stripe: stripe.parity.blocks() for stripe in complete}
    hashes = iter(multihashes(hash_code, [data for blocks in parity.values() for data in blocks]))
    return {stripe: [(next(hashes), data) for data in blocks] for stripe, blocks in parity.items()}


def _requests(exchange: StripeExchange, blocks: Sequence[Reserved]) -> list[list[Reserved]]:
    """Group the blocks by member, as far as a request can hold them."""
    def fits(request: list[Reserved]) -> bool:
        named = sum(1 + len(it.stripe.for_member(it).earlier) for it in request)
        return len(request) <= MAX_PLACED and named <= MAX_NAMED and sum(len(it.data) for it in request) <= MAX_RUN

    by_member: dict[str, list[Reserved]] = collections.defaultdict(list)
    for it in blocks:
        by_member[it.stripe.members[it.block]].append(it)
    requests = [by_member.pop(exchange.cluster.id)] if exchange.cluster.id in by_member else []
    for id, own in by_member.items():
        is_joined = bool(id) and not exchange.cluster.is_avoided(id)
        requests.append(own[:1])
        for it in own[1:]:
            if is_joined and fits([*requests[-1], it]):
                requests[-1].append(it)
            else:
                requests.append([it])
    return requests


def _send(exchange: StripeExchange, blocks: list[Reserved]) -> None:
    first = blocks[0]
    if len(blocks) == 1:
        first.stripe.write(first)
        return
    sent = [it.stripe.for_member(it) for it in blocks]
    outcomes = exchange.put_many(first.stripe.members[first.block], sent, is_patient=False)
    # Record the written blocks before a failed one can raise, so that a rollback knows them.
    retries = []
    for it, outcome in zip(blocks, outcomes, strict=True):
        if isinstance(outcome, Placed):
            it.stripe.write(it, outcome)
        else:
            retries.append(functools.partial(it.stripe.write, it, outcome))
    green.run_all("retry", retries)
