"""Cluster membership and failure detection: SWIM with the Lifeguard extensions, as a pure state machine.

Sources: Das, Gupta and Motivala, "SWIM", 2002 (round-robin probes, indirect probes, suspicion and refutation,
piggybacked updates); Dadgar, Phillips and Currey, "Lifeguard", 2018 (local health, dynamic suspicion, buddy system).
There are two additions. Dead members stay in the table and are probed occasionally, so that a partition heals. A node
that was itself stalled (stopped, swapped out or starved of CPU) does not suspect others because of it.

The driver owns the sockets and the clock. `now` is seconds on a monotonic clock. The driver must:

- Call `tick` at least every `TICK_S`, unless `is_alone`.
- Every `probe_interval_s`, ping `next_probe()` with `me` and `updates(limit, its id)`. If it responds within
  `probe_timeout_s`, or `busy_timeout_s` once its host has accepted the probe, `merge` its rows and call `probe_ok`.
  Otherwise ask the members that `probe_failed` returns to ping it, and call `indirect_ok` if one succeeds, or else
  `indirect_failed`. A late response is still worth a `merge`.
- Frequently ping `next_unconfirmed()` in the same way, a few at a time. A member known only from gossip counts once
  it has been reached.
- Answer a ping by merging its rows and then sending `me` and `updates(limit, sender's id)`.
- Exchange `snapshot()` with the member that `next_sync()` occasionally returns. Both sides `merge`.
"""

import heapq
import math
from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.cluster.swim.member import ALLOWS_CUTS, MAX_INCARNATION, READS_CUTS, STATES, Member
from p2pfs.cluster.swim.probe_order import ProbeOrder, RandomSource
from p2pfs.cluster.swim.revocation import Revocations
from p2pfs.cluster.swim.suspicion import LocalHealth
from p2pfs.cluster.swim.table import KnownMember, MemberChange, MemberTable, SwimTiming
from p2pfs.cluster.swim.unconfirmed_members import UnconfirmedMember, UnconfirmedMembers
from p2pfs.formats.placement import Candidate
from p2pfs.protocol.hello import MAX_TEXT

__all__ = [
    "TICK_S",
    "KnownMember",
    "Member",
    "MemberChange",
    "Membership",
    "RandomSource",
    "SwimTiming",
]

TICK_S = 0.1
SILENT_ROUNDS = 3
"""A member that we cannot reach stays alive if it reaches us at least once in this many probe rounds."""
EAGER_PROBERS = 8
"""About this many members probe a suspect immediately when they hear of the suspicion."""
LONG_PAUSE_S = 30.0
"""A node that has not run for this long was probably taken for dead."""


class Membership:
    """This node's view of the cluster and the timers that drive it. Not thread-safe; no method blocks.

    `me.incarnation` must be larger than in any earlier run of this node; wall-clock milliseconds will do. If the clock
    has gone back, other nodes still have the larger incarnation, and `merge` raises ours above it.
    """

    def __init__(
        self, me: Member, timing: SwimTiming, rng: RandomSource, revoked: Revocations | None = None,
        since_boot_s: Callable[[], float] = float,
    ) -> None:
        """`since_boot_s` is a clock that also runs while the machine is suspended."""
        self.me = me
        self.timing = timing
        self.revoked = Revocations() if revoked is None else revoked
        """Ids whose rows are ignored, whoever sends them."""
        self.refutations = 0
        """How often this node refuted a report that it was suspect, dead or had left."""
        self.revivals = 0
        """How often it has overruled a report that it was dead, or may have without hearing of it."""
        self._since_boot_s, self._ran_at = since_boot_s, since_boot_s()
        self._pauses = 0
        self._may_be_dead = False
        """Whether it was reported dead, has paused or has lost a member in this incarnation."""
        self.id_conflicts = 0
        """How often a newer row had this node's id with other addresses, which indicates a duplicate identity."""
        self.stalls = 0
        """How often this node was stalled for more than `stall_s`."""
        self._rng = rng
        self._table = MemberTable(timing)
        self._unconfirmed = UnconfirmedMembers(timing.max_members)
        self._health = LocalHealth()
        self._broadcasts = Broadcasts()
        self._probe_order = ProbeOrder(rng)
        self._probing: set[str] = set()
        self._detoured: set[str] = set()
        """The members whose last probe was answered only through others."""
        self._burst = 0
        """Remaining probes to send at the burst interval because they carry a refutation."""
        self._sync_soon: list[str] = []
        self._now = self._grace_start = -math.inf
        self._next_dead_probe = -math.inf
        self._next_sync = -math.inf

    # --- queries ---------------------------------------------------------------------------------------

    def get(self, id: str) -> Member | None:
        """Return a member's row, which may be this node's, or None."""
        return self.me if id == self.me.id else self._table.get(id)

    @property
    def is_alone(self) -> bool:
        """Whether this node has heard of no other, so that no timer runs."""
        return not any(self._table.known()) and not self._unconfirmed.pending(self._now)

    def members(self) -> list[Member]:
        """Return the rows of all members that have not left, this node first."""
        return [self.me, *self._table.in_state("alive", "suspect", "dead")]

    def known(self) -> list[KnownMember]:
        """Return the rows of `members` with this node's observations."""
        others = (one for one in self._table.known() if one.member.state != "left")
        return [KnownMember(self.me, 0.0), *others]

    def snapshot(self) -> list[Member]:
        """Return every row, this node first, for a full sync or for saving to disk."""
        return [self.me, *(self._table.with_dead_time(row, self._now) for row in self._table.in_state(*STATES))]

    def placement_candidates(self, now: float, out_after: Callable[[Member], float]) -> list[Candidate]:
        """Return the members that take part in placement.

        This excludes those that left, are draining, have been dead for `out_after` seconds, or are dead and known
        only from gossip.
        """
        others = (
            one.member for one in self._table.known()
            if one.member.state != "dead" or (one.is_proven and now - one.state_since < out_after(one.member))
        )
        return [
            Candidate(row.id, row.capacity, row.zone)
            for row in (self.me, *others) if row.state != "left" and not row.drains
        ]

    def last_loss(self, now: float, out_after: Callable[[Member], float]) -> float:
        """Return when the placement last lost a member that had not handed over its blocks, or -inf."""
        times = [
            it.state_since + (out_after(it.member) if it.member.state == "dead" else 0) for it in self._table.known()
            if it.member.state == "dead" or (it.member.state == "left" and not it.member.drains)
        ]
        return max((it for it in times if it <= now), default=-math.inf)

    def unconfirmed(self) -> list[UnconfirmedMember]:
        """Return the recently gossiped members that were not reached. They may exist and have data that we lack.

        Members known to have left are excluded, since a node that was down may still gossip their old rows.
        """
        return [entry for entry in self._unconfirmed.pending(self._now) if not self._has_left(entry.row)]

    def _has_left(self, gossiped: Member) -> bool:
        row = self._table.get(gossiped.id)
        return row is not None and row.state == "left" and row.precedence >= gossiped.precedence

    @property
    def rejected_rows(self) -> int:
        """The number of rows that did not fit in the table since startup."""
        return self._table.refused

    def probe_interval_s(self) -> float:
        """Return the delay before the next probe: longer if this node is slow, and short while it is refuting."""
        if self._burst:
            return self.timing.burst_interval_s
        return self.timing.probe_interval_s * self._health.multiplier

    @property
    def probe_timeout_s(self) -> float:
        """The probe timeout, which grows when this node is slow."""
        return self._health.scale_timeout(self.timing.probe_timeout_s)

    @property
    def busy_timeout_s(self) -> float:
        """The probe timeout once the member's host has accepted the probe: it is up but may be short of CPU."""
        return self._health.scale_timeout(self.timing.busy_s)

    def unreached(self) -> list[Member]:
        """Return the members that can reach this node but that it cannot reach, as behind a firewall or NAT."""
        rows = (self._table.get(id) for id in sorted(self._table.reachable) if self._reaches_us_only(id))
        # A member that restarted quickly has also missed probes and then spoken, but in a new incarnation.
        return [member for member in rows if member is not None and self._table.has_missed_probe(member)]

    def has_broken_link(self) -> bool:
        """Return whether some member is up, but neither it nor this node can connect to the other."""
        return any(id in self._table.reachable and not self._reaches_us_only(id) for id in self._detoured)

    def _reaches_us_only(self, id: str) -> bool:
        round_s = self._table.size * self.timing.probe_interval_s
        return self._table.reaches_us_only(self._now, id, SILENT_ROUNDS * round_s)

    @property
    def _may_suspect(self) -> bool:
        """False during the startup grace period and under CPU starvation, when a timeout proves little."""
        is_starting = self._now - self._grace_start < self.timing.start_s
        return not is_starting and self._health.late_s < self.timing.probe_timeout_s / 2

    # --- probing ---------------------------------------------------------------------------------------

    def next_probe(self, now: float) -> Member | None:
        """Return the member to ping: each once per round in random order (SWIM 4.3), and occasionally a dead one."""
        self._advance(now)
        self._burst = max(0, self._burst - 1)
        target = self._pick_dead(now)
        if target is None and (id := self._probe_order.next(self._table.reachable)) is not None:
            target = self._table.get(id)
        if target:
            self._probing.add(target.id)
        return target

    def next_unconfirmed(self, now: float) -> Member | None:
        """Return an unconfirmed member to ping, or None. It counts as a member only once it has been reached."""
        self._advance(now)
        target = self._unconfirmed.next()
        if target:
            self._probing.add(target.id)
        return target

    def _pick_dead(self, now: float) -> Member | None:
        if now < self._next_dead_probe:
            return None
        self._next_dead_probe = now + self.timing.revive_interval_s * (0.5 + self._rng.random())
        dead = self._table.in_state("dead")
        return self._rng.sample(dead, k=1)[0] if dead else None

    def probe_ok(self, now: float, id: str, rtt_s: float) -> None:
        """Record that the member answered a probe in time."""
        self._advance(now)
        self._probing.discard(id)
        self._detoured.discard(id)
        self._health.record_ack(rtt_s)
        self._table.record_contact(now, id, rtt_s)

    def probe_failed(self, now: float, id: str) -> list[Member]:
        """Record a failed probe and return the members to ask for an indirect one.

        Follow with `indirect_ok` or `indirect_failed`, even if the list is empty.
        """
        self._advance(now)
        unconfirmed = self._unconfirmed.get_probing(id)
        if id in self._probing:
            self._table.record_miss(now, id)
        if id not in self._probing or not (unconfirmed or id in self._table.reachable):
            return []
        # A member that invented this one would also claim that it responds.
        excluded = (id, unconfirmed.source_id if unconfirmed else "")
        helpers = sorted(row for row in self._table.in_state("alive") if row.id not in excluded)
        return self._rng.sample(helpers, k=min(self.timing.helpers, len(helpers)))

    def indirect_ok(self, now: float, id: str) -> list[MemberChange]:
        """Record that an indirect probe reached the member."""
        self._advance(now)
        self._probing.discard(id)
        self._detoured.add(id)
        unconfirmed = self._unconfirmed.get_probing(id)
        changes = self._apply(now, unconfirmed.row, id) if unconfirmed else []
        self._unconfirmed.drop(id)
        self._table.record_contact(now, id)
        return changes

    def indirect_failed(
        self, now: float, id: str, silent_helpers: int = 0, is_refused: bool = False
    ) -> list[MemberChange]:
        """Record that all indirect probes failed, and suspect the member. `silent_helpers` worsen our local health.

        `is_refused` means that its host refused the connection, which cannot be blamed on slowness.
        """
        self._advance(now)
        is_unconfirmed = self._unconfirmed.get_probing(id) is not None
        self._unconfirmed.record_miss(now, id)
        if id not in self._probing:
            return []
        self._probing.discard(id)
        if is_unconfirmed:
            return []
        if silent_helpers:
            self._health.degrade()
        row = self._table.get(id)
        if row is None or not row.is_reachable or self._reaches_us_only(id):
            return []
        if not (is_refused or self._may_suspect):
            self._health.degrade()
            return []
        return self._apply(now, row._replace(state="suspect", accuser=self.me.id), self.me.id)

    # --- gossip ----------------------------------------------------------------------------------------

    def merge(self, now: float, rows: Iterable[Member], source_id: str) -> list[MemberChange]:
        """Merge the rows of a message, including the sender's, or saved rows (empty `source_id`; not broadcast).

        For a member that this node has never contacted, only its own row or a report that it is dead or has left is
        accepted.
        """
        self._advance(now)
        changes = []
        for row in rows:
            if row.id == self.me.id:
                self._refute(row)
            elif row.id in self.revoked:
                continue
            elif row.is_reachable and source_id not in ("", row.id) and not self._table.is_proven(row.id):
                self._unconfirmed.add(row, source_id)
            else:
                changes += self._apply(now, row, source_id)
        self._table.record_gossip(now, source_id)
        return changes

    def _apply(self, now: float, row: Member, source_id: str) -> list[MemberChange]:
        change = self._table.merge(now, row, source_id)
        if change is None:
            if self._table.confirm(row, source_id):
                self._broadcasts.add(row)
            if source_id == row.id:
                self._table.record_disk(row)
            return []
        self._schedule(change, source_id)
        self._may_be_dead |= change.new == "dead"
        if self._table.is_proven(row.id):
            self._unconfirmed.drop(row.id)
        if source_id and self._table.is_proven(row.id):
            self._broadcasts.replace(row)
        return [change]

    def _schedule(self, change: MemberChange, source_id: str) -> None:
        """Probe a new member within this round, and a new suspect next, so that it learns of the suspicion at once.

        That yields either a refutation or a confirmation. In a large cluster only a random few do this, to avoid
        flooding the suspect.
        """
        id = change.member.id
        if change.new == "suspect":
            if source_id == self.me.id or self._rng.random() * self._table.size < EAGER_PROBERS:
                self._probe_order.put_first(id)
        elif not change.old and change.member.is_reachable:
            self._grace_start = self._now
            self._probe_order.insert_randomly(id)
        if change.old == "dead" and source_id == id and id not in self._sync_soon:
            self._sync_soon.append(id)

    def _refute(self, row: Member) -> None:
        if self.me.state == "left" or row.precedence <= self.me.precedence:
            return
        if row.state == "alive":
            self.id_conflicts += row.incarnation > self.me.incarnation and row.addresses != self.me.addresses
        else:
            self.refutations += 1
            self._may_be_dead |= row.state == "dead"
            self._health.degrade()
        self._bump_incarnation(row.incarnation)

    def _bump_incarnation(self, above: int, **fields: Any) -> None:
        # Any new incarnation overrules a report of its death, which then never reaches this node.
        self._note_pause()
        self.revivals, self._may_be_dead = self.revivals + self._may_be_dead, False
        self.me = self.me._replace(incarnation=min(above + 1, MAX_INCARNATION), **fields)
        self._burst = self._max_transmits()

    def _max_transmits(self) -> int:
        return self.timing.retransmit * math.ceil(math.log10(self._table.size + 1))

    def updates(self, limit: int, to_id: str) -> list[Member]:
        """Return the rows to piggyback for a member. An accusation against it comes first (Lifeguard's buddy system).
        """
        receiver = self._table.get(to_id)
        accusation = [receiver] if receiver and receiver.state != "alive" else []
        is_reachable = receiver is None or receiver.is_reachable
        skip = to_id if accusation else ""
        broadcasts = self._broadcasts.take(limit - len(accusation), self._max_transmits(), is_reachable, skip)
        return [self._table.with_dead_time(row, self._now) for row in accusation + broadcasts]

    def revoked_updates(self) -> list[str]:
        """Return the revoked ids to piggyback on the next message."""
        return self.revoked.broadcasts(self._max_transmits())

    def next_sync(self, now: float) -> Member | None:
        """Return the member for a full table exchange, or None if none is due."""
        self._advance(now)
        while self._sync_soon:
            id = self._sync_soon.pop()
            if id in self._table.reachable:
                return self._table.get(id)
        if now < self._next_sync or not self._table.reachable:
            return None
        is_first = self._next_sync == -math.inf
        self._next_sync = now + self.timing.sync_interval_s * (0.5 + self._rng.random())
        return None if is_first else self._table.get(self._rng.sample(sorted(self._table.reachable), k=1)[0])

    # --- timers ----------------------------------------------------------------------------------------

    def tick(self, now: float, late_s: float = 0.0) -> list[MemberChange]:
        """Declare timed-out suspects dead and drop expired rows. `late_s` is how late this call is."""
        self._advance(now)
        self._health.record_tick(late_s)
        changes = self._table.expire(now)
        for change in changes:
            self._broadcasts.replace(change.member)
            self._may_be_dead |= change.new == "dead"
        return changes

    def _note_pause(self) -> None:
        before, self._ran_at = self._ran_at, self._since_boot_s()
        paused_s = 0.0 if self.is_alone else self._ran_at - before
        self._may_be_dead |= paused_s > LONG_PAUSE_S
        self._pauses += paused_s > self.timing.stall_s

    def interruptions(self) -> int:
        """Return how often others may have failed to reach this node. A pause counts from the moment that it ends."""
        self._note_pause()
        return self._pauses + self.refutations

    def _advance(self, now: float) -> None:
        """Advance the clock and detect a local stall, during which missing responses say nothing about other members.
        """
        self._note_pause()
        gap = now - self._now
        if math.isinf(gap):
            self._grace_start = now
        self._now = max(now, self._now)
        if not self.timing.stall_s < gap < math.inf or self.is_alone:
            return
        self.stalls += 1
        self._health.degrade()
        self._probing.clear()
        self._table.delay(gap)

    # --- local and operator changes --------------------------------------------------------------------

    def update_self(self, **fields: Any) -> None:
        """Change this node's name, addresses, zone, capacity or version, and broadcast the change."""
        if any(getattr(self.me, field) != value for field, value in fields.items()):
            self._bump_incarnation(self.me.incarnation, **fields)

    def report_disk(self, used_bytes: int, free_bytes: int, fault: str = "", fault_s: int = 0) -> None:
        """Update the disk usage that this node's own messages carry."""
        self.me = self.me._replace(
            used_bytes=used_bytes, free_bytes=free_bytes, fault=fault[:MAX_TEXT], fault_s=fault_s
        )

    def report_disks(self, working: int, full: tuple[str, ...], absent: int) -> None:
        """Update what these messages say about `[storage] disks`."""
        self.me = self.me._replace(disks=working, full_disks=full, absent_disks=absent)

    def report_cuts(self, allows: bool) -> None:
        """Update what they say about cut leaves."""
        self.me = self.me._replace(cuts=ALLOWS_CUTS if allows else READS_CUTS)

    def drain(self, is_draining: bool = True) -> None:
        """Start or stop giving up this node's shards."""
        self.update_self(drains=is_draining)

    def leave(self) -> None:
        """Announce departure with the next probes, after which the driver stops. Only a restart reverses this."""
        self._bump_incarnation(self.me.incarnation, state="left")

    def forget(self, now: float, id: str) -> MemberChange:
        """Remove a dead member cluster-wide. If it is alive after all, it refutes this. Raises NotFound or Refused."""
        self._advance(now)
        row = self._table.get(id)
        if row is None or row.state == "left":
            raise errors.NotFound(f"no member has the id {id}; `p2pfs-cli peers` lists them")
        if row.state != "dead":
            raise errors.Refused(f"{row.name} is {row.state}: only a dead member can be forgotten; stop it first")
        return self._apply(now, row._replace(state="left", dead_s=0), self.me.id)[0]

    def revoke(self, now: float, ids: Iterable[str]) -> list[MemberChange]:
        """Add ids to the revocation list and remove their members, alive or not."""
        self._advance(now)
        changes = []
        for id in self.revoked.merge(ids):
            self._unconfirmed.drop(id)
            row = self._table.get(id)
            if row is not None and row.state != "left":
                changes += self._apply(now, row._replace(state="left", dead_s=0), self.me.id)
        return changes


# --- broadcasts ----------------------------------------------------------------------------------------
# The queue of membership updates to gossip: SWIM's infection-style dissemination (section 4.1).
#
# Each row is piggybacked on a bounded number of messages, least sent first. The caller supplies the bound, a small
# multiple of the logarithm of the cluster size.

class _Broadcast(NamedTuple):
    """A queued row. Items sort by transmit count, then newest first."""

    transmits: int
    age: int
    row: Member


class Broadcasts:
    """Rows awaiting broadcast, with their transmit counts. A suspect has one row for each accuser."""

    def __init__(self) -> None:
        self._items: dict[str, dict[str, _Broadcast]] = {}
        self._ages = count(0, -1)

    def replace(self, row: Member) -> None:
        """Queue a row, dropping any older ones for that member."""
        self._items[row.id] = {row.accuser: _Broadcast(0, next(self._ages), row)}

    def add(self, row: Member) -> None:
        """Queue a suspect row from an additional accuser."""
        self._items.setdefault(row.id, {})[row.accuser] = _Broadcast(0, next(self._ages), row)

    def take(self, limit: int, max_transmits: int, is_reachable: bool, skip: str) -> list[Member]:
        """Return the rows to send now. The send counts only if `is_reachable`; a row is dropped after `max_transmits`
        sends.
        """
        waiting = (item for id, items in self._items.items() if id != skip for item in items.values())
        chosen = heapq.nsmallest(limit, waiting, key=lambda item: item[:2])
        for item in chosen if is_reachable else ():
            items = self._items[item.row.id]
            if item.transmits + 1 < max_transmits:
                items[item.row.accuser] = item._replace(transmits=item.transmits + 1)
            else:
                del items[item.row.accuser]
            if not items:
                del self._items[item.row.id]
        return [item.row for item in chosen]
