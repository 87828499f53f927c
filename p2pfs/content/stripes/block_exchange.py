"""Finds, reads and writes the blocks of stripes on any member, including this node."""

import collections
import contextlib
import functools
import itertools
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from p2pfs import errors, green, metrics
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.own_disks import current_members
from p2pfs.cluster.peer_client import Outgoing
from p2pfs.cluster.swim.member import Member
from p2pfs.content.have_queries import limits_for
from p2pfs.content.stripes.local_stripes import LocalStripes
from p2pfs.content.stripes.rules.decisions import assess
from p2pfs.content.stripes.rules.placement import Host, Topology, place
from p2pfs.content.stripes.rules.survival import Location, Locations
from p2pfs.disks.set.stripe_disks import Placed, StripeBlock
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.formats.stripes.stripe import Stripe
from p2pfs.protocol import block_verbs

LOCATE_TIMEOUT_S = 60.0
PATIENCE_S = 3.0
PATIENCE_FACTOR = 8
"""While there is an alternative, a member gets PATIENCE_S for a block, or this many times its usual time if longer."""


class Located(NamedTuple):
    """The answers to LOCATE."""

    copies: dict[Multihash, set[Location]]
    unresponsive: set[str]

    def of(self, stripe: Stripe) -> Locations:
        """Return the locations of a stripe's blocks."""
        return [self.copies[block] for block in stripe.blocks]


class StripeExchange:
    """Sends LOCATE, PUTBLOCKS and GETBLOCKS. Only `get_run` returns unverified blocks."""

    def __init__(self, here: LocalStripes, cluster: Cluster) -> None:
        self.here = here
        self.cluster = cluster

    def topology(self) -> Topology:
        """Return the current view of the members."""
        members = current_members(self.cluster, self.here.disks)
        return Topology({it.id: self._host(it) for it in members}, self.cluster.placement)

    def topology_unless_alone(self) -> Topology | None:
        """Like `topology`, which is too slow for each read of a single machine."""
        return self.topology() if self.cluster.size > 1 else None

    def half_full(self) -> set[str]:
        """Return the ids of the members whose blocks take more than half of their space."""
        members = current_members(self.cluster, self.here.disks)
        return {it.id for it in members if it.used_bytes and not it.fill.is_half_empty}

    def _host(self, member: Member) -> Host:
        return Host(
            member.id, member.zone or member.id, max(1, member.disks), self.cluster.is_reachable(member),
            member.is_full, frozenset(member.full_disks), member.absent_disks,
        )

    # --- finding blocks ------------------------------------------------------------------------------

    def locate(
        self, topology: Topology, stripes: Collection[Stripe], mode: str = "check", timeout_s: float = LOCATE_TIMEOUT_S
    ) -> Located:
        """Ask each block's member for it, and all members for the blocks of the stripes that are not in place."""
        members = {stripe: place(topology, stripe) for stripe in stripes}
        pairs = {pair for stripe, ids in members.items() for pair in zip(ids, stripe.blocks, strict=False)}
        reachable = {id for id, host in topology.hosts.items() if host.is_reachable}
        located = self.ask([pair for pair in pairs if pair[0] in reachable], mode, timeout_s)
        found = {(it.member, block) for block, copies in located.copies.items() for it in copies}
        has_room_on_all_disks = topology.has_room_on_all_disks

        def is_in_place(stripe: Stripe) -> bool:
            if not members[stripe] or not found.issuperset(zip(members[stripe], stripe.blocks, strict=True)):
                return False
            # A block that shares a disk because another is full belongs on a substitute, which may have it already.
            return has_room_on_all_disks or not assess(topology, stripe, located.of(stripe)).absent

        rest = {
            (id, block) for stripe in itertools.filterfalse(is_in_place, members)
            for block in stripe.blocks for id in reachable - located.unresponsive
        }
        more = self.ask(rest - pairs, mode, timeout_s)
        for block, copies in more.copies.items():
            located.copies[block] |= copies
        return Located(located.copies, located.unresponsive | more.unresponsive)

    def ask(self, pairs: Iterable[tuple[str, Multihash]], mode: str, timeout_s: float = LOCATE_TIMEOUT_S) -> Located:
        """Ask for each block on the member that it is paired with. `mode` is that of LOCATE."""
        queries: dict[str, list[Multihash]] = collections.defaultdict(list)
        for id, block in pairs:
            queries[id].append(block)
        located = Located(collections.defaultdict(set), set(queries))
        size, timeout_s = limits_for(mode, queries.values(), block_verbs.MAX_LOCATED, timeout_s)

        def ask_member(id: str) -> None:
            for first in range(0, len(queries[id]), size):
                blocks = queries[id][first : first + size]
                if id == self.cluster.id:
                    disks = self.here.locate(blocks, mode)
                else:
                    disks = self.cluster.peer(id).locate(mode, [CID(RAW, block) for block in blocks])
                for block, ids in zip(blocks, disks, strict=True):
                    located.copies[block].update(Location(id, disk) for disk in ids)
            located.unresponsive.remove(id)

        _in_parallel(ask_member, list(queries), timeout_s)
        return located

    # --- moving blocks -------------------------------------------------------------------------------

    def get(self, id: str, block: Multihash, view: memoryview, is_patient: bool) -> int:
        """Read a block from a member into a 2 MiB buffer, and return its length. Raises P2pfsError."""
        local, cid = self.here.local, CID(RAW, block)
        if id == self.cluster.id:
            return local.read(block, view)
        peer = self.cluster.peer(id)
        for mode in ("search", "verify"):  # the second request makes the peer quarantine a corrupt copy
            (data,) = self._limited(id, is_patient, functools.partial(peer.get_blocks, mode, [cid], [view]))
            with data:
                if local.run(matches, block, data):
                    return len(data)
        metrics.BLOCKS_CORRUPT.inc()
        peer.penalize(f"sent wrong bytes for {cid}")
        raise errors.Corrupt(f"{peer.member.name} sent bytes that are not {cid}")

    def get_run(self, id: str, slots: Sequence[tuple[CID, memoryview]], is_patient: bool = False) -> list[int]:
        """See `StripeSource.read_from`. Raises P2pfsError, also if the member is avoided or not quick."""
        if (peer := self.cluster.peer(id)).is_avoided:
            raise errors.NotFound(f"the blocks of {peer.member.name} are better read from their stripes")
        cids, views = [cid for cid, _ in slots], [view for _, view in slots]
        return list(map(len, self._limited(id, is_patient, lambda: peer.get_blocks("run", cids, views), len(slots))))

    def put(self, id: str, block: StripeBlock, is_patient: bool) -> Placed:
        """Store a verified block on a member. Raises P2pfsError."""
        (outcome,) = self.put_many(id, [block], is_patient)
        if isinstance(outcome, errors.P2pfsError):
            raise outcome
        return outcome

    def put_many(self, id: str, blocks: Sequence[StripeBlock], is_patient: bool) -> list[Placed | errors.P2pfsError]:
        """Like `put`, for as many blocks as a run can hold. Returns each one's result or error."""
        def send() -> list[block_verbs.PutOutcome]:
            return self.cluster.peer(id).put_blocks([
                Outgoing(CID(RAW, it.block), it.data, [CID(RAW, other) for other in it.earlier]) for it in blocks
            ])

        try:
            if id == self.cluster.id:
                return self.here.put_many(blocks, is_verified=True)
            outcomes = self._limited(id, is_patient, send, len(blocks))
        except errors.P2pfsError as error:
            return [error] * len(blocks)
        return [it if isinstance(it, errors.P2pfsError) else Placed(*it) for it in outcomes]

    def _limited[T](self, id: str, is_patient: bool, transfer: Callable[[], T], blocks: int = 1) -> T:
        if is_patient:
            return transfer()
        peer = self.cluster.peer(id)
        try:
            limit_s = max(PATIENCE_S, (PATIENCE_FACTOR + blocks - 1) * peer.mean_transfer_s)
            with green.deadline(limit_s, "the transfer of a block"):
                return transfer()
        except errors.DeadlinePassed as error:
            peer.avoid(str(error))
            raise


def _in_parallel[T](call: Callable[[T], None], items: list[T], timeout_s: float) -> None:
    """Make the calls concurrently. Those that raise P2pfsError or take too long have no further effect."""
    def run(item: T) -> None:
        with contextlib.suppress(errors.P2pfsError):
            call(item)

    if items:
        with contextlib.closing(green.Group("stripes")) as group:
            for item in items:
                group.spawn("ask", run, item)
            group.join(timeout_s)
