"""Puts cut leaves together from their pieces. Only the leaf is hashed, which verifies every byte once."""

from __future__ import annotations

import collections
import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Mapping, Sequence

from p2pfs import errors, green
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.multihash import Multihash, match_each
from p2pfs.core.protocol.stripe_messages import MAX_PLACED
from p2pfs.core.stripes.pieces import header_bytes
from p2pfs.core.stripes.placement import Topology, place
from p2pfs.core.stripes.stripe import Stripe
from p2pfs.node.stripes.block_exchange import StripeExchange
from p2pfs.node.stripes.local_stripes import LocalStripes
from p2pfs.node.transfer.slots import lay_out


class JoinedLeaf:
    """One read of a cut leaf into the start of a view. It tries each piece only where it belongs."""

    def __init__(self, exchange: StripeExchange, topology: Topology | None, stripe: Stripe, view: memoryview) -> None:
        """Without a `topology`, all pieces are on this node."""
        self.stripe = stripe
        self.length = stripe.leaf_sizes[0]
        self._view = view
        self._header = header_bytes(stripe.cut)
        self._starts = [0, *itertools.accumulate(it - self._header for it in stripe.data_sizes)]
        me = exchange.cluster.id
        members = (topology and place(topology, stripe)[: stripe.needed]) or [me] * stripe.needed
        self.missing = {
            it: "" if topology and not topology.hosts[id].is_reachable else id for it, id in enumerate(members)
        }
        """The member of each piece that is still to be read."""
        self.local = {stripe.blocks[position]: position for position, id in enumerate(members) if id == me}
        """The pieces that belong on this node."""

    @property
    def is_complete(self) -> bool:
        """Whether it has all pieces."""
        return not self.missing

    @property
    def content(self) -> memoryview:
        """The leaf, unverified."""
        return self._view[: self.length]

    def add(self, position: int, piece: memoryview) -> None:
        """Copy a piece to its place, if it fits."""
        if len(piece) == self.stripe.data_sizes[position] and self.length <= len(self._view):
            self._view[self._starts[position] : self._starts[position + 1]] = piece[self._header :]
            self.missing.pop(position, None)


def read_local(here: LocalStripes, leaves: Collection[JoinedLeaf]) -> None:
    """Read the pieces that belong on this node. A leaf that several readers want is read once. It blocks."""
    def add(piece: Multihash, data: memoryview) -> None:
        for leaf in leaves:
            if piece in leaf.local:
                leaf.add(leaf.local[piece], data)

    here.read_pieces(dict.fromkeys(tuple(it.local) for it in leaves), add)


def read_remote(exchange: StripeExchange, leaves: Collection[JoinedLeaf]) -> None:
    """Read the other pieces of the leaves that they can complete, as far as that goes well, in runs."""
    def read(id: str, pieces: list[tuple[JoinedLeaf, int]]) -> None:
        with contextlib.suppress(errors.P2pfsError), exchange.here.buffers.borrowed() as buffer:
            while pieces:
                sizes = [leaf.stripe.data_sizes[position] for leaf, position in pieces[:MAX_PLACED]]
                slots = [
                    (CID(RAW, leaf.stripe.blocks[position]), buffer[start : start + size])
                    for (leaf, position), size, (_, start) in zip(pieces, sizes, lay_out(sizes, 1), strict=False)
                ]
                for (_, view), length in zip(slots, exchange.get_run(id, slots), strict=True):
                    leaf, position = pieces.pop(0)
                    leaf.add(position, view[:length])

    cluster = exchange.cluster
    by_member: dict[str, list[tuple[JoinedLeaf, int]]] = collections.defaultdict(list)
    for leaf in leaves:
        if all(id not in ("", cluster.id) and not cluster.is_avoided(id) for id in leaf.missing.values()):
            for position, id in leaf.missing.items():
                by_member[id].append((leaf, position))
    green.run_all("pieces", [functools.partial(read, *it) for it in by_member.items()])


def join_all(exchange: StripeExchange, leaves: Sequence[tuple[Stripe, memoryview]]) -> list[int]:
    """Read cut leaves into their views, unverified, and return their lengths: 0 for one that lacks a piece."""
    topology = exchange.topology_unless_alone()
    joined = [JoinedLeaf(exchange, topology, *it) for it in leaves]
    if any(it.local for it in joined):
        exchange.here.local.run(read_local, exchange.here, joined)
    read_remote(exchange, joined)
    return [it.length * it.is_complete for it in joined]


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

    def finish(keys: Sequence[int]) -> None:
        complete = {key: (it.stripe.cut, it.content) for key in keys if (it := joined[key]).is_complete}
        for key in itertools.compress(complete, match_each(list(complete.values()))):
            use(key, joined[key].content)

    here, topology, joined = exchange.here, exchange.topology_unless_alone(), dict[int, JoinedLeaf]()
    here.local.run(begin)
    if rest := [key for key, it in joined.items() if not it.is_complete]:
        with contextlib.suppress(errors.DeadlinePassed), green.deadline(timeout_s, "the pieces of leaves"):
            read_remote(exchange, [joined[key] for key in rest])
        here.local.run(finish, rest)
    return set(joined)
