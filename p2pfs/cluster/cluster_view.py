"""Combines the membership table, shard placement and peer connections into one view of the cluster."""

import contextlib
import math
import time
from collections.abc import Callable, Iterable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass

from p2pfs import errors, green, metrics
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.cluster.peer_registry import Peers
from p2pfs.cluster.swim.member import STATES, Member
from p2pfs.cluster.swim.membership import Membership
from p2pfs.cluster.verbs import REVERSE, Reversal
from p2pfs.config.options import RepairSection
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.formats.placement import Placement, copies_on_member
from p2pfs.net.framed_socket import Stream
from p2pfs.net.handler_session import REPLIED, Replied, Session, handles
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Verb

REPORT_TTL_S = 120.0
"""How long a member's report on its connectivity to this node stays valid. Every probe repeats the report."""
QUERY_TIMEOUT_S = 2.0
CATCH_UP_S = 24 * 3600.0
"""A member that goes away within this time after the loss of another gives up its shards until it returns."""


checked_life: ContextVar[int] = ContextVar("checked_life")
"""While a greenlet commits an upload: the `Cluster.life` in which it last checked the upload's blocks."""


class DiskLosses:
    """Notices that a disk of any member has gone, so that running writes can check their blocks. Takes no I/O."""

    def __init__(self, own_disks: Callable[[], set[str]]) -> None:
        """`own_disks` returns the IDs of this node's readable disks. What it gossips about them is a moment old."""
        self._own_disks = own_disks
        self._own: set[str] = set()
        self._working: dict[str, int] = {}
        self._noticed_at = -math.inf

    def observe(self, members: Iterable[Member]) -> None:
        """Compare the members' working disks with those of the previous call."""
        before, self._working = self._working, {it.id: 0 if it.fault else max(1, it.disks) for it in members}
        if any(count < before.get(id, 0) for id, count in self._working.items()):
            self._noticed_at = since_boot_s()
        self._observe_own()

    def _observe_own(self) -> None:
        before, self._own = self._own, self._own_disks()
        if before - self._own:
            self._noticed_at = since_boot_s()

    def any_since(self, since: float) -> bool:
        """Return whether a loss was noticed at or after this time of `since_boot_s`."""
        self._observe_own()
        return self._noticed_at >= since


@dataclass
class PeerResponses[T]:
    """What `Cluster.ask_peers` got. Each member that was asked is in one of the two, by ID."""

    results: dict[str, T]
    failures: dict[str, errors.P2pfsError]


class Cluster:
    """This node's current view of the cluster. `changed` must be called whenever a membership row changes."""

    def __init__(
        self, membership: Membership, peers: Peers, repair: Callable[[], RepairSection], has_seeds: bool = False,
        own_disks: Callable[[], set[str]] = set, on_change: Callable[[], None] = lambda: None,
    ) -> None:
        """`has_seeds` means that seeds are configured, so this node is not alone. `own_disks` is for `DiskLosses`.

        `on_change` is called when shard ownership, reachability or a peer's disks change, and when this disk fails or
        recovers. The first placement is no change.
        """
        self.membership = membership
        self.peers = peers
        self._repair = repair
        self.has_seeds = has_seeds
        self.expected_size = 1
        """`[cluster] bootstrap_expect`."""
        self.id = membership.me.id
        self._placement: Placement | None = None
        self._ranks: dict[int, tuple[str, ...]] = {}
        self._inputs: tuple[object, ...] = ()
        self.unreached: dict[str, Member] = {}
        """Members that can reach this node but that it cannot reach, keyed by ID."""
        self.away: frozenset[str] = frozenset()
        """The IDs of the optional members that are dead, and are expected back. Native threads may read it."""
        self._unreached_by: dict[str, float] = {}
        self._reverse_clients: dict[str, float] = {}
        self.has_gossiped = False
        """Whether any member has sent its membership table since this node started."""
        self.has_no_seed_answered = False
        """Whether all seeds were tried in vain since this node started."""
        self.has_lost_members = False
        """Whether this node once had peers but has lost its list of them."""
        self.is_drain_resumed = membership.me.drains
        """Whether this node was draining when it started, and has had no request about that since."""
        self.on_change = on_change
        self.changes = green.Signal()
        """Notified with `on_change`, when a member's state, incarnation or disks change, and for `reverse_clients`."""
        self.generation = 0
        """Grows whenever a member's state, incarnation, reachability or disks change."""
        self._has_suspects = False
        self._states: list[tuple[str, str, int, int]] = []
        self.disk_losses = DiskLosses(own_disks)
        self.disk_counts: dict[str, int] = {}
        """`Member.all_disks` of those that are not draining, including dead ones. Native threads may read it."""

    def changed(self) -> None:
        """Recompute the state derived from the membership table, where it has changed."""
        now = time.monotonic()
        away_since = self._away_since(now)
        self.away = frozenset(away_since)
        # Those that had no time to take over their share of a lost member must not hold up its repair.
        caught_up_at = self.membership.last_loss(now, self.out_after) + CATCH_UP_S
        candidates = tuple(sorted(
            it for it in self.membership.placement_candidates(now, self.out_after)
            if away_since.get(it.id, math.inf) >= caught_up_at
        ))
        self.unreached = {member.id: member for member in self.membership.unreached()}
        reachable = tuple(sorted(member.id for member in self.members() if self.is_reachable(member)))
        # A peer's disk may have had replicas that stood in for a full owner. That peer does not miss them.
        disks = {member.id: member.disks for member in self.members() if member.id != self.id}
        inputs = (candidates, reachable, self.has_disk_fault, disks, self.away)
        self.disk_counts = {it.id: it.all_disks for it in self.members() if not it.drains}
        self.disk_losses.observe(self.membership.members())
        states = [(it.id, it.state, it.incarnation, it.all_disks) for it in self.membership.snapshot()]
        if (inputs, states) != (self._inputs, self._states):
            self._states = states
            self.generation += 1
            self._has_suspects = any(member.state == "suspect" for member in self.essential_members())
            self.changes.notify()
        if inputs != self._inputs:
            self._inputs, is_first = inputs, self._placement is None
            self._placement = Placement(candidates)
            self._ranks = {}
            if not is_first:
                self.on_change()
        counts = dict.fromkeys(STATES, 0)
        for member in self.members():
            counts[member.state] += 1
        for state, count in counts.items():
            metrics.MEMBERS.labels(state).set(count)

    def _away_since(self, now: float) -> dict[str, float]:
        return {
            member.id: since for member, since, *_ in self.membership.known()
            if member.state == "dead" and self.is_optional(member) and not member.drains
            and now - since < self.out_after(member)
        }

    def out_after(self, member: Member) -> float:
        """Return for how many seconds a dead member keeps its shards."""
        repair = self._repair()
        return repair.part_time_out_after if self.is_optional(member) else repair.out_after

    def is_optional(self, member: Member) -> bool:
        """Return whether nothing may depend on a member: it is part-time, and some other is not."""
        return member.is_part_time and not all(it.is_part_time for it in self.membership.members())

    def is_reachable(self, member: Member) -> bool:
        """Return whether a member is up, and this node can connect to it."""
        return member.is_reachable and member.id not in self.unreached

    def record_reachability(self, id: str, is_unreached: bool, uses_reverse: bool) -> None:
        """Record whether a member can connect to this node, and whether it depends on reverse dialing."""
        if uses_reverse and self._reverse_clients.get(id, -math.inf) <= time.monotonic() - REPORT_TTL_S:
            self.changes.notify()
        for reports, is_reported in ((self._unreached_by, is_unreached), (self._reverse_clients, uses_reverse)):
            if is_reported:
                reports[id] = time.monotonic()
            else:
                reports.pop(id, None)

    @property
    def unreached_by(self) -> list[Member]:
        """Members that recently reported that they cannot reach this node."""
        return self._recent_reporters(self._unreached_by)

    @property
    def may_miss_pushes(self) -> bool:
        """Whether some member that others still reach may be unable to reach this node."""
        return self._has_suspects or self.membership.has_broken_link() or bool(self._unreached_by and self.unreached_by)

    @property
    def reverse_clients(self) -> list[Member]:
        """Members that recently reported that they reach this node only by reverse dial, or not yet at all."""
        return self._recent_reporters(self._reverse_clients)

    def _recent_reporters(self, reported_at: dict[str, float]) -> list[Member]:
        since = time.monotonic() - REPORT_TTL_S
        return [it for it in self.members() if it.is_reachable and reported_at.get(it.id, -math.inf) > since]

    def uses_reverse_dial(self, id: str) -> bool:
        """Report whether this node reaches the member over reverse-dialed connections."""
        peer = self.peers.known(id)
        return peer is not None and peer.reverse.is_active

    # --- members -------------------------------------------------------------------------------------

    def members(self) -> list[Member]:
        """Return all members, including this node, sorted by name."""
        return sorted(self.membership.members(), key=lambda member: (member.name, member.id))

    def member(self, id: str) -> Member:
        """Return a member's row. Raises NotFound."""
        member = self.membership.get(id)
        if member is None:
            raise errors.NotFound(f"no member has the id {id}")
        return member

    @property
    def size(self) -> int:
        """The number of members, including dead ones until they are forgotten."""
        return len(self.membership.members())

    @property
    def is_undiscovered(self) -> bool:
        """Whether other members should exist, but none has been met or is listed, even as left or forgotten."""
        has_others = self.has_seeds or self.has_lost_members
        return has_others and not self.has_gossiped and len(self.membership.snapshot()) == 1

    @property
    def incomplete_reason(self) -> str:
        """Why this node must hear of more members before it creates a ledger, or empty."""
        if self.size < self.expected_size:
            return f"it knows {self.size} of the {self.expected_size} members that [cluster] bootstrap_expect asks for"
        # The first node of a cluster may have seeds too: itself, or nodes that do not exist yet.
        is_waiting = self.is_undiscovered and (self.has_lost_members or not self.has_no_seed_answered)
        return "it has met no other member yet; check [cluster] seeds" if is_waiting else ""

    def reachable_ids(self) -> set[str]:
        """Return the IDs of this node and of `live_peers`."""
        return {it.id for it in self.membership.members() if self.is_reachable(it)} | {self.id}

    def is_dead(self, id: str) -> bool:
        """Return whether this node lists a member as dead."""
        return (member := self.membership.get(id)) is not None and member.state == "dead"

    @property
    def life(self) -> int:
        """Changes when this node may have been taken for dead. Others may have collected garbage without it."""
        return self.membership.revivals

    def essential_members(self) -> list[Member]:
        """Return the members that are not optional."""
        return [it for it in self.members() if not self.is_optional(it)]

    def dead_members(self) -> list[Member]:
        """Return the members that are dead but not forgotten, including those that are only away."""
        return [member for member in self.members() if member.state == "dead"]

    def missing_members(self) -> list[Member]:
        """Return the dead members whose absence is a problem."""
        return [it for it in self.dead_members() if it.id not in self.away]

    def down_members(self) -> list[Member]:
        """Return the members that the placement lacks for now, or soon may: dead ones, and those whose disk failed."""
        members = (it for it in self.members() if it.id not in self.away or it.id not in self.order(0))
        return [it for it in members if it.state == "dead" or (it.fault and not it.drains)]

    @property
    def is_rebuilding_for_absent(self) -> bool:
        """Whether others have taken over the shards of a dead member, which may still return."""
        return any(not it.drains and it.id not in self.order(0) for it in self.dead_members())

    @property
    def may_hide_blocks(self) -> bool:
        """Whether a member or a disk is out of reach, so that a block which is not found may still exist."""
        return self.is_undiscovered or any(
            not self.is_reachable(it) or it.absent_disks or it.fault for it in self.members()
        )

    def names(self, ids: Iterable[str]) -> str:
        """Return the members' names as a sorted, comma-separated string."""
        return ", ".join(sorted(self.name_of(id) for id in ids))

    def name_of(self, id: str) -> str:
        """Return a member's name, or its ID if it is unknown."""
        member = self.membership.get(id)
        return member.name if member else id

    @property
    def name(self) -> str:
        """This node's name."""
        return self.membership.me.name

    def peer(self, id: str) -> PeerClient:
        """Return the `Peer` for a member. Raises NotFound."""
        return self.peers.get(self.member(id))

    @handles(REVERSE)
    def _accept_reverse(self, session: Session, _: None) -> Reversal | Replied:
        """Respond when this node needs the connection for its requests to the caller, or after a timeout."""
        def reverse() -> Stream:
            session.reply(wire.encode_body(Reversal(is_taken=True)))
            return session.reverse()

        session.is_reversed = True
        return REPLIED if self.peer(session.member_id).reverse.offer(reverse) else Reversal(is_taken=False)

    def live_peers(self) -> list[PeerClient]:
        """Return all other members that are believed to be reachable."""
        return [
            self.peers.get(member) for member in self.members() if self.is_reachable(member) and member.id != self.id
        ]

    def ask_peers[T](
        self, ask: Callable[[PeerClient], T], timeout_s: float, ids: Iterable[str] | None = None
    ) -> PeerResponses[T]:
        """Call `ask` concurrently for these members, or all live peers. Calls that outlast `timeout_s` are killed."""
        ids = [peer.member.id for peer in self.live_peers()] if ids is None else list(ids)
        responses = PeerResponses[T]({}, {id: errors.DeadlinePassed(f"no answer within {timeout_s:g} s") for id in ids})
        if not ids:
            return responses

        def run(id: str) -> None:
            try:
                responses.results[id] = ask(self.peer(id))
                del responses.failures[id]
            except errors.P2pfsError as error:
                responses.failures[id] = error

        with contextlib.closing(green.Group("ask-peers")) as group:
            for id in ids:
                group.spawn(self.name_of(id), run, id)
            group.join(timeout_s)
        return responses

    def query_peers[T](self, verb: Verb[None, T], ids: Iterable[str] | None = None) -> PeerResponses[T]:
        """Use `ask_peers` for a quick request. Waits at most QUERY_TIMEOUT_S."""
        wait_s = QUERY_TIMEOUT_S
        return self.ask_peers(
            lambda peer: peer.call("probe", lambda it: it.call(verb, None, wait_s), wait_s), wait_s, ids
        )

    @property
    def is_draining(self) -> bool:
        """Whether this node is draining, so that the replicas it holds will leave with it."""
        return self.membership.me.drains

    @property
    def has_disk_fault(self) -> bool:
        """Whether this node's disk is failing."""
        return bool(self.membership.me.fault)

    # --- placement -----------------------------------------------------------------------------------

    def cap_replicas(self, replicas: int) -> int:
        """Cap a replica count at the number of members that may own a shard, including dead ones until `out_after`."""
        return max(1, min(replicas, len(self._placement.candidates) if self._placement else 0))

    def cap_by_members(self, replicas: int) -> int:
        """Cap a replica count at the number of members that are not draining, including dead ones until `forget`.

        There is no cap while a node with seeds knows no other member, because the cluster's size is still unknown.
        """
        if self.is_undiscovered:
            return replicas
        return max(1, min(replicas, sum(not member.drains for member in self.members())))

    def quorum(self, replicas: int) -> int:
        """Cap a write quorum in the same way. On a node that is always on, no write depends on an optional member."""
        quorum = self.cap_by_members(replicas)
        if self.is_undiscovered or self.membership.me.is_part_time:
            return quorum
        return max(1, min(quorum, sum(not it.drains and not it.is_part_time for it in self.membership.members())))

    def order(self, shard: int) -> tuple[str, ...]:
        """Return all members that may own a shard in rank order, including dead ones until `out_after`."""
        return self.placement.order(shard)

    @property
    def placement(self) -> Placement:
        """The current ranking of the members."""
        assert self._placement is not None, "changed() was not called yet"
        return self._placement

    def own_copies(self, order: Sequence[str], replicas: int) -> int:
        """Return on how many of its disks this node keeps a block, if these members share its replicas."""
        owners = order[:replicas]
        rank = owners.index(self.id) if self.id in owners else len(owners)
        return copies_on_member(replicas, [self.disk_counts.get(id, 1) for id in owners], rank)

    def ranks(self, shard: int) -> tuple[str, ...]:
        """Return the members that can accept a block of the shard now, in rank order. Native threads call it too."""
        cache = self._ranks  # keep this dict: if membership changes meanwhile, our result must not enter the new one
        ranks = cache.get(shard)
        if ranks is None:
            ranks = cache[shard] = tuple(id for id in self.order(shard) if self.is_reachable(self.member(id)))
        return ranks

    def is_avoided(self, id: str) -> bool:
        """Report whether a request to this member failed recently."""
        peer = self.peers.known(id)
        return peer is not None and peer.is_avoided

    def preferred_ranks(self, shard: int) -> list[str]:
        """Like `ranks`, but with recently failed members last."""
        return sorted(self.ranks(shard), key=self.is_avoided)

    def owner_peers(self, shard: int, replicas: int) -> list[PeerClient]:
        """Return the other reachable members that should hold a shard."""
        return [self.peer(id) for id in self.ranks(shard)[:replicas] if id != self.id]
