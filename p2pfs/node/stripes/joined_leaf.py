"""Puts cut leaves together from their pieces. Only the leaf is hashed, which verifies every byte once."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash, all_match_sha256, matches
from p2pfs.core.stripes.pieces import header_bytes
from p2pfs.core.stripes.placement import Topology, place
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.node.stripes.block_exchange import StripeExchange
from p2pfs.node.stripes.local_stripes import LocalStripes


class JoinedLeaf:
    """One read of a cut leaf into the start of a view. It tries each piece only where it belongs."""

    def __init__(self, exchange: StripeExchange, topology: Topology | None, stripe: Stripe, view: memoryview) -> None:
        """Without a `topology`, all pieces are on this node."""
        self.stripe = stripe
        self.length = stripe.leaf_sizes[0]
        self._exchange = exchange
        self._view = view
        self._header = header_bytes(stripe.cut)
        self._starts = [0, *itertools.accumulate(it - self._header for it in stripe.data_sizes)]
        me = exchange.cluster.id
        members = (topology and place(topology, stripe)[: stripe.needed]) or [me] * stripe.needed
        self._missing = {
            it: "" if topology and not topology.hosts[id].is_reachable else id for it, id in enumerate(members)
        }
        """The member of each piece that is still to be read."""
        self.local = {stripe.blocks[position]: position for position, id in enumerate(members) if id == me}
        """The pieces that belong on this node."""

    @property
    def is_complete(self) -> bool:
        """Whether it has all pieces."""
        return not self._missing

    @property
    def content(self) -> memoryview:
        """The leaf, unverified."""
        return self._view[: self.length]

    def add(self, position: int, piece: memoryview) -> None:
        """Copy a piece to its place, if it fits."""
        if len(piece) == self.stripe.data_sizes[position] and self.length <= len(self._view):
            self._view[self._starts[position] : self._starts[position + 1]] = piece[self._header :]
            self._missing.pop(position, None)

    def read_remote(self) -> None:
        """Read the pieces that belong on other members. Raises P2pfsError unless that completes the leaf."""
        def read(position: int, id: str) -> None:
            with exchange.here.buffers.borrowed() as buffer:
                self.add(position, buffer[: exchange.get_unverified(id, self.stripe.blocks[position], buffer)])

        exchange, cluster = self._exchange, self._exchange.cluster
        if all(id not in ("", cluster.id) and not cluster.is_avoided(id) for id in self._missing.values()):
            green.run_all("piece", [functools.partial(read, *it) for it in self._missing.items()])
        if self._missing:
            raise errors.NotFound(f"a piece of {CID(RAW, self.stripe.cut)} is not where it belongs")


def read_local(here: LocalStripes, leaves: Collection[JoinedLeaf]) -> None:
    """Read the pieces that belong on this node. A leaf that several readers want is read once. It blocks."""
    def add(piece: Multihash, data: memoryview) -> None:
        for leaf in leaves:
            if piece in leaf.local:
                leaf.add(leaf.local[piece], data)

    here.read_pieces(dict.fromkeys(tuple(it.local) for it in leaves), add)


def read_together(
    exchange: StripeExchange, leaves: Mapping[int, tuple[Multihash, memoryview]],
    use: Callable[[int, memoryview], None], timeout_s: float,
) -> set[int]:
    """See `StripeSource.read_cut`. This takes one job on a single machine, and otherwise two."""
    def begin() -> None:
        for key, (leaf, view) in leaves.items():
            if (stripes := here.find(leaf)) and stripes[0].cut == leaf:
                joined[key] = JoinedLeaf(exchange, topology, stripes[0], view)
        read_local(here, joined.values())
        finish(list(joined))

    def read_remote(leaf: JoinedLeaf) -> None:
        with contextlib.suppress(errors.P2pfsError):
            leaf.read_remote()

    def finish(keys: Sequence[int]) -> None:
        complete = {key: (it.stripe.cut, it.content) for key in keys if (it := joined[key]).is_complete}
        are_valid = all_match_sha256(list(complete.values()))
        for key, (leaf, content) in complete.items():
            if are_valid or matches(leaf, content):
                use(key, content)

    here, topology, joined = exchange.here, exchange.topology_unless_alone(), dict[int, JoinedLeaf]()
    here.local.run(begin)
    if rest := [key for key, it in joined.items() if not it.is_complete]:
        with contextlib.closing(green.Group("pieces")) as group:
            for key in rest:
                group.spawn("read", read_remote, joined[key])
            group.join(timeout_s)
        here.local.run(finish, rest)
    return set(joined)
