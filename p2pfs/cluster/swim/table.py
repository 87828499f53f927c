"""The SWIM membership table: one row per member, merged by precedence, and the suspicion timers.

The protocol itself, including probing and gossip, is in `cluster/swim/membership.py`.
"""

import math
from collections.abc import Iterator
from typing import NamedTuple

from p2pfs.cluster.swim.member import MAX_DEAD_S, MAX_ROWS, Member
from p2pfs.cluster.swim.suspicion import Suspicion


class SwimTiming(NamedTuple):
    """Failure detector settings. The defaults detect a killed member within 5 s in clusters of up to about ten."""

    probe_interval_s: float = 0.5
    probe_timeout_s: float = 0.5
    busy_s: float = 5.0
    """Replaces `probe_timeout_s` once the member's host has accepted the probe: its process runs but may lack CPU."""
    helpers: int = 3
    """Number of members asked for an indirect probe."""
    suspicion_min_s: float = 2.2
    """Time from suspect to dead with enough confirmations. It grows logarithmically above ten members."""
    suspicion_max_factor: float = 3.0
    """How many times longer that takes without any confirmation."""
    confirmations: int = 2
    """Number of independent accusers after the first that is enough (Lifeguard's K)."""
    retransmit: int = 4
    """An update is sent this many times the logarithm of the cluster size (SWIM's lambda)."""
    burst_interval_s: float = 0.1
    """Interval between probes that carry this node's refutation, which races with suspicion timers."""
    sync_interval_s: float = 30.0
    """Interval between full table exchanges with one member."""
    revive_interval_s: float = 5.0
    """Interval between probes of dead members."""
    forget_after_s: float = 90 * 24 * 3600.0
    """How long the row of a member that left is kept, so that a node that was down for less cannot resurrect it."""
    stall_s: float = 1.0
    """A gap this long between calls means that this node was stalled."""
    start_s: float = 5.0
    """Grace period without suspicions after startup and after discovering a member. Nodes that start together are busy
    with handshakes.
    """
    max_members: int = MAX_ROWS
    """Rows beyond this many are refused."""


class MemberChange(NamedTuple):
    """An updated row. `old` is the previous state, or empty for a new member, and may equal `new`."""

    member: Member
    old: str
    new: str


class KnownMember(NamedTuple):
    """A row with this node's own observations. Times are on the driver's clock."""

    member: Member
    state_since: float
    last_seen: float | None = None
    """When the last message from the member arrived."""
    rtt_s: float | None = None
    """Moving average of its probe round-trip time."""
    is_proven: bool = True
    """This node has had contact with it, possibly before a restart. Otherwise it is only reported dead by others."""


class _MemberState:
    """The mutable state kept for one member."""

    __slots__ = (
        "is_proven",
        "last_seen",
        "missed_at",
        "missed_incarnation",
        "misses",
        "row",
        "rtt_s",
        "spoke_at",
        "state_since",
        "suspicion",
    )

    def __init__(self, row: Member, since: float, is_proven: bool) -> None:
        self.row = row
        self.is_proven = is_proven
        self.state_since = since
        self.last_seen: float | None = None
        self.rtt_s: float | None = None
        self.spoke_at = -math.inf
        """When it last sent us gossip itself."""
        self.misses = 0
        """Number of consecutive probes that it did not answer."""
        self.missed_at = math.inf
        """When the first of those probes timed out."""
        self.missed_incarnation: int | None = None
        """Its incarnation when it last missed a probe."""
        self.suspicion: Suspicion | None = None


class MemberTable:
    """All members but this node itself."""

    def __init__(self, timing: SwimTiming) -> None:
        self.reachable: set[str] = set()
        """Ids of the alive and suspect members."""
        self.refused = 0
        """Number of rows rejected or evicted because the table was full."""
        self._timing = timing
        self._entries: dict[str, _MemberState] = {}
        self._suspects: set[str] = set()
        self._left: set[str] = set()
        self._next_expiry = math.inf
        """No row of a departed member expires before this time. It spares the frequent `expire` a scan of hundreds."""

    @property
    def size(self) -> int:
        """The number of reachable members, including this node."""
        return len(self.reachable) + 1

    # --- queries ---------------------------------------------------------------------------------------

    def get(self, id: str) -> Member | None:
        """Return a member's row, or None if it is unknown."""
        entry = self._entries.get(id)
        return entry.row if entry else None

    def is_proven(self, id: str) -> bool:
        """Return whether the member is in the table, and not merely because others report it dead."""
        entry = self._entries.get(id)
        return entry is not None and entry.is_proven

    def in_state(self, *states: str) -> list[Member]:
        """Return the rows in any of these states."""
        return [entry.row for entry in self._entries.values() if entry.row.state in states]

    def known(self) -> Iterator[KnownMember]:
        """Yield every row with this node's observations."""
        for entry in self._entries.values():
            yield KnownMember(entry.row, entry.state_since, entry.last_seen, entry.rtt_s, entry.is_proven)

    def with_dead_time(self, row: Member, now: float) -> Member:
        """Return the row for sending, with `dead_s` updated if the member is dead or has left."""
        entry = self._entries.get(row.id)
        if entry is None or row.state not in ("dead", "left"):
            return row
        return row._replace(dead_s=min(max(0, int(now - entry.state_since)), MAX_DEAD_S))

    # --- updates ---------------------------------------------------------------------------------------

    def record_contact(self, now: float, id: str, rtt_s: float | None = None) -> None:
        """Record a message from the member. `rtt_s` is the round-trip time if it answered a probe."""
        entry = self._entries.get(id)
        if entry is None:
            return
        entry.last_seen = now
        entry.is_proven = True
        if rtt_s is not None:
            entry.misses, entry.missed_at = 0, math.inf
            entry.rtt_s = rtt_s if entry.rtt_s is None else entry.rtt_s + (rtt_s - entry.rtt_s) / 8

    def record_gossip(self, now: float, id: str) -> None:
        """Record that the member sent us gossip directly, whichever side opened the connection."""
        self.record_contact(now, id)
        if id in self._entries:
            self._entries[id].spoke_at = now

    def record_miss(self, now: float, id: str) -> None:
        """Record that the member did not answer a probe."""
        entry = self._entries.get(id)
        if entry is not None:
            entry.misses += 1
            entry.missed_at = min(entry.missed_at, now)
            entry.missed_incarnation = entry.row.incarnation

    def has_missed_probe(self, row: Member) -> bool:
        """Return whether the member has missed a probe in this incarnation."""
        return self._entries[row.id].missed_incarnation == row.incarnation

    def reaches_us_only(self, now: float, id: str, silence_s: float) -> bool:
        """Return whether the member has contacted us since it stopped answering probes, and within `silence_s`."""
        entry = self._entries.get(id)
        return entry is not None and entry.misses > 1 and entry.spoke_at > max(entry.missed_at, now - silence_s)

    def merge(self, now: float, row: Member, source_id: str) -> MemberChange | None:
        """Merge a row, which replaces the local one if its precedence is larger. Return None if nothing changed.

        `source_id` is the sender, or empty for this node's disk. It counts as the accuser if a suspect row names none.
        """
        entry = self._entries.get(row.id)
        is_proven = source_id in ("", row.id)
        if entry is None:
            if row.state == "left" and row.dead_s >= self._timing.forget_after_s:
                return None  # All other nodes are dropping it too.
            if not self._has_space(row.state, is_proven):
                self.refused += row.state != "left"  # A member that left is no loss.
                return None
            entry = self._entries[row.id] = _MemberState(row, now, is_proven)
            old = ""
        elif row.precedence > entry.row.precedence:
            old = entry.row.state
            entry.is_proven |= is_proven
        else:
            return None
        self._adopt(now, entry, row, source_id, old)
        return MemberChange(row, old, row.state)

    def _has_space(self, state: str, is_proven: bool) -> bool:
        """Make room for one more row if possible.

        Members that are only reported dead fill at most half the table and are evicted for confirmed ones. Members that
        left are evicted first, oldest first.
        """
        free_slots = self._timing.max_members - 1 - len(self._entries)
        reserved = 0 if is_proven else self._timing.max_members // 2
        if free_slots > reserved or state == "left":
            return free_slots > reserved
        if self._left and free_slots + len(self._left) > reserved:
            self._drop(min(self._left, key=lambda id: self._entries[id].state_since))
            return True
        unproven_id = next((id for id, entry in self._entries.items() if not entry.is_proven), None)
        if not is_proven or unproven_id is None:
            return False
        self._drop(unproven_id)
        self.refused += 1
        return True

    def _drop(self, id: str) -> None:
        del self._entries[id]
        for ids in (self._suspects, self._left):
            ids.discard(id)

    def _adopt(self, now: float, entry: _MemberState, row: Member, accuser: str, old: str) -> None:
        # Probes that went to another address, or to a member that was down, say nothing about the route to it.
        if row.addresses != entry.row.addresses or (row.is_reachable and not entry.row.is_reachable):
            entry.misses, entry.missed_at = 0, math.inf
        entry.row = row
        if row.state != old:
            entry.state_since = now - (row.dead_s if row.state in ("dead", "left") else 0)
            if entry.last_seen is not None:  # It was alive then, whatever others report.
                entry.state_since = max(entry.state_since, entry.last_seen)
        (self.reachable.add if row.is_reachable else self.reachable.discard)(row.id)
        (self._suspects.add if row.state == "suspect" else self._suspects.discard)(row.id)
        (self._left.add if row.state == "left" else self._left.discard)(row.id)
        if row.state == "left":
            self._next_expiry = min(self._next_expiry, entry.state_since + self._timing.forget_after_s)
        entry.suspicion = self._suspicion(now, row.accuser or accuser) if row.state == "suspect" else None

    def _suspicion(self, now: float, accuser: str) -> Suspicion:
        # The first accuser and the suspect itself cannot confirm.
        expected = min(self._timing.confirmations, max(0, self.size - 2))
        min_s = self._timing.suspicion_min_s * max(1.0, math.log10(self.size))
        return Suspicion(now, accuser, expected, min_s, min_s * self._timing.suspicion_max_factor)

    def confirm(self, row: Member, accuser: str) -> bool:
        """Record another accuser of a current suspect. Return True if that should be broadcast."""
        entry = self._entries.get(row.id)
        if entry is None or entry.suspicion is None or row.precedence != entry.row.precedence:
            return False
        return entry.suspicion.confirm(row.accuser or accuser)

    def record_disk(self, row: Member) -> None:
        """Record a member's own disk report, which is newer than any gossip."""
        entry = self._entries.get(row.id)
        if entry and row.precedence == entry.row.precedence:
            entry.row = entry.row._replace(
                used_bytes=row.used_bytes, free_bytes=row.free_bytes, fault=row.fault, fault_s=row.fault_s,
                disks=row.disks, full_disks=row.full_disks, absent_disks=row.absent_disks, cuts=row.cuts,
            )

    def expire(self, now: float) -> list[MemberChange]:
        """Declare timed-out suspects dead, and drop members that left long ago."""
        changes = []
        for id in sorted(self._suspects):
            entry = self._entries[id]
            if entry.suspicion and now >= entry.suspicion.deadline:
                dead = entry.row._replace(state="dead", accuser="", dead_s=0)
                self._adopt(now, entry, dead, "", "suspect")
                changes.append(MemberChange(dead, "suspect", "dead"))
        if now > self._next_expiry:
            expiries = {id: self._entries[id].state_since + self._timing.forget_after_s for id in self._left}
            for id in [id for id, expiry in expiries.items() if now > expiry]:
                self._drop(id)
            self._next_expiry = min((expiries[id] for id in self._left), default=math.inf)
        return changes

    def delay(self, by_s: float) -> None:
        """Extend every suspicion timer."""
        for id in self._suspects:
            suspicion = self._entries[id].suspicion
            if suspicion:
                suspicion.delay(by_s)
