"""Reads a block of a stripe from the member where it belongs, or else rebuilds it."""

import collections
import contextlib
import functools
import itertools
import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence, Set

from p2pfs import errors, green
from p2pfs.content.buffer_slots import RUN_BUFFERS, lay_out
from p2pfs.content.fetch_block import FromParity, Holder
from p2pfs.content.stripes import codec
from p2pfs.content.stripes.block_exchange import StripeExchange
from p2pfs.content.stripes.local_stripes import LocalStripes
from p2pfs.content.stripes.map_loader import MapLoader
from p2pfs.content.stripes.rebuild import Blocks, gather, rebuild
from p2pfs.content.stripes.rules.placement import Topology, place
from p2pfs.content.stripes.rules.survival import Locations, survival_of
from p2pfs.disks.blocks.direct_io import SpareBuffers, new_buffer
from p2pfs.disks.local_store import Block
from p2pfs.disks.set.disk_queue import DiskStalled
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.formats.stripes.pieces import header_bytes
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.protocol.block_verbs import MAX_RUN_BLOCKS

log = logging.getLogger(__name__)

CONCURRENT_REBUILDS = 4
"""Each holds up to k+m blocks."""
CACHED_LEAVES = 16
CACHE_S = 5.0
"""The leaves of a rebuild are kept this long, because a reader soon wants the others too."""
LOCATE_TIMEOUT_S = 10.0
CUTS_S = 3.0
"""How long the members get to say whether a leaf that none of them has is cut."""
UNREACHABLE_TIMEOUT_S = 3.0
"""How long a read that would otherwise fail waits for the members that count as down."""


class StripeReader:
    """The `StripeSource` of `content/fetch_block.py`. A healthy read decodes nothing."""

    def __init__(self, exchange: StripeExchange, loader: MapLoader) -> None:
        self._loader = loader
        self._exchange = exchange
        self._slots = green.Semaphore(CONCURRENT_REBUILDS)
        self._parity_buffers = SpareBuffers(2)
        self._running: dict[Stripe, green.Event] = {}
        self._cache: collections.OrderedDict[Multihash, tuple[float, memoryview]] = collections.OrderedDict()

    def stripes_of(self, block: Multihash) -> list[Stripe]:
        """Return the known stripes that contain a block, the live ones first."""
        return self._exchange.here.stripes_of([block])[0]

    def learn_cuts(self, leaf: Multihash) -> bool:
        """See `StripeSource.learn_cuts`."""
        cluster, cid = self._exchange.cluster, CID(RAW, leaf)
        ids = [it.member.id for it in cluster.live_peers() if it.member.cuts]
        answers = cluster.ask_peers(lambda it: it.cuts_of(cid), CUTS_S, ids).results.values()
        named = dict.fromkeys(it for answer in answers for it in answer if it.cut == leaf)
        # False ones would displace the true one, and members would keep them alive for each other.
        self._exchange.here.recent_cuts.add(stripes := [*itertools.islice(self.genuine(named), 1)])
        return bool(stripes)

    def await_stripe(self, block: Multihash) -> None:
        """See `StripeSource.await_stripe`."""
        self._loader.await_index(lambda: self.stripes_of(block))
        if not self._loader.is_loaded and not self.stripes_of(block):
            raise errors.Unready("a block may be in a stripe, and the stripes are still being indexed; try again")

    def rebuildable(
        self, blocks: Sequence[Multihash], mode: str = "check", among: Set[str] | None = None
    ) -> set[Multihash]:
        """Return the blocks of which a known stripe has enough blocks `among` the members. `mode` is that of LOCATE."""
        if not (stripes := {it for row in self._exchange.here.stripes_of(blocks) for it in row}):
            return set()
        topology = self._exchange.topology()
        topology = topology if among is None else topology.without(topology.hosts.keys() - among)
        located = self._exchange.locate(topology, stripes, mode)
        readable = (it for it in stripes if survival_of(topology, it.policy, located.of(it)).disks >= 0)
        return {leaf for stripe in self.genuine(readable) for leaf in stripe.leaves}.intersection(blocks)

    def genuine(self, stripes: Iterable[Stripe]) -> Iterator[Stripe]:
        """Leave out the stripes that their cut leaf does not give.

        Unless a live record or this node says that it does, the leaf is read and cut again.
        """
        here, stripes = self._exchange.here, list(stripes)
        unproven = {it for it in stripes if it.cut and it not in here.proven_cuts.get(it.cut)}
        unproven -= here.live_among(unproven)
        return (it for it in stripes if it not in unproven or self._prove(it))

    def _prove(self, stripe: Stripe) -> bool:
        here, view = self._exchange.here, new_buffer()
        try:
            leaf = view[: self._join_verified(self._exchange.topology(), stripe, view)]
        except (errors.NotFound, errors.Corrupt):
            return False
        if is_genuine := here.local.run(codec.is_cut_from, stripe, leaf):
            here.proven_cuts.add([stripe])
        return is_genuine

    def holders(self, blocks: Sequence[Multihash]) -> dict[Multihash, Holder]:
        """See `StripeSource.holders`."""
        here = self._exchange.here
        if not here.may_know_stripes or (self._exchange.cluster.size == 1 and not here.may_know_cuts):
            return {}
        return here.local.run(self._find_holders, self._exchange.topology_unless_alone(), blocks)

    def _find_holders(self, topology: Topology | None, blocks: Sequence[Multihash]) -> dict[Multihash, Holder]:
        here, me = self._exchange.here, self._exchange.cluster.id
        if topology is None:  # one query for each stripe is less than one on each disk
            missing = set(blocks)
        else:
            here.local.store.prefetch(blocks)
            missing = {block for block in blocks if not here.is_indexed(block)}
        holders: dict[Multihash, Holder] = {}
        for block in blocks:
            if block not in missing or not (stripes := here.find(block)):
                continue
            if (stripe := stripes[0]).cut == block:
                holders[block] = stripe
                continue
            members = place(topology, stripe) if topology else []
            reachable = {id for id in members if topology and topology.hosts[id].is_reachable} - {me}
            placed = zip(stripe.blocks, members, strict=False)
            remote = {it: id for it, id in placed if it in missing and id in reachable}
            holders |= remote
            if me in members[stripe.needed :] and not stripe.cut and set(stripe.data).issubset(blocks):
                holders |= self._spare_one(stripe, members.index(me, stripe.needed), missing, remote)
            missing.difference_update(stripe.blocks)
        return holders

    def _spare_one(
        self, stripe: Stripe, parity: int, missing: set[Multihash], remote: Mapping[Multihash, str]
    ) -> dict[Multihash, Holder]:
        """Let this node's parity replace a leaf: the one that is out of reach, or else any that is not here."""
        absent = sorted((it for it in stripe.data if it in missing), key=remote.__contains__)
        if not absent or not self._exchange.here.is_indexed(stripe.blocks[parity]):
            return {}
        return {absent[0]: FromParity(stripe, stripe.data.index(absent[0]), parity)}

    def rebuild_into(self, source: FromParity, leaves: Mapping[Multihash, memoryview], view: memoryview) -> int:
        """See `StripeSource.rebuild_into`."""
        here, (stripe, leaf, parity) = self._exchange.here, source
        sources = {position: leaves[it] for position, it in enumerate(stripe.data) if position != leaf and it in leaves}
        if len(sources) < stripe.needed - 1:
            return 0
        with contextlib.suppress(errors.P2pfsError, DiskStalled), self._parity_buffers.borrowed() as buffer:
            (length,) = here.local.store.read_many([(stripe.blocks[parity], buffer)])
            if isinstance(length, int) and stripe.sizes[leaf] <= len(view):
                codec.compute(stripe, sources | {parity: buffer[:length]}, leaf, view[: stripe.sizes[leaf]])
                return stripe.sizes[leaf]
            if isinstance(length, errors.Corrupt):  # it is quarantined now, and the audit replaces it
                log.warning("%s", length)
        return 0

    def read_from(self, member: str, slots: Sequence[tuple[CID, memoryview]]) -> list[int]:
        """See `StripeSource.read_from`."""
        return self._exchange.get_run(member, slots)

    def join(self, leaves: Sequence[tuple[Stripe, memoryview]]) -> list[int]:
        """See `StripeSource.join`."""
        return join_all(self._exchange, leaves)

    def read(self, block: Multihash, view: memoryview) -> int | None:
        """See `StripeSource.read`."""
        if not (stripes := self.stripes_of(block)):
            return None
        topology, failure = self._exchange.topology(), None
        if stripes[0].cut == block:
            with contextlib.suppress(errors.P2pfsError), view[: self.join([(stripes[0], view)])[0]] as data:
                if len(data) and self._exchange.here.local.run(matches, block, data):
                    return len(data)
        for stripe in (it for it in stripes if it.cut != block):
            if stripe in self._running or block in self._cache:
                break
            for id in self._expected_holders(topology, stripe)[stripe.blocks.index(block)]:
                if id != self._exchange.cluster.id:  # the caller has tried this node, whose store needs a larger view
                    with contextlib.suppress(errors.P2pfsError):
                        return self._exchange.get(id, block, view, is_patient=False)
        for stripe in stripes:
            try:
                if stripe.cut == block:
                    return self._join_verified(topology, stripe, view)
                data = self._cached_or_rebuilt(topology, stripe, block)
            except (errors.NotFound, errors.Corrupt) as error:
                failure = failure or error
            else:
                view[: len(data)] = data
                return len(data)
        raise errors.NotFound(str(failure))

    def _join_verified(self, topology: Topology, stripe: Stripe, view: memoryview) -> int:
        """Read a cut leaf from verified or rebuilt pieces, which also finds the copy that was corrupt."""
        joined = JoinedLeaf(self._exchange, topology, stripe, view)
        with self._slots:
            blocks = self._rebuild(topology, stripe)
        for position in range(stripe.needed):
            joined.add(position, blocks[position])
        if not joined.is_complete or not self._exchange.here.local.run(matches, stripe.cut, joined.content):
            raise errors.Corrupt(f"{CID(RAW, stripe.cut)} does not follow from its pieces")
        return joined.length

    def _expected_holders(self, topology: Topology, stripe: Stripe) -> list[list[str]]:
        cluster = self._exchange.cluster
        members = place(topology, stripe) or [cluster.id] * len(stripe.blocks)
        return [[id] if topology.hosts[id].is_reachable and not cluster.is_avoided(id) else [] for id in members]

    def _cached_or_rebuilt(self, topology: Topology, stripe: Stripe, block: Multihash) -> memoryview:
        while running := self._running.get(stripe):
            running.wait()  # a rebuild has timeouts of its own
        if block in self._cache:
            return self._cache[block][1]
        done = self._running[stripe] = green.Event()
        try:
            with self._slots:
                blocks = self._rebuild(topology, stripe, stripe.blocks.index(block))
            for position, leaf in enumerate(stripe.data):
                if position in blocks:
                    self._cache[leaf] = time.monotonic() + CACHE_S, blocks[position]
            self.trim_cache()
            return blocks[stripe.blocks.index(block)]
        finally:
            del self._running[stripe]
            done.set()

    def _rebuild(self, topology: Topology, stripe: Stripe, position: int | None = None) -> Blocks:
        """Return the block at a position that its member did not deliver, or else all data blocks."""
        exchange, holders = self._exchange, self._expected_holders(topology, stripe)
        blocks = {index: self._cache[it][1] for index, it in enumerate(stripe.blocks) if it in self._cache}
        if position is not None:
            holders[position] = []
        gather(exchange, stripe, holders, blocks, is_patient=False)
        if len(blocks) < stripe.needed:  # the blocks are not in place, or the members are slow
            locations = exchange.locate(topology, [stripe], timeout_s=LOCATE_TIMEOUT_S).of(stripe)
            gather(exchange, stripe, _members_of(locations), blocks, True)
        if len(blocks) < stripe.needed and position not in blocks:  # a restarted member counts as dead for a moment
            down = [id for id, host in topology.hosts.items() if not host.is_reachable]
            located = exchange.ask([(id, it) for id in down for it in stripe.blocks], "check", UNREACHABLE_TIMEOUT_S)
            gather(exchange, stripe, _members_of(located.of(stripe)), blocks, True)
        data = range(stripe.needed if position is None or len(blocks) >= stripe.needed else 0)
        rebuild(exchange, stripe, blocks, data if position is None else sorted({position, *data}))
        return blocks

    def trim_cache(self) -> None:
        """Free the leaves that are too old or too many. Call this every few seconds."""
        cache = self._cache
        while cache and (len(cache) > CACHED_LEAVES or next(iter(cache.values()))[0] < time.monotonic()):
            cache.popitem(last=False)


def _members_of(locations: Locations) -> list[list[str]]:
    return [sorted({it.member for it in copies}) for copies in locations]


# --- cut leaves ---------------------------------------------------------------------------------------
# Puts cut leaves together from their pieces. Only the leaf is hashed, which verifies every byte once.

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
        self.local = [position for position, id in enumerate(members) if id == me]
        """The positions of the pieces that belong on this node."""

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


Piece = tuple[JoinedLeaf, int]
"""A leaf, and a position in its stripe."""


def _read_pieces(
    here: LocalStripes, pieces: Sequence[Piece], read: Callable[[list[Block]], Sequence[int | errors.P2pfsError]]
) -> None:
    """Add pieces to their leaves, as far as that goes well. `read` gets a run of them at a time."""
    with contextlib.suppress(errors.P2pfsError, DiskStalled):
        while pieces:
            sizes = [leaf.stripe.data_sizes[position] for leaf, position in pieces]
            places = lay_out(sizes, RUN_BUFFERS)
            with contextlib.ExitStack() as stack:
                buffers = [stack.enter_context(here.buffers.borrowed()) for _ in range(places[-1][0] + 1)]
                slots = [
                    (leaf.stripe.blocks[position], buffers[buffer][start : start + size])
                    for (leaf, position), size, (buffer, start) in zip(pieces, sizes, places, strict=False)
                ]
                lengths = read(slots)
                for (leaf, position), (_, view), length in zip(pieces, slots, lengths, strict=False):
                    if isinstance(length, int):
                        leaf.add(position, view[:length])
            pieces = pieces[len(lengths) :]


def read_local(here: LocalStripes, leaves: Collection[JoinedLeaf]) -> None:
    """Read the pieces that belong on this node. It blocks."""
    _read_pieces(here, [(leaf, position) for leaf in leaves for position in leaf.local], here.local.store.read_many)


def read_remote(exchange: StripeExchange, leaves: Collection[JoinedLeaf]) -> None:
    """Read the other pieces of the leaves that they can complete."""
    def ask(id: str, slots: list[Block]) -> list[int]:
        return exchange.get_run(id, [(CID(RAW, piece), view) for piece, view in slots[:MAX_RUN_BLOCKS]])

    cluster = exchange.cluster
    by_member: dict[str, list[Piece]] = collections.defaultdict(list)
    for leaf in leaves:
        if all(id not in ("", cluster.id) and not cluster.is_avoided(id) for id in leaf.missing.values()):
            for position, id in leaf.missing.items():
                by_member[id].append((leaf, position))
    green.run_all("pieces", [
        functools.partial(_read_pieces, exchange.here, pieces, functools.partial(ask, id))
        for id, pieces in by_member.items()
    ])


def join_all(exchange: StripeExchange, leaves: Sequence[tuple[Stripe, memoryview]]) -> list[int]:
    """Read cut leaves into their views, unverified, and return their lengths: 0 for one that lacks a piece."""
    topology = exchange.topology_unless_alone()
    joined = [JoinedLeaf(exchange, topology, *it) for it in leaves]
    if any(it.local for it in joined):
        exchange.here.local.run(read_local, exchange.here, joined)
    read_remote(exchange, joined)
    return [it.length * it.is_complete for it in joined]
