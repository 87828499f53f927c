"""Writes one stripe. Each leaf is sent at once and added to the parity, so that only the parity stays in memory.

So a leaf has a single copy until its stripe is written, and the store must not be acknowledged before that.
`coded_ingest.StripeJudge` then says whether the stripe is durable.
"""

import collections
import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2pfs import errors, green
from p2pfs.content.replicate import OnWrite
from p2pfs.content.stripes import codec
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.content.stripes.codec import ParityAccumulator
from p2pfs.content.stripes.rules.placement import Host, Topology, next_member
from p2pfs.content.stripes.rules.survival import Location, Locations, planned_survival
from p2pfs.disks.local_store import Block
from p2pfs.disks.set.stripe_disks import Placed, StripeBlock
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash, multihashes, shard_of
from p2pfs.formats.redundancy import Redundancy
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.protocol.block_verbs import MAX_LISTED_CIDS, MAX_RUN_BLOCKS
from p2pfs.protocol.wire import MAX_RUN


class Reserved(NamedTuple):
    """A block that has its position in a stripe, and is not written yet."""

    stripe: OpenStripe
    position: int
    block: Multihash
    data: memoryview


class OpenStripe:
    """A stripe that is being written by several greenlets."""

    def __init__(
        self, exchange: StripeExchange, topology: Topology, policy: Redundancy, on_write: OnWrite, cut: Multihash = b""
    ) -> None:
        """With `cut`, the pieces of that leaf take the place of leaves."""
        self.cut = cut
        self.topology = topology
        self._writable = topology.for_new_blocks()
        self.sizes: list[int] = []
        self.members: dict[Multihash, str] = {}
        """The member that has, or is being sent, each block. It is in the order of their positions."""
        self.parity = ParityAccumulator(policy)
        self.new_sizes: list[int] = []
        """The sizes of the leaves that their members did not have."""
        self.derived: dict[str, list[tuple[CID, int]]] = collections.defaultdict(list)
        """The parity blocks and pieces that each member did not have, with their age tokens.

        They are taken back if the stripe is given up. The token spares one that another store has renewed meanwhile.
        """
        self._unwritten = 0
        self._has_all_blocks = False
        self._exchange = exchange
        self.policy = policy
        self._on_write = on_write
        self._locations: dict[Multihash, set[Location]] = {}
        """Only what members have acknowledged."""
        self._failures: dict[str, errors.P2pfsError] = {}

    def reserve(self, leaf: Multihash, data: memoryview) -> Reserved:
        """Give a leaf the next position. This does not yield."""
        self.sizes.append(len(data))
        return self._reserve(leaf, data)

    def reserve_parity(self, parity: Sequence[Block]) -> list[Reserved]:
        """Like `reserve`. There is no parity, and no stripe, if two blocks would be equal, as with zeros.

        Equal blocks have one address, so one file could count for two positions, and its loss would cost both.
        """
        self._has_all_blocks = True
        if len({block for block, _ in parity} - self.members.keys()) < len(parity):
            return []
        return [self._reserve(block, data) for block, data in parity]

    def _reserve(self, block: Multihash, data: memoryview) -> Reserved:
        self._unwritten += 1
        self._assign(block)
        return Reserved(self, len(self.members) - 1, block, data)

    @property
    def is_written(self) -> bool:
        """Whether the parity is known, and the writes of all blocks have ended."""
        return self._has_all_blocks and not self._unwritten

    def result(self) -> tuple[Stripe, Locations] | None:
        """Return the stripe and where its written blocks are, or None if it has no parity."""
        if len(self.members) == len(self.sizes):
            return None
        stripe = Stripe(self.policy, tuple(self.members), tuple(self.sizes), self.cut)
        return stripe, [self._locations.get(block, set()) for block in stripe.blocks]

    @property
    def met_full_disk(self) -> bool:
        """Whether a lack of space explains a written stripe that has fewer disks than blocks."""
        if self._failures:
            return all(isinstance(error, errors.NoSpace) for error in self._failures.values())
        members = list(self.members.values())
        return all(members) and planned_survival(self._writable, self.policy, members).disks == self.policy.parity

    def _assign(self, block: Multihash) -> str:
        """Choose the best member that has not failed. Returns the empty string if there is none.

        This does not yield, and blocks that are still being sent count as placed. Two concurrent writes would
        otherwise choose the same least used member.
        """
        cluster = self._exchange.cluster
        taken = [id for other, id in self.members.items() if id and other != block]
        choices: list[Callable[[Host], bool]] = [
            lambda host: host.is_usable and host.id not in self._failures and not cluster.is_avoided(host.id),
            lambda host: host.is_reachable and host.id not in self._failures,
        ]
        members = (
            next_member(self._writable, self.policy.parity, shard_of(block), taken, is_allowed)
            for is_allowed in choices
        )
        self.members[block] = next(filter(None, members), "")
        return self.members[block]

    def write(self, reserved: Reserved, outcome: Placed | errors.P2pfsError | None = None) -> None:
        """Store a block on its member, or on the next best. `outcome` is that of an attempt in a batch.

        Raises NoSpace or TooFewNodes for a leaf. Missing parity shows in the locations, by which the stripe is judged.
        """
        _, position, block, data = reserved
        id = self.members[block]
        while id and isinstance(outcome := outcome or self._try_put(id, reserved), errors.P2pfsError):
            self._failures[id], outcome = outcome, None
            id = self._assign(block)
        is_data = position < len(self.sizes)
        if isinstance(outcome, Placed):
            self._locations[block] = {Location(id, outcome.disk)}
            if outcome.token is not None:  # the member did not have it
                self._on_write(CID(RAW, block), id, outcome.token)
                if is_data:
                    self.new_sizes.append(len(data))
                if not is_data or self.cut:
                    self.derived[id].append((CID(RAW, block), outcome.token))
        elif is_data:
            raise self._error(block)
        self._unwritten -= 1

    def _try_put(self, id: str, reserved: Reserved) -> Placed | errors.P2pfsError:
        return self._exchange.put_many(id, [self.for_member(reserved)], self._exchange.cluster.is_avoided(id))[0]

    def for_member(self, reserved: Reserved) -> StripeBlock:
        """Return a block with the earlier ones of this stripe that its member has."""
        own = [block for block, member in self.members.items() if member == self.members[reserved.block]]
        earlier = own[: own.index(reserved.block)]
        return StripeBlock(reserved.block, reserved.data, earlier, self._has_all_blocks and own[-1] == reserved.block)

    def _error(self, leaf: Multihash) -> errors.P2pfsError:
        reasons = "; ".join(f"{self._exchange.cluster.name_of(id)}: {error}" for id, error in self._failures.items())
        is_full = any(isinstance(error, errors.NoSpace) for error in self._failures.values())
        return (errors.NoSpace if is_full else errors.TooFewNodes)(f"no node took {CID(RAW, leaf)} ({reasons})")


# --- batches ------------------------------------------------------------------------------------------
# Writes several leaves of open stripes at once: one job computes the parity, and each member gets one request.

def with_parity(
    exchange: StripeExchange, hash_code: int, leaves: Sequence[Reserved], short: Sequence[OpenStripe] = ()
) -> list[Reserved]:
    """Return the leaves, and the parity of the stripes that they fill or that end `short`."""
    blocks = list(leaves)
    for stripe, parity in exchange.here.local.run(_encode, hash_code, leaves, short).items():
        blocks += stripe.reserve_parity(parity)
    return blocks


def pieces_with_parity(
    exchange: StripeExchange, hash_code: int, stripes: Sequence[OpenStripe], leaves: Sequence[memoryview]
) -> list[Reserved]:
    """Like `with_parity`, for the new stripes of cut leaves."""
    def encode() -> list[list[Block]]:
        cuts = [codec.cut(it.cut, leaf, it.policy, it.parity) for it, leaf in zip(stripes, leaves, strict=True)]
        hashes = iter(multihashes(hash_code, [data for contents in cuts for data in contents]))
        return [[(next(hashes), data) for data in contents] for contents in cuts]

    blocks: list[Reserved] = []
    for stripe, own in zip(stripes, exchange.here.local.run(encode), strict=True):
        blocks += (stripe.reserve(*it) for it in own[: stripe.policy.data])
        blocks += stripe.reserve_parity(own[stripe.policy.data :])
    return blocks


def write_all(exchange: StripeExchange, blocks: Sequence[Reserved]) -> None:
    """Store the blocks on their members. Raises NoSpace, TooFewNodes."""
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
        size = sum(len(it.data) for it in request)
        return len(request) <= MAX_RUN_BLOCKS and named <= MAX_LISTED_CIDS and size <= MAX_RUN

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
