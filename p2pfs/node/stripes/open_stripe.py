"""Writes one stripe. Each leaf is sent at once and added to the parity, so that only the parity stays in memory."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash, shard_of
from p2pfs.core.redundancy import Redundancy
from p2pfs.core.stripes.placement import Host, Topology, next_member
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.core.stripes.survival import Location, Locations
from p2pfs.node.stripes.codec import ParityAccumulator
from p2pfs.node.stripes.exchange import StripeExchange
from p2pfs.node.transfer.replicate import OnWrite


class OpenStripe:
    """A stripe that is being written by several greenlets."""

    def __init__(self, exchange: StripeExchange, topology: Topology, policy: Redundancy, on_write: OnWrite) -> None:
        self.topology = topology
        self.sizes: list[int] = []
        self.members: dict[Multihash, str] = {}
        """The member that has, or is being sent, each block. It is in the order of their positions."""
        self.unwritten = 0
        """The number of leaves between `reserve` and the end of `write_leaf`."""
        self._exchange = exchange
        self._policy = policy
        self._on_write = on_write
        self._parity = ParityAccumulator(policy)
        self._parity_lock = green.Semaphore(1)
        self._locations: dict[Multihash, set[Location]] = {}
        self._failures: dict[str, errors.P2pfsError] = {}

    def reserve(self, leaf: Multihash, size: int) -> None:
        """Give a leaf the next position. This does not yield."""
        self.sizes.append(size)
        self.unwritten += 1
        self._assign(leaf)

    def write_leaf(self, leaf: Multihash, data: memoryview) -> bool:
        """Store a reserved leaf, and return whether it is new. Raises NoSpace, TooFewNodes."""
        with self._parity_lock:
            self._exchange.here.local.run(self._parity.add, list(self.members).index(leaf), data)
        is_new = self._write(leaf, data)
        self.unwritten -= 1
        return is_new

    def write_parity(self, hash_code: int) -> tuple[Stripe, Locations] | None:
        """Store the parity of the written leaves. Returns None if two blocks would be equal, as with zeros."""
        local, rows = self._exchange.here.local, range(self._policy.parity)
        parity = dict(local.run(lambda: [self._parity.block(row, hash_code) for row in rows]))
        if len(parity.keys() - self.members.keys()) < len(rows):
            return None

        def write(block: Multihash) -> None:
            with contextlib.suppress(errors.P2pfsError):  # the caller judges the stripe by its locations
                self._write(block, parity[block])

        with contextlib.closing(green.Group("parity")) as group:
            for block in parity:
                self._assign(block)
                group.spawn("put", write, block)
            group.join()  # every write has a timeout
        stripe = Stripe(self._policy, tuple(self.members), tuple(self.sizes))
        return stripe, [self._locations.get(block, set()) for block in stripe.blocks]

    def _assign(self, block: Multihash) -> str:
        """Choose the best member that has not failed. Returns the empty string if there is none."""
        cluster, taken = self._exchange.cluster, [id for it, id in self.members.items() if id and it != block]
        choices: list[Callable[[Host], bool]] = [
            lambda it: it.is_usable and it.id not in self._failures and not cluster.is_avoided(it.id),
            lambda it: it.is_reachable and it.id not in self._failures,
        ]
        members = (next_member(self.topology, self._policy.parity, shard_of(block), taken, it) for it in choices)
        self.members[block] = next(filter(None, members), "")
        return self.members[block]

    def _write(self, block: Multihash, data: memoryview) -> bool:
        id = self.members[block]
        while id:
            earlier = dict(list(self.members.items())[: list(self.members).index(block)])
            try:
                placed = self._exchange.put(id, block, data, earlier, self._exchange.cluster.is_avoided(id))
            except errors.P2pfsError as error:
                self._failures[id] = error
                id = self._assign(block)
                continue
            self._locations[block] = {Location(id, placed.disk)}
            if placed.token is not None:
                self._on_write(CID(RAW, block), id, placed.token)
            return placed.token is not None
        reasons = "; ".join(f"{self._exchange.cluster.name_of(id)}: {error}" for id, error in self._failures.items())
        is_full = any(isinstance(error, errors.NoSpace) for error in self._failures.values())
        raise (errors.NoSpace if is_full else errors.TooFewNodes)(f"no node took {CID(RAW, block)} ({reasons})")
