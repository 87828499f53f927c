"""Manages the Raft group: bootstraps the ledger, keeps learners up to date, and selects the voters."""

import contextlib
import logging
import math
import random
import time

from p2pfs import errors, green
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.ledger.consistency_checks import query_raft
from p2pfs.ledger.excused_members import ExcusedMembers
from p2pfs.ledger.raft.bootstrap import Bootstrap, BootstrapReply, initial_state
from p2pfs.ledger.raft.log import epoch_of
from p2pfs.ledger.raft.voter_selection import VoterCandidate, next_voters
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.raft_transport import call_while, member_of
from p2pfs.ledger.storage.ledger_recovery import UNKNOWN_VOTER
from p2pfs.ledger.verbs import BOOTSTRAP, CATCHUP, Learner, LedgerUpdate, StateQuery
from p2pfs.net.handler_session import Session, handles

log = logging.getLogger(__name__)

LONG_POLL_S = 10.0
"""Long-poll timeout of a CATCHUP request when there are no new changes."""
POLL_S = 5.0
"""How often a node without a ledger asks whether one exists, and how often the leader reviews the voters."""
SEARCH_S = 0.3
"""How often a node with a ledger polls another node while it knows of no leader."""
ABANDON_AFTER_S = 2.0
"""After this time a request is abandoned if the way to the leader has changed, because the peer may be frozen."""
BOOTSTRAP_TIMEOUT_S = 10.0
FIRST_VOTERS_S, FIRST_VOTERS_STEP_S = 8.0, 0.05
"""How long a founder waits for its voters."""
_LEARN_POOL = "learn"


class RaftCluster:
    """Runs the learner and voter selection loops in the background. `ensure_ledger` bootstraps a ledger on demand."""

    def __init__(self, raft_node: RaftNode, excused: ExcusedMembers) -> None:
        self.may_start_over = False
        """Whether the operator lets this node lead although it has lost both the ledger and the list of voters."""
        self._raft_node = raft_node
        self._excused = excused
        self._bootstrap = Bootstrap(raft_node.cluster.id)
        self._lock = green.Semaphore(1)
        self._ledger_found = green.Signal()
        self._raft_ids: dict[str, str] = {}
        """The Raft id that each member last reported. Voters need not report it: see `_raft_id_of`."""
        self._raft_ids_changed = green.Signal()
        self._voters = raft_node.raft.voters
        """The voters at the last review."""
        self._last_response = LedgerUpdate()
        """The last response to CATCHUP."""
        self._failed_source = ""
        """The member that the last CATCHUP went to, if it failed."""

    def start(self) -> None:
        """Start catching up from other nodes, and selecting voters while this node is the leader."""
        group, reopened, members = self._raft_node.group, self._raft_node.reopened, self._raft_node.cluster.changes
        group.loop("learn", self._learn, wakes_on=[self._ledger_found, members])
        group.loop("voters", self._review_voters, wakes_on=[self._raft_ids_changed, reopened, members])

    # --- catching up ---------------------------------------------------------------------------------

    def _learn(self) -> green.Idle:
        return green.Idle() if self._raft_node.cluster.size == 1 else green.Idle(max_s=self._learn_now())

    def _learn_now(self) -> float:
        """Fetch changes from a peer if necessary. Returns the seconds until the next attempt."""
        raft_node, raft = self._raft_node, self._raft_node.raft
        if raft.voters and not raft.needs_catch_up and not raft_node.catch_up_from:
            return 1.0
        pause_s = SEARCH_S if raft.voters or self._bootstrap.has_promised(since_boot_s()) else POLL_S
        peer = self._pick_source()
        if peer is None:
            return pause_s
        before = raft.applied
        # Long-poll only the leader, and only after it has checked this node's history.
        long_poll = (
            bool(self._last_response.leader_term)
            and member_of(self._last_response.sender) == peer.member.id
            and raft_node.is_complete
        )
        try:
            self.learn_from(peer, long_poll)
        except errors.P2pfsError as error:  # the peer may be stopping; another one will do
            log.debug("cannot catch up from %s: %s", peer.member.name, error)
            self._last_response, self._failed_source = LedgerUpdate(), peer.member.id
            return pause_s
        self._failed_source = ""
        return 0.0 if raft_node.raft.applied != before else pause_s

    def _pick_source(self) -> PeerClient | None:
        """Pick a peer to learn from: the leader, which has changes first, or its relay, or else a random one."""
        raft_node = self._raft_node
        peers = {peer.member.id: peer for peer in raft_node.cluster.live_peers()}
        if len(peers) > 1:
            peers.pop(self._failed_source, None)  # it may be alive for all members but this one
        best = member_of(raft_node.catch_up_from or next(iter(raft_node.routes), self._last_response.leader))
        if best in peers:
            return peers[best]
        return random.choice(list(peers.values())) if peers else None

    def learn_from(self, peer: PeerClient, long_poll: bool = False) -> None:
        """Fetch and apply the log entries or snapshot chunk that this node is missing. Raises P2pfsError."""
        raft_node, raft = self._raft_node, self._raft_node.raft
        applied = raft.applied
        is_full_fetch = applied.snapshot_seq > 0 and raft_node.run(lambda: raft_node.ledger.is_full_transfer)
        level = applied._replace(terms=()) if long_poll or raft.is_partial else applied
        request = Learner(applied.resume_after, raft_node.id, applied.term, is_full_fetch, long_poll, level)
        routes, earliest = raft_node.routes, math.inf if applied.snapshot_seq else time.monotonic() + ABANDON_AFTER_S
        update = call_while(
            raft_node.group, lambda: time.monotonic() < earliest or (raft_node.routes == routes and not raft.is_halted),
            lambda: peer.call(_LEARN_POOL, lambda it: it.call(CATCHUP, request, first_byte_s=2 * LONG_POLL_S)),
        )
        if raft is not raft_node.raft:
            return  # the ledger was replaced during the request
        if member_of(update.sender) == peer.member.id:
            self._note_raft_id(update.sender)
        self._last_response, raft_node.catch_up_from = update._replace(rows=()), ""
        raft_node.learn(update)
        self.note_leader(update.leader)

    def note_leader(self, leader: str) -> None:
        """Adopt the leader that another node reports. A voter ignores this and relies on the leader's own messages."""
        raft = self._raft_node.raft
        is_follower = raft.id in raft.voters and not raft.applied.snapshot_seq
        if not (is_follower or raft.is_leader or raft.is_halted):
            raft.leader = "" if member_of(leader) == self._raft_node.cluster.id else leader

    @handles(CATCHUP)
    def _send_update(self, session: Session, learner: Learner) -> LedgerUpdate:
        raft_node, applied = self._raft_node, learner.level
        if member_of(learner.voter) != session.member_id:
            raise errors.ProtocolError("CATCHUP requires the sender's own Raft id")
        self._note_raft_id(learner.voter)
        raft_node.enqueue(raft_node.raft.observe_applied(since_boot_s(), applied.position))
        raft_node.enqueue(raft_node.raft.compare_history(since_boot_s(), applied, is_leader=False))
        is_older = epoch_of(learner.term) < epoch_of(raft_node.applied.term)  # respond at once to an older epoch
        wait_s = LONG_POLL_S if raft_node.raft.voters and not is_older and learner.waits else 0.0
        return raft_node.update_after(learner.after, wait_s, learner.is_full_fetch, bool(applied.snapshot_seq))

    def _note_raft_id(self, voter: str) -> None:
        if self._raft_id_of(member_of(voter)) != voter:
            self._raft_ids_changed.notify()
        self._raft_ids[member_of(voter)] = voter

    # --- selecting voters ----------------------------------------------------------------------------

    def _review_voters(self) -> green.Idle:
        """On the leader, change the voters if necessary, one change at a time."""
        raft_node = self._raft_node
        if self._is_leaderless:
            raft_node.note_last_change()
        self._note_voters()
        self._note_losses()
        if raft_node.raft.is_leader:
            # Also without a change: that withdraws an addition which still waits for its member.
            voters = next_voters(raft_node.raft.voters, self._candidates())
            raft_node.enqueue(raft_node.raft.change_voters(since_boot_s(), voters))
        has_spare_voter = len(raft_node.raft.voters) > 2 and raft_node.raft.leader and not raft_node.raft.lost
        return green.Idle() if raft_node.is_alone else green.Idle(max_s=POLL_S if has_spare_voter else 1.0)

    def _note_voters(self) -> None:
        """Forget the ledger ids that new voters reported earlier. Their voter ids are authoritative."""
        raft_node = self._raft_node
        for voter in set(raft_node.raft.voters).difference(self._voters):
            self._raft_ids.pop(member_of(voter), None)
        self._voters = raft_node.raft.voters

    def _note_losses(self) -> None:
        """Inform Raft which voters are permanently lost. They may be a majority."""
        raft, cluster = self._raft_node.raft, self._raft_node.cluster

        def is_lost(voter: str) -> bool:
            member = member_of(voter)
            row = cluster.membership.get(member)
            # After a restart, a revoked member has no row.
            has_left = member in cluster.membership.revoked or (row is not None and row.state == "left")
            return has_left or self._raft_id_of(member) != voter

        raft.lost = frozenset(filter(is_lost, raft.voters))
        others = (it.id for it in cluster.members() if it.id != cluster.id)
        raft.others = frozenset(self._raft_id_of(id) or f"{id}/" for id in others)
        # A node that lost everything may have lost its member list too, and would override a healthy cluster.
        raft.all_reachable = not self._unreachable() and (self.may_start_over or not self.is_all_lost)

    @property
    def _is_leaderless(self) -> bool:
        raft = self._raft_node.raft
        leader = self._raft_node.cluster.membership.get(member_of(raft.leader))
        return bool(raft.voters) and (leader is None or not leader.is_reachable)

    @property
    def is_all_lost(self) -> bool:
        """Whether this node lost its ledger together with the list of voters."""
        return any(voter.endswith(f"/{UNKNOWN_VOTER}") for voter in self._raft_node.raft.voters)

    def _unreachable(self) -> list[str]:
        """Return the names of unreachable members that were not forgotten, and the ids of unknown voters."""
        membership = self._raft_node.cluster.membership
        voters = {member_of(it) for it in self._raft_node.raft.voters}
        return [
            *(it.name for it in self._raft_node.cluster.members() if not it.is_reachable),
            *sorted(id for id in voters if membership.get(id) is None and id not in membership.revoked),
        ]

    def majority_without(self, member: str) -> list[str]:
        """Return the names of the voters that are away, if with this member they are a majority. Otherwise return none.
        """
        raft, cluster = self._raft_node.raft, self._raft_node.cluster
        reachable = {it.id for it in cluster.members() if it.is_reachable} - {member}
        away = [member_of(it) for it in raft.voters if it in raft.lost or member_of(it) not in reachable]
        # Without a leader, a learner that is forgotten may also be the one with the last changes.
        is_involved = member in away or self._is_leaderless
        return sorted(map(cluster.name_of, away)) if is_involved and 2 * len(away) > len(raft.voters) else []

    def _raft_id_of(self, member: str) -> str:
        """Return a member's Raft id, or an empty string if none is known."""
        if member == self._raft_node.cluster.id:
            return self._raft_node.id
        matches = (voter for voter in self._raft_node.raft.voters if member_of(voter) == member)
        return self._raft_ids.get(member) or next(matches, "")

    def _candidates(self) -> list[VoterCandidate]:
        now, cluster = time.monotonic(), self._raft_node.cluster
        return [
            VoterCandidate(
                raft_id, it.member.zone, now - it.state_since if it.member.state == "dead" else 0.0,
                cluster.out_after(it.member), it.member.drains or cluster.is_optional(it.member),
            )
            for it in cluster.membership.known() if (raft_id := self._raft_id_of(it.member.id))
        ]

    @property
    def outage_reason(self) -> str:
        """Why buckets can be neither read nor written, as far as this node knows. Empty if nothing is wrong."""
        raft, cluster = self._raft_node.raft, self._raft_node.cluster
        if not self._is_leaderless:
            return ""
        if raft.needs_recovery:
            unreachable = self._unreachable()
            reason = (
                f"most voters were lost or restored, and the others wait for {', '.join(unreachable)}, which may have "
                "newer "
                f"changes; start {' and '.join(unreachable)}"
            )
        else:
            voters = [member_of(it) for it in raft.voters if it not in raft.lost]
            unreachable = [
                cluster.name_of(id) for id in voters
                if (member := cluster.membership.get(id)) is None or not member.is_reachable
            ]
            reachable = len(voters) - len(unreachable)
            if (needed := len(raft.voters) // 2 + 1 - reachable) <= 0:
                return ""  # an election is in progress
            to_start = (
                " and ".join(unreachable) if needed >= len(unreachable) else f"{needed} of {', '.join(unreachable)}"
            )
            verb = "is" if reachable == 1 else "are"
            reason = f"{reachable} of {len(raft.voters)} voters {verb} reachable; start {to_start}"
        advice = "or `p2pfs-cli forget` each node that is gone for good, which may lose the last changes"
        return f"buckets are unavailable: no Raft leader, {reason}, {advice}" if unreachable else ""

    # --- bootstrap -----------------------------------------------------------------------------------

    def find_ledger(self, ignores_dead: bool = False) -> bool:
        """Ask the members whether a ledger exists. Raises Unready if none is found and not all could be asked."""
        cluster, excused = self._raft_node.cluster, self._excused.find()
        silent = [it.name for it in cluster.members() if it.id != cluster.id and it.id not in excused]
        for peer in (it for it in cluster.live_peers() if it.member.id not in excused):
            with contextlib.suppress(errors.P2pfsError):
                self.learn_from(peer)
                silent.remove(peer.member.name)
            if self._raft_node.raft.voters:
                self._ledger_found.notify()
                return True
        if set(silent) - {it.name for it in (cluster.dead_members() if ignores_dead else ())}:
            raise errors.Unready(
                f"this node does not know whether there are buckets, and {', '.join(silent)} cannot be asked; bring "
                "back dead members, or `p2pfs-cli forget` those that are gone for good"
            )
        if reason := cluster.incomplete_reason:
            raise errors.Unready(f"this node does not know whether there are buckets: {reason}")
        return False

    def ensure_ledger(self) -> None:
        """Ensure that a ledger exists. Raises Unready or Refused if a member that might have one is unreachable."""
        if not self._raft_node.raft.voters and not self.find_ledger():
            (self._request_ledger if self._is_optional else self._create_ledger)()
        self._lock.wait(FIRST_VOTERS_S)  # another request may be the founder

    @property
    def _is_optional(self) -> bool:
        return self._raft_node.cluster.is_optional(self._raft_node.cluster.membership.me)

    def _request_ledger(self) -> None:
        """Have a member that is always on create the ledger, since its founder is its first voter."""
        cluster = self._raft_node.cluster
        founder = cluster.peer(cluster.essential_members()[0].id)
        query_raft(founder, StateQuery(creates_ledger=True), BOOTSTRAP_TIMEOUT_S + FIRST_VOTERS_S)
        if not self.find_ledger():
            raise errors.Unready(
                f"a part-time member cannot create the first bucket, access key or share link; ask "
                f"{founder.member.name}"
            )

    def _create_ledger(self) -> None:
        with self._lock:
            if self._raft_node.raft.voters:
                return
            cluster, excused = self._raft_node.cluster, self._excused.find()
            if not self._bootstrap.begin(since_boot_s(), (it.id for it in cluster.members())):
                raise errors.Unready("another node is creating the ledger; try again in a moment")
            try:
                while pending := self._bootstrap.pending - excused:
                    for id in sorted(pending):
                        if self._request_promise(id):
                            return
                if self._is_optional:
                    raise errors.Unready("this node has just met a member that is always on; try again")
                self._raft_node.bootstrap(initial_state(self._raft_node.id))
                log.info("this node is creating the ledger for buckets and objects")
            finally:
                self._bootstrap.end()
            self._await_voters()

    def _await_voters(self) -> None:
        """A new ledger has one voter. Writes that it acknowledged alone would not survive its loss."""
        raft_node, end = self._raft_node, time.monotonic() + FIRST_VOTERS_S
        while raft_node.cluster.live_peers() and time.monotonic() < end:
            voters = raft_node.applied.voters
            if voters and next_voters(voters, self._candidates()) == voters:
                return
            self._raft_ids_changed.notify()
            green.sleep(FIRST_VOTERS_STEP_S)

    def _request_promise(self, id: str) -> bool:
        """Ask a member to promise not to bootstrap. Returns True if a ledger exists, after starting to fetch it."""
        try:
            peer = self._raft_node.cluster.peer(id)
            reply = peer.call("ledger", lambda it: it.call(BOOTSTRAP, None), BOOTSTRAP_TIMEOUT_S)
        except errors.P2pfsError as error:
            name = self._raft_node.cluster.name_of(id)
            raise errors.Refused(
                f"creating the first bucket, access key or share link needs every member, and {name} does not answer "
                f"({error}): bring it back, or `p2pfs-cli forget` it"
            ) from None
        if reply.voters:
            self.learn_from(peer)
            return True
        if not reply.is_promised:
            raise errors.Unready("another node is creating the ledger; try again in a moment")
        self._bootstrap.handle_reply(id, reply)
        return False

    @handles(BOOTSTRAP)
    def _promise(self, session: Session, _: None) -> BootstrapReply:
        members = [it.id for it in self._raft_node.cluster.members()]
        reply = self._bootstrap.handle_request(since_boot_s(), session.member_id, self._raft_node.raft.voters, members)
        self._ledger_found.notify()
        return reply
