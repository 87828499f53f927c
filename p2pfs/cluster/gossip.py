"""Runs the SWIM protocol for the membership table: probes, indirect probes and push/pull exchanges.

The rules are in `cluster/swim/membership.py`; this module adds only the connections and the clock.
"""

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable

from p2pfs import errors, green
from p2pfs.cluster import hlc
from p2pfs.cluster.cluster_view import QUERY_TIMEOUT_S, Cluster
from p2pfs.cluster.features import too_old_message
from p2pfs.cluster.peer_client import CONNECT_S, HANDSHAKE_S, PeerClient
from p2pfs.cluster.seeds import SeedDiscovery
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.swim.membership import TICK_S
from p2pfs.cluster.swim.table import MemberChange
from p2pfs.cluster.verbs import MEMBERS, PING, PINGREQ, Table, Target, Updates
from p2pfs.formats import placement
from p2pfs.formats.problems import Advice, Problem
from p2pfs.net.client_connection import Connection
from p2pfs.net.handler_session import Session, handles
from p2pfs.worker import Worker

CONCURRENT_CHECKS = 4
"""Maximum number of concurrent checks for a duplicate identity."""
MAX_LINES_PER_MINUTE = 6
"""Limit for each member. Further changes are logged only with `[log] level = debug`."""
log = logging.getLogger(__name__)

ROWS_PER_PING = 24
PLACEMENT_INTERVAL_S = 1.0
MESSAGE_TIMEOUT_S = 5.0
MAX_CONFIRMATIONS = 8
"""Maximum number of unconfirmed members that are probed concurrently."""
MERGE_BATCH = 64
"""Number of rows merged before yielding to other greenlets; about a millisecond of work."""
LOG_INTERVAL_S = 60.0


class Gossip(Worker):
    """The greenlets that keep the membership table up to date.

    `on_change` receives every state change once, and `on_revoke` is called when IDs are revoked. Both may wait for disk
    I/O.
    """

    def __init__(
        self,
        cluster: Cluster,
        seeds: tuple[str, ...],
        on_change: Callable[[list[MemberChange]], None],
        on_duplicate: Callable[[errors.IdentityRefused], None],
        on_revoke: Callable[[], None],
    ) -> None:
        super().__init__("gossip")
        self.cluster = cluster
        self._on_change = on_change
        self._on_revoke = on_revoke
        self._releases = cluster.peers.releases
        self._duplicate_check = DuplicateIdCheck(cluster, self._group, on_duplicate)
        self._seed_discovery = SeedDiscovery(cluster, seeds, self._own_table, self.receive_table)
        self._confirmations = green.Group("confirmations")
        self._merge_lock = green.Semaphore(1)
        self._skew_logged_at = -math.inf
        self._change_log = MemberChangeLog()
        self._due = math.inf
        """When the next tick is due."""

    def start(self) -> None:
        """Start probing members, and contacting seeds while members are missing."""
        changes = [self.cluster.changes]
        self._group.loop("tick", self._tick, wakes_on=changes)
        self._group.loop("probe", self._probe_next, wakes_on=changes)
        self._group.loop("seeds", self._seed_discovery.discover, wakes_on=[*changes, self._seed_discovery.new_seeds])
        self._group.loop("out-after", self._refresh_placement, PLACEMENT_INTERVAL_S, changes)

    def set_seeds(self, seeds: tuple[str, ...]) -> None:
        """Replace the configured seeds, and have them contacted without the backoff."""
        self.cluster.has_seeds = bool(seeds)
        self._seed_discovery.set_seeds(seeds)

    def stop(self) -> None:
        """Stop without announcing it, because a restarting node has not left. The others notice by probing."""
        super().stop()
        self._confirmations.close()

    def problems(self) -> list[Problem]:
        """Name the nodes that are refused as too old."""
        names = self._releases.refused_names()
        return [Problem("degraded", too_old_message(name), (Advice("inspect", name),)) for name in names]

    # --- membership messages -------------------------------------------------------------------------

    @handles(PING)
    def _answer_probe(self, session: Session, updates: Updates) -> Updates:
        self.receive(updates, session.member_id)
        return self._updates_for(updates.sender)

    @handles(PINGREQ)
    def _probe_for_caller(self, session: Session, target: Target) -> None:
        peer = self.cluster.peer(target.id)
        try:
            self.ping(peer, self.cluster.membership.probe_timeout_s)
        except errors.P2pfsError as error:
            # Do not pass the target's error on unchanged: the caller would take it for a fault of this node.
            raise errors.NotFound(f"no answer: {error}") from None

    @handles(MEMBERS)
    def _exchange_tables(self, session: Session, table: Table) -> Table:
        self.receive_table(table, session.member_id)
        return self._own_table()

    def receive(self, message: Table, sender_id: str) -> None:
        """Merge a request or response. `sender_id` is the ID that TLS authenticated.

        Raises ProtocolError, IdentityRefused.
        """
        sender, rows = message.sender, message.rows
        if sender.id != sender_id:
            raise errors.IdentityRefused(f"{sender_id} claims to be {sender.id}")
        self._releases.check_sender(sender)
        self._receive_revoked(list(message.revoked))
        self._merge([sender], sender_id)
        for start in range(0, len(rows), MERGE_BATCH):
            self._merge(rows[start : start + MERGE_BATCH], sender_id)
            green.sleep(0)
        self.cluster.has_gossiped = True
        if message.unreached is not None:
            self.cluster.record_reachability(sender.id, message.unreached, bool(message.borrows))

    def receive_table(self, table: Table, sender_id: str) -> None:
        """Like `receive`, for a full table. Only one table is merged at a time, regardless of its sender."""
        with self._merge_lock:
            self.receive(table, sender_id)

    def _merge(self, rows: list[Member], sender_id: str) -> None:
        rows = self._drop_future_rows(rows, sender_id)
        # A member of the last release still talks to older ones, and reports them as alive.
        rows = [row for row in rows if not (row.is_reachable and self._releases.is_refused(row.id))]
        self._duplicate_check.check_rows(rows)
        for row in rows:
            if row.id == sender_id and self.cluster.membership.get(sender_id) is None:
                placement.precompute(sender_id)  # one by one, so that many new members do not stall the event loop
        self._apply_changes(self.cluster.membership.merge(time.monotonic(), rows, sender_id))

    def _drop_future_rows(self, rows: list[Member], sender_id: str) -> list[Member]:
        """Drop rows whose incarnation, which begins at a start time, is so far ahead that it would win for a day."""
        latest = int(time.time() * 1000) + hlc.MAX_AHEAD_MS
        valid = [row for row in rows if row.incarnation <= latest]
        if len(valid) < len(rows) and time.monotonic() - self._skew_logged_at > LOG_INTERVAL_S:
            self._skew_logged_at = time.monotonic()
            log.warning("membership rows from %s refused: over a day in the future; check its clock", sender_id)
        return valid

    def _updates_for(self, to: Member) -> Updates:
        membership = self.cluster.membership
        rows = membership.updates(ROWS_PER_PING, to.id)
        known = membership.get(to.id)
        if known is not None and known.addresses != to.addresses:
            # Another node has the same ID and outranks it. Send that row, so it can check which one started first.
            rows.append(known)
        is_unreached = to.id in self.cluster.unreached
        borrows = is_unreached or self.cluster.uses_reverse_dial(to.id)
        return Updates(membership.me, rows, tuple(membership.revoked_updates()), is_unreached, borrows)

    def _own_table(self) -> Table:
        membership = self.cluster.membership
        return Table(membership.me, membership.snapshot()[1:], tuple(membership.revoked.all()))

    def announce(self) -> None:
        """Send this node's row to all live members now."""
        self.cluster.ask_peers(lambda peer: self.ping(peer, QUERY_TIMEOUT_S), QUERY_TIMEOUT_S)

    def forget(self, id: str) -> None:
        """Forget a dead member. The others learn of it through the next probes. Raises NotFound, Refused."""
        self._apply_changes([self.cluster.membership.forget(time.monotonic(), id)])

    def revoke(self, *ids: str) -> list[Member]:
        """Revoke IDs permanently on all nodes, and return the members that have not confirmed them yet.

        Raises NoSpace, Busy or Refused if the revocation is in force but cannot be persisted here.
        """
        self._apply_revoked(list(ids))
        pushes = {
            peer.member.id: self._group.spawn("revoke", self._push_revocation, peer, set(ids))
            for peer in self.cluster.live_peers()
        }
        green.wait(list(pushes.values()), timeout=MESSAGE_TIMEOUT_S)
        confirmed = {self.cluster.id, *(member_id for member_id, greenlet in pushes.items() if greenlet.value)}
        return [member for member in self.cluster.members() if member.id not in confirmed]

    def _push_revocation(self, peer: PeerClient, ids: set[str]) -> bool:
        """Push the revocation and report whether the peer confirms it."""
        try:
            response = self._push(peer)
            self.receive_table(response, peer.member.id)
            return ids.issubset(response.revoked)
        except errors.P2pfsError as error:
            log.warning("%s does not know yet what was revoked: %s", peer.member.name, error)
            return False

    def _receive_revoked(self, ids: list[str]) -> None:
        try:
            self._apply_revoked(ids)
        except (errors.NoSpace, errors.Busy, errors.Refused) as error:
            log.error("cannot save the revoked ids, so they apply only until a restart: %s", error)

    def _apply_revoked(self, ids: list[str]) -> None:
        membership = self.cluster.membership
        before = len(membership.revoked)
        self._apply_changes(membership.revoke(time.monotonic(), ids))
        if len(membership.revoked) > before:
            self._on_revoke()

    def leave(self) -> None:
        """Announce that this node, which has been drained, is leaving permanently."""
        self.cluster.membership.leave()
        self.cluster.ask_peers(lambda peer: self._push_pull(peer.member), MESSAGE_TIMEOUT_S)

    def _apply_changes(self, changes: list[MemberChange]) -> None:
        if not changes:
            return
        self.cluster.changed()
        if any((change.old, change.new) == ("dead", "left") for change in changes):
            self.cluster.on_change()  # Placement may be the same, but its replicas are no longer counted as missing.
        self._on_change(changes)
        for change in changes:
            self._change_log.record(change)
            if not change.member.is_reachable:
                self.cluster.peers.drop(change.member.id)

    # --- the loops -----------------------------------------------------------------------------------

    def _refresh_placement(self) -> green.Pause:
        # A dead member loses its shards after `out_after`, without any change to its record.
        self.cluster.changed()
        return green.Idle(PLACEMENT_INTERVAL_S) if self.cluster.membership.is_alone else PLACEMENT_INTERVAL_S

    def _tick(self) -> green.Pause:
        membership, now = self.cluster.membership, time.monotonic()
        if membership.is_alone:
            self._due = math.inf
            return green.Idle()
        self._apply_changes(membership.tick(now, max(0.0, now - self._due)))
        partner = membership.next_sync(now)
        if partner is not None:
            self._group.spawn(f"exchange-{partner.name}", self._push_pull, partner)
        self._confirm_next()
        self._due = time.monotonic() + TICK_S
        return TICK_S

    def _probe_next(self) -> green.Pause:
        if self.cluster.membership.is_alone:
            return green.Idle()
        target = self.cluster.membership.next_probe(time.monotonic())
        if target is not None:
            self._group.spawn(f"probe-{target.name}", self._probe, target)
        return self.cluster.membership.probe_interval_s()

    def _confirm_next(self) -> None:
        while len(self._confirmations) < MAX_CONFIRMATIONS:
            target = self.cluster.membership.next_unconfirmed(time.monotonic())
            if target is None:
                break
            self._confirmations.spawn(target.name, self._confirm, target)

    def _confirm(self, target: Member) -> None:
        self._probe(target)
        if self.cluster.membership.get(target.id) is None:
            self.cluster.peers.forget(target.id)

    def _probe(self, target: Member) -> None:
        membership = self.cluster.membership
        try:
            round_trip_s = self.ping(
                self.cluster.peers.get(target), membership.probe_timeout_s, membership.busy_timeout_s
            )
        except errors.P2pfsError as error:
            log.debug("probe of %s: %s", target.name, error)
            is_refused = _is_refused(error)
        else:
            membership.probe_ok(time.monotonic(), target.id, round_trip_s)
            return
        helpers = membership.probe_failed(time.monotonic(), target.id)
        if self._releases.is_refused(target.id):
            helpers, is_refused = [], True  # a helper of the last release would vouch for it
        probes = [
            self._group.spawn(f"pingreq-{helper.name}", self._probe_indirectly, helper, target.id) for helper in helpers
        ]
        green.wait(probes, timeout=2 * membership.probe_timeout_s)
        results = [probe.value for probe in probes]
        if True in results:
            self._apply_changes(membership.indirect_ok(time.monotonic(), target.id))
        else:
            self._apply_changes(
                membership.indirect_failed(time.monotonic(), target.id, results.count(None), is_refused)
            )

    def ping(self, peer: PeerClient, timeout_s: float, busy_s: float = 0.0) -> float:
        """Probe a peer, exchanging broadcasts, and return the round-trip time in seconds. Raises P2pfsError.

        `busy_s` is the longer timeout that applies once the peer's host has received the request, or while connecting.
        Giving up and retrying would only add load to a member that is short of CPU.
        """
        longest_s = max(timeout_s, busy_s)

        def use(connection: Connection) -> tuple[Updates, float]:
            begin = time.monotonic()  # start timing only now, because connecting takes several round trips
            response = connection.call(PING, self._updates_for(peer.member), first_byte_s=longest_s, ack_s=timeout_s)
            return response, time.monotonic() - begin

        connect_s = 0.0 if peer.is_connected("probe") else CONNECT_S + HANDSHAKE_S
        with green.deadline(longest_s + connect_s, f"PING of {peer.member.name}"):
            response, round_trip_s = peer.call("probe", use, longest_s)
        peer.window.record_rtt(round_trip_s)
        self.receive(response, peer.member.id)
        return round_trip_s

    def _probe_indirectly(self, helper: Member, target_id: str) -> bool | None:
        """Report whether the helper reached the target. None means no response, so this node may be the slow one."""
        timeout_s = 2 * self.cluster.membership.probe_timeout_s
        try:
            with green.deadline(timeout_s, f"PINGREQ to {helper.name}"):
                self.cluster.peers.get(helper).call(
                    "probe", lambda it: it.call(PINGREQ, Target(target_id), first_byte_s=timeout_s), timeout_s
                )
        except errors.NotFound:
            return False
        except errors.P2pfsError as error:
            log.debug("indirect probe by %s: %s", helper.name, error)
            # A refused connection shows that the helper is down, not that this node is slow.
            return False if _is_refused(error) else None
        return True

    def _push_pull(self, partner: Member) -> None:
        """Full push/pull of the table with one member."""
        try:
            self.receive_table(self._push(self.cluster.peers.get(partner)), partner.id)
        except errors.P2pfsError as error:
            log.warning("exchange with %s: %s", partner.name, error)

    def _push(self, peer: PeerClient) -> Table:
        return peer.call("probe", lambda it: it.call(MEMBERS, self._own_table()), MESSAGE_TIMEOUT_S)


def _is_refused(error: errors.P2pfsError) -> bool:
    return isinstance(error.__cause__, ConnectionRefusedError)


class MemberChangeLog:
    """Logs state changes, with a limit so that a flapping member does not flood the log."""

    def __init__(self) -> None:
        self._lines: Counter[str] = Counter()
        self._window_start = -math.inf

    def record(self, change: MemberChange) -> None:
        """Log the change if the member's state differs from before."""
        if change.old == change.new:
            return
        now, member = time.monotonic(), change.member
        if now - self._window_start > 60.0:
            self._window_start = now
            self._lines.clear()
        self._lines[member.id] += 1
        state = "away" if change.new == "dead" and member.is_part_time else change.new
        level = logging.WARNING if state == "dead" else logging.INFO
        log.log(
            level if self._lines[member.id] <= MAX_LINES_PER_MINUTE else logging.DEBUG,
            "member %s is %s", member.name, state,
            extra={"id": member.id, "before": change.old, "address": ",".join(member.addresses)},
        )


class DuplicateIdCheck:
    """Detects a second node with this node's identity, as after copying a data directory. The later one gives way."""

    def __init__(
        self, cluster: Cluster, group: green.Group, on_duplicate: Callable[[errors.IdentityRefused], None]
    ) -> None:
        """`on_duplicate` is called if a duplicate is found that started before this node."""
        self._cluster = cluster
        self._group = group
        self._on_duplicate = on_duplicate
        self._checking: set[tuple[str, ...]] = set()

    def check_rows(self, rows: Iterable[Member]) -> None:
        """Check rows that list our ID at another address: each is either stale or a second node with our key."""
        me = self._cluster.membership.me
        for row in rows:
            is_new = row.id == me.id and row.addresses != me.addresses and row.addresses not in self._checking
            if is_new and len(self._checking) < CONCURRENT_CHECKS:
                self._checking.add(row.addresses)
                self._group.spawn("identity", self._check_all, row.addresses)

    def _check_all(self, addresses: tuple[str, ...]) -> None:
        try:
            for address in addresses:
                self._check_address(address)
        finally:
            self._checking.discard(addresses)

    def _check_address(self, address: str) -> None:
        try:
            response = self._cluster.peers.identify(address)
        except errors.P2pfsError as error:
            log.info("no second node with our identity at %s: %s", address, error)
            return
        # The instance ID begins with the start time, so the later node gives way, whichever one notices.
        if response.id == self._cluster.id and response.instance < self._cluster.peers.caller.instance:
            self._on_duplicate(errors.IdentityRefused(
                f"{address} has this node's identity (id {self._cluster.id}) and was there first; "
                "was the data directory copied? Run only the copy with the newer data, or move identity.pem out of the "
                "other one to make it a new node, which needs disks of its own if it has [storage] disks"
            ))
