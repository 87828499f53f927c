"""Ends credentials on all nodes, and tells whether one has ended (docs/internals/TRUST.md#revocation)."""

import contextlib
from collections.abc import Callable

from p2pfs import errors, green
from p2pfs.access.revocations import (
    KEY_LEASE_S,
    LOGIN_LEASE_S,
    LOGOUT,
    logout_expiry,
    logout_key,
    revoked_key,
)
from p2pfs.access.verbs import RECALL
from p2pfs.cluster.cluster_view import QUERY_TIMEOUT_S
from p2pfs.cluster.gossip import Gossip
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.cluster.swim.revocation import MAX_IDS
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.ledger.proposer import Proposer, check_outcome
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.raft_transport import member_of
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import MAX_ROWS, RowKey, Txn
from p2pfs.net.handler_session import Session, handles

MAX_LISTED_IDS = MAX_IDS // 2
"""Links and keys use the revocation list only up to this length, which leaves room for stolen nodes and certificates.
"""
CATCH_UP_S = 5.0
"""How long a token waits for the ledger. An election takes less."""
KEPT_AFTER_EXPIRY_S = 86400
"""A node whose clock is behind would accept an expired cookie again."""
MAX_LOGOUTS = 100_000
"""Anyone who can log in can make these rows."""
PURGED_LOGOUTS = 100
"""Each logout deletes up to this many rows of expired cookies."""
CLOCK_RATE_MARGIN = 1.01


class Leases:
    """The leases under which gateways cache credentials and bucket settings (Gray and Cheriton, 1989).

    A lease begins with a linearizable read, so a gateway that is cut off gets no new one.
    """

    def __init__(self, raft_node: RaftNode, proposer: Proposer, outdate_caches: Callable[[], None]) -> None:
        self._raft_node, self._cluster = raft_node, raft_node.cluster
        self._proposer, self._outdate_caches = proposer, outdate_caches

    def end_own(self) -> list[str]:
        """End the leases of this node's gateways, even of hung ones, and return the nodes that may have others."""
        self._outdate_caches()
        raft_node, cluster = self._raft_node, self._cluster
        since_s = since_boot_s() - KEY_LEASE_S * CLOCK_RATE_MARGIN
        holders = {member.id for member in cluster.members()}
        # A learner gets its leases from a voter, which names it as a reader. A former voter or process does not.
        if raft_node.raft.voters and raft_node.settled_since < since_s:
            absent = {it.id for it in cluster.dead_members() if cluster.is_optional(it)}
            holders -= absent.difference(map(member_of, raft_node.raft.voters))
        # A reader may also have just joined, or may have been forgotten.
        return sorted(holders.union(self._proposer.readers_since(since_s)))

    def recall(self, lease_s: float) -> None:
        """Return once no gateway relies on a read from before this call: all nodes have said so, or the time is up."""
        def ask(peer: PeerClient) -> list[str]:
            return peer.call("probe", lambda it: it.call(RECALL, None, first_byte_s=wait_s), wait_s)

        expiry_s, wait_s = since_boot_s() + lease_s * CLOCK_RATE_MARGIN, min(lease_s, QUERY_TIMEOUT_S)
        confirmed = {self._cluster.id: self.end_own(), **self._cluster.ask_peers(ask, wait_s).results}
        if any(id not in confirmed for holders in confirmed.values() for id in holders):
            while (left_s := expiry_s - since_boot_s()) > 0:
                green.sleep(max(left_s, 0.001))


class Revoker:
    """A revocation is a row of the ledger, which orders it before all later checks. It is also on the revocation list,
    which needs no majority and outlasts an old ledger.
    """

    def __init__(
        self, ledger: ReplicatedLedger, gossip: Gossip, confirmed_ms: Callable[[], int | None],
        await_disks: Callable[[], None], outdate_caches: Callable[[], None],
    ) -> None:
        """`await_disks` returns once the copies of the metadata have the revocation list.

        `outdate_caches` makes this node's gateways forget what they have cached.
        """
        self._raft_node, self._proposer, self._raft_cluster = ledger.raft_node, ledger.proposer, ledger.raft_cluster
        self._gossip, self._cluster = gossip, gossip.cluster
        self._confirmed_ms, self._await_disks = confirmed_ms, await_disks
        self._listed = gossip.cluster.membership.revoked
        self.leases = Leases(ledger.raft_node, ledger.proposer, outdate_caches)
        self._born_in_outage: dict[str, tuple[int, float]] = {}
        """The Raft term and the time at which each such token was made."""

    # --- checks --------------------------------------------------------------------------------------

    def is_revoked(self, id: str) -> bool:
        """Return whether this node knows that an ID is revoked."""
        return id in self._listed or self._has_row(revoked_key(id))

    def is_logged_out(self, cookie: str, expires: int) -> bool:
        """Return whether this node knows of a cookie's logout."""
        return self._has_row(logout_key(cookie, expires))

    def _has_row(self, row_key: RowKey) -> bool:
        return bool(self._raft_node.raft.voters) and self._raft_node.read(lambda it: it.row(row_key)) is not None

    def catch_up(self) -> str:
        """Learn of all revocations that were acknowledged before the call. Return why that fails, or ""."""
        # Without a ledger, a revocation needs every member. But one may have been created without an optional member.
        if not self._raft_node.raft.voters and not self._cluster.is_optional(self._cluster.membership.me):
            return ""
        if outage := self._raft_cluster.outage_reason:
            return outage
        try:
            with green.deadline(CATCH_UP_S, "a request to the Raft leader"):
                self._proposer.sync()
        except (errors.Unreachable, errors.DeadlinePassed) as error:
            return str(error)
        self._born_in_outage.clear()
        return ""

    def note_new_token(self, id: str) -> None:
        """Vouch for a token with a new ID until this node is back in touch: the others have not seen it either."""
        if self.catch_up():
            self._born_in_outage[id] = self._raft_node.raft.term, since_boot_s()

    def vouches_for(self, token_id: str) -> bool:
        """Return whether a token needs no majority. See `note_new_token`."""
        if token_id not in self._born_in_outage:
            return False
        raft, (term, born_s) = self._raft_node.raft, self._born_in_outage[token_id]
        return raft.term == term and not raft.has_heard_leader(born_s)  # it may have been back without a check

    # --- revocations ---------------------------------------------------------------------------------

    def has_room_for(self, id: str) -> bool:
        """Return whether the ID of a link or key may go on the revocation list."""
        return id in self._listed or len(self._listed) < MAX_LISTED_IDS

    def announce(self, id: str) -> list[str]:
        """Put an ID on the revocation list, and return the names of the members that have not confirmed it."""
        untold = self._gossip.revoke(id)
        if len(untold) == self._cluster.size - 1:  # no other node has it
            self._await_disks()
        return sorted(member.name for member in untold)

    def revoke_client(self, id: str) -> list[str]:
        """Revoke a token or certificate, and return as `announce`. Raises Unready if a token may still work there."""
        untold, failure = self.announce(id), "there is no ledger"
        if untold and not any(it.name in untold for it in self._cluster.essential_members()):
            with contextlib.suppress(errors.Unreachable, errors.DeadlinePassed, errors.Refused):
                self._raft_cluster.ensure_ledger()  # optional members look for it before they accept a token
        if self._raft_node.raft.voters and not (failure := self._raft_cluster.outage_reason):
            try:
                check_outcome(self._proposer.submit([Txn(((revoked_key(id), "{}"),))])[0])
            except (errors.Unreachable, errors.DeadlinePassed, errors.NoSpace) as error:
                failure = str(error)
        self.leases.recall(LOGIN_LEASE_S)
        if untold and failure:
            raise errors.Unready(
                f"{id} is revoked on the nodes that answer, but works on {', '.join(untold)} until they are back: "
                f"{failure}"
            )
        return untold

    def finish_keys(self, ids: list[str]) -> None:
        """Return once no gateway accepts the access keys whose `revoked` rows were just committed."""
        try:
            self._list_if_room(ids)
        finally:
            self.leases.recall(KEY_LEASE_S)

    def end_links(self, rows: list[RowKey]) -> None:
        """End share links. Without a Raft majority, this raises Unready only if the revocation list is full."""
        is_listed = self._list_if_room([row_key.key for row_key in rows])
        if is_listed and self._raft_cluster.outage_reason:
            return
        try:
            for start in range(0, len(rows), MAX_ROWS):
                self._proposer.submit([Txn(tuple((row_key, None) for row_key in rows[start : start + MAX_ROWS]))])
        except (errors.Unreachable, errors.DeadlinePassed):
            if not is_listed:
                raise

    def _list_if_room(self, ids: list[str]) -> bool:
        new = [id for id in ids if id not in self._listed]
        has_room = not new or len(self._listed) + len(new) <= MAX_LISTED_IDS
        if new and has_room:
            self._gossip.revoke(*new)
        return has_room

    def log_out(self, cookie: str, expires: int) -> None:
        """Return once no gateway accepts an authentic cookie. Raises Unready without a majority, and Refused."""
        self._raft_cluster.ensure_ledger()
        self._proposer.sync()
        now_s = (self._confirmed_ms() or 0) // 1000 - KEPT_AFTER_EXPIRY_S
        oldest = self._raft_node.read(lambda reader: reader.after(RowKey(LOGOUT), PURGED_LOGOUTS))
        expired = [(row.row_key, None) for row in oldest if logout_expiry(row) < now_s]
        if not expired and self._raft_node.read(lambda reader: reader.usage(LOGOUT, "")).rows >= MAX_LOGOUTS:
            raise errors.Refused("there were too many logouts; revoke the token or key of this login instead")
        check_outcome(self._proposer.submit([Txn((*expired, (logout_key(cookie, expires), "{}")))])[0])
        self.leases.recall(LOGIN_LEASE_S)

    @handles(RECALL)
    def _end_leases(self, session: Session, _: None) -> list[str]:
        """A logout may have just created the ledger, and tokens must be checked against it."""
        if not self._raft_node.raft.voters:
            with contextlib.suppress(errors.Unready):
                self._raft_cluster.find_ledger()
        return self.leases.end_own()
