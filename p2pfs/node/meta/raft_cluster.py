"""Manages the Raft group: bootstraps the ledger, keeps learners up to date, and selects the voters."""

from __future__ import annotations

import contextlib
import json
import logging
import math
import random
import time
from typing import Any

from p2pfs import errors, green
from p2pfs.core.meta.ledger import Row
from p2pfs.core.protocol import wire
from p2pfs.core.raft.bootstrap import Bootstrap, BootstrapReply, founded
from p2pfs.core.raft.log import era_of
from p2pfs.core.raft.messages import AppendEntries, from_wire, level_from_wire, to_wire
from p2pfs.core.raft.state_machine import AppliedState, SnapshotChunk
from p2pfs.core.raft.voter_selection import VoterCandidate, next_voters
from p2pfs.node.members.peer import Peer
from p2pfs.node.meta.raft_node import RaftEvent, RaftNode, now_s
from p2pfs.node.meta.raft_transport import call_while, member_of
from p2pfs.store.meta.ledger_recovery import UNKNOWN_VOTER

log = logging.getLogger(__name__)

NEWS_WAIT_S = 10.0
"""Long-poll timeout of a LEARN request when there are no new changes."""
LOOK_S = 5.0
"""How often a node without a ledger asks whether one exists, and how often the leader reviews the voters."""
SEARCH_S = 0.3
"""How often a node with a ledger polls another node while it knows of no leader."""
ANSWER_S = 2.0
"""After this time a request is abandoned if the leader has changed, because the peer may be frozen."""
FOUND_S = 10.0
_LEARNED = "learn"


class RaftCluster:
    """Runs the learner and voter selection loops in the background. `need` bootstraps a ledger on demand."""

    def __init__(self, raft_node: RaftNode, out_after_s: float) -> None:
        self.may_start_over = False
        """Whether the operator lets this node lead although it has lost both the ledger and the list of voters."""
        self._raft_node = raft_node
        self._out_after_s = out_after_s
        self._bootstrap = Bootstrap(raft_node.cluster.id)
        self._lock = green.Semaphore(1)
        self._wake = green.Event()
        self._copies: dict[str, str] = {}
        """The Raft id that each member last reported. Voters need not report it: see `_copy_of`."""
        self._copies_changed = green.Event()
        self._voters = raft_node.keeper.voters
        """The voters at the last review."""
        self._last = RaftEvent()
        """The last response to LEARN."""

    def start(self) -> None:
        """Start catching up from other nodes, and selecting voters while this node is the leader."""
        self._raft_node.group.loop("learn", self._learn)
        self._raft_node.group.loop("seat", self._seat)

    # --- catching up ---------------------------------------------------------------------------------

    def _learn(self) -> float:
        self._wake.clear()
        pause_s = self._learn_now()
        if pause_s:
            self._wake.wait(pause_s)
        return 0.0

    def _learn_now(self) -> float:
        """Fetch changes from a peer if necessary. Returns the seconds until the next attempt."""
        raft_node, keeper = self._raft_node, self._raft_node.keeper
        if keeper.voters and not keeper.has_to_learn and not raft_node.lags:
            return 1.0
        pause_s = SEARCH_S if keeper.voters else LOOK_S
        peer = self._teacher()
        if peer is None:
            return pause_s
        had = keeper.level
        # Long-poll only the leader, and only after it has checked this node's history.
        waits = bool(self._last.leader_term) and member_of(self._last.sender) == peer.member.id and raft_node.is_whole
        try:
            self.learn_from(peer, waits)
        except errors.P2pfsError as error:  # the peer runs an older version or is stopping; another one will do
            log.debug("cannot catch up from %s: %s", peer.member.name, error)
            self._last = RaftEvent()
            return pause_s
        return 0.0 if raft_node.keeper.level != had else pause_s

    def _teacher(self) -> Peer | None:
        """Pick a peer to learn from: the leader, which has changes first, or else a random one."""
        peers = {peer.member.id: peer for peer in self._raft_node.cluster.live_peers()}
        leader = member_of(self._raft_node.lags or self._raft_node.keeper.leader or self._last.leader)
        if leader in peers:
            return peers[leader]
        return random.choice(list(peers.values())) if peers else None

    def learn_from(self, peer: Peer, waits: bool = False) -> None:
        """Fetch and apply the log entries or snapshot chunk that this node is missing. Raises P2pfsError."""
        raft_node, keeper = self._raft_node, self._raft_node.keeper
        level = keeper.level
        is_from_nothing = level.patched > 0 and raft_node.run(lambda: raft_node.ledger.is_from_nothing)
        request = wire.dump_json({
            "after": level.has, "term": level.term, "keeper": raft_node.id, "is_from_nothing": is_from_nothing,
            "waits": waits, "level": level._replace(terms=()) if waits or keeper.is_partial else level,
        })
        leader, earliest = keeper.leader, math.inf if level.patched else time.monotonic() + ANSWER_S
        news = parse_news(call_while(
            raft_node.group, lambda: time.monotonic() < earliest or (keeper.leader == leader and not keeper.is_halted),
            lambda: peer.call(_LEARNED, lambda it: it.request("LEARN", body=request, first_byte_s=2 * NEWS_WAIT_S)),
        ))
        if keeper is not raft_node.keeper:
            return  # the ledger was replaced during the request
        if member_of(news.sender) == peer.member.id:
            self._note_copy(news.sender)
        self._last, raft_node.lags = news._replace(rows=()), ""
        raft_node.learn(news)
        self.note_leader(news.leader)

    def note_leader(self, leader: str) -> None:
        """Adopt the leader that another node reports. A voter ignores this and relies on the leader's own messages."""
        keeper = self._raft_node.keeper
        is_told = keeper.id in keeper.voters and not keeper.level.patched
        if not (is_told or keeper.is_leader or keeper.is_halted):
            keeper.leader = "" if member_of(leader) == self._raft_node.cluster.id else leader

    def teach(self, member: str, request: dict[str, Any]) -> bytes:
        """Return the response to LEARN, by which a member requests the changes that it is missing."""
        raft_node = self._raft_node
        after, keeper, term = map(request.get, ("after", "keeper", "term"))
        if type(after) is not int or not isinstance(keeper, str) or member_of(keeper) != member:
            raise errors.ProtocolError("LEARN requires the change to start after, and the holder of the replica")
        self._note_copy(keeper)
        level = level_from_wire(request["level"]) if "level" in request else AppliedState()
        raft_node.note(raft_node.keeper.hear_of(now_s(), level.position))
        raft_node.note(raft_node.keeper.meet(now_s(), level, is_leader=False))
        is_older = type(term) is int and era_of(term) < era_of(
            raft_node.level.term
        )  # respond at once to an older epoch
        waits = raft_node.keeper.voters and not is_older and request.get("waits") is not False
        is_from_nothing = request.get("is_from_nothing") is True
        return format_news(raft_node.news(after, NEWS_WAIT_S if waits else 0.0, is_from_nothing, bool(level.patched)))

    def _note_copy(self, voter: str) -> None:
        if self._copy_of(member_of(voter)) != voter:
            self._copies_changed.set()
        self._copies[member_of(voter)] = voter

    # --- selecting voters ----------------------------------------------------------------------------

    def _seat(self) -> float:
        """On the leader, change the voters if necessary, one change at a time."""
        raft_node = self._raft_node
        self._copies_changed.clear()
        self._note_voters()
        self._note_losses()
        if raft_node.keeper.is_leader:
            voters = next_voters(raft_node.keeper.voters, self._candidates(), self._out_after_s)
            if voters != raft_node.keeper.voters:
                raft_node.note(raft_node.keeper.seat(now_s(), voters))
        is_settled = len(raft_node.keeper.voters) > 2 and raft_node.keeper.leader and not raft_node.keeper.lost
        self._copies_changed.wait(LOOK_S if is_settled else 1.0)
        return 0.0

    def _note_voters(self) -> None:
        """Forget the ledger ids that new voters reported earlier. Their voter ids are authoritative."""
        raft_node = self._raft_node
        for keeper in set(raft_node.keeper.voters).difference(self._voters):
            self._copies.pop(member_of(keeper), None)
        self._voters = raft_node.keeper.voters

    def _note_losses(self) -> None:
        """Inform Raft which voters are permanently lost. They may be a majority."""
        keeper, cluster = self._raft_node.keeper, self._raft_node.cluster

        def is_lost(voter: str) -> bool:
            member = member_of(voter)
            row = cluster.membership.get(member)
            return (row is not None and row.state == "left") or self._copy_of(member) != voter

        keeper.lost = frozenset(filter(is_lost, keeper.voters))
        others = (it.id for it in cluster.members() if it.id != cluster.id)
        keeper.others = frozenset(self._copy_of(id) or f"{id}/" for id in others)
        # A node that lost everything may have lost its member list too, and would override a healthy cluster.
        keeper.is_complete = not self._away() and (self.may_start_over or not self.is_all_lost)

    @property
    def is_all_lost(self) -> bool:
        """Whether this node lost its ledger together with the list of voters."""
        return any(voter.endswith(f"/{UNKNOWN_VOTER}") for voter in self._raft_node.keeper.voters)

    def _away(self) -> list[str]:
        """Return the names of unreachable members that were not forgotten, and the ids of unknown voters."""
        membership = self._raft_node.cluster.membership
        voters = {member_of(it) for it in self._raft_node.keeper.voters}
        return [
            *(it.name for it in self._raft_node.cluster.members() if not it.is_reachable),
            *sorted(id for id in voters if membership.get(id) is None),
        ]

    def _copy_of(self, member: str) -> str:
        """Return a member's Raft id, or an empty string if none is known."""
        if member == self._raft_node.cluster.id:
            return self._raft_node.id
        votes = (keeper for keeper in self._raft_node.keeper.voters if member_of(keeper) == member)
        return self._copies.get(member) or next(votes, "")

    def _candidates(self) -> list[VoterCandidate]:
        now = time.monotonic()
        return [
            VoterCandidate(
                copy, known.member.zone, now - known.state_since if known.member.state == "dead" else 0.0,
                known.member.drains,
            )
            for known in self._raft_node.cluster.membership.known() if (copy := self._copy_of(known.member.id))
        ]

    @property
    def trouble(self) -> str:
        """Why buckets can be neither read nor written, as far as this node knows. Empty if nothing is wrong."""
        keeper, cluster = self._raft_node.keeper, self._raft_node.cluster
        leader = cluster.membership.get(member_of(keeper.leader))
        if not keeper.voters or (leader is not None and leader.is_reachable):
            return ""
        if keeper.is_stuck:
            away = self._away()
            why = (
                f"most voters were lost or restored, and the others wait for {', '.join(away)}, which may have newer "
                f"changes; start {' and '.join(away)}"
            )
        else:
            voters = [member_of(it) for it in keeper.voters if it not in keeper.lost]
            away = [
                cluster.name_of(id) for id in voters
                if (member := cluster.membership.get(id)) is None or not member.is_reachable
            ]
            there = len(voters) - len(away)
            if (needed := len(keeper.voters) // 2 + 1 - there) <= 0:
                return ""  # an election is in progress
            whom = " and ".join(away) if needed >= len(away) else f"{needed} of {', '.join(away)}"
            why = f"{there} of {len(keeper.voters)} voters {'is' if there == 1 else 'are'} reachable; start {whom}"
        advice = "or `p2pfs-cli forget` each node that is gone for good"
        return f"buckets can be neither changed nor read: no Raft leader, {why}, {advice}" if away else ""

    # --- bootstrap -----------------------------------------------------------------------------------

    def find(self) -> bool:
        """Ask the members whether a ledger exists. Raises Unready if none is found and a member does not respond."""
        cluster = self._raft_node.cluster
        silent = [it.name for it in cluster.members() if it.id != cluster.id]
        for peer in cluster.live_peers():
            with contextlib.suppress(errors.P2pfsError):
                self.learn_from(peer)
                silent.remove(peer.member.name)
            if self._raft_node.keeper.voters:
                self._wake.set()
                return True
        if silent:
            raise errors.Unready(
                f"this node does not know whether there are buckets, and {', '.join(silent)} cannot be asked; bring "
                "back dead members, or `p2pfs-cli forget` those that are gone for good"
            )
        return False

    def need(self) -> None:
        """Ensure that a ledger exists. Raises Unready or Refused if a member that might have one is unreachable."""
        if not self._raft_node.keeper.voters and not self.find():
            self._begin()

    def _begin(self) -> None:
        with self._lock:
            if self._raft_node.keeper.voters:
                return
            cluster = self._raft_node.cluster
            if not self._bootstrap.begin(now_s(), (it.id for it in cluster.members())):
                raise errors.Unready("another node is creating the ledger; try again in a moment")
            try:
                while to_ask := self._bootstrap.to_ask:
                    for id in sorted(to_ask):
                        if self._ask(id):
                            return
                self._raft_node.begin(founded(self._raft_node.id))
                log.info("this node is creating the ledger for buckets and objects")
            finally:
                self._bootstrap.end()

    def _ask(self, id: str) -> bool:
        """Ask a member to promise not to bootstrap. Returns True if a ledger exists, after starting to fetch it."""
        try:
            peer = self._raft_node.cluster.peer(id)
            answer = peer.call("ledger", lambda it: it.request("FOUND"), FOUND_S)
        except errors.P2pfsError as error:
            name = self._raft_node.cluster.name_of(id)
            raise errors.Refused(
                f"the first bucket or key needs every member once, and {name} does not answer ({error}): bring it "
                "back, upgrade it, or `p2pfs-cli forget` it"
            ) from None
        reply = _parse_reply(answer)
        if reply.voters:
            self.learn_from(peer)
            return True
        if not reply.is_promised:
            raise errors.Unready("another node is creating the ledger; try again in a moment")
        self._bootstrap.answered(id, reply)
        return False

    def promise(self, founder: str) -> bytes:
        """Return the response to FOUND, by which `founder` announces that it wants to bootstrap the ledger."""
        members = [it.id for it in self._raft_node.cluster.members()]
        reply = self._bootstrap.be_asked(now_s(), founder, self._raft_node.keeper.voters, members)
        self._wake.set()
        return wire.dump_json(reply._asdict())


def _parse_reply(body: bytes) -> BootstrapReply:
    told = wire.parse_json(body, dict)
    lists = [told.get(field) for field in ("voters", "members")]
    if type(told.get("is_promised")) is not bool or not all(
        isinstance(them, list) and all(isinstance(it, str) for it in them) for them in lists
    ):
        raise errors.ProtocolError("a FOUND response must have a promise, voters and members")
    return BootstrapReply(told["is_promised"], tuple(told["voters"]), tuple(told["members"]))


# --- wire format of LEARN responses ------------------------------------------------------------------

def format_news(news: RaftEvent) -> bytes:
    """Encode the response to LEARN: a line of JSON, followed by log entries or the rows of a snapshot chunk."""
    page = news.page
    head = {"clerk": news.leader, "page": page and (page.after, page.up_to, page.of[:5])}
    later = {
        "history": page and page.of.hash and page.of[5:], "sender": news.sender, "leader_term": news.leader_term,
        "digest": news.digest,
    }
    line = json.dumps(head | {name: value for name, value in later.items() if value}).encode("ascii") + b"\n"
    return line + (to_wire(news.recent) if news.recent else wire.dump_json([row.to_wire() for row in news.rows]))


def parse_news(body: bytes) -> RaftEvent:
    """Parse the response to LEARN. Raises ProtocolError."""
    line, _, rest = body.partition(b"\n")
    head = wire.parse_json(line, dict)
    news = RaftEvent(
        leader=head.get("clerk", ""), sender=head.get("sender", ""), leader_term=head.get("leader_term", 0)
    )
    if list(map(type, news[3:6])) != [str, str, int]:
        raise errors.ProtocolError("a LEARN response must name the leader, its sender and a term")
    if head.get("page") is not None:
        rows = [Row.from_wire(row) for row in wire.parse_json(rest, list)]
        return news._replace(page=_page(head["page"], head.get("history", [])), rows=rows, digest=head.get("digest"))
    message = from_wire(rest) if rest else None
    if not isinstance(message, AppendEntries | None):
        raise errors.ProtocolError("a LEARN response must have commands")
    return news._replace(recent=message)


def _page(page: Any, history: Any) -> SnapshotChunk:
    with contextlib.suppress(TypeError, ValueError):
        after, up_to, level = page
        if all(type(number) is int and number >= 0 for number in (after, up_to)):
            return SnapshotChunk(after, up_to, level_from_wire([*level, *history]))
    raise errors.ProtocolError("a LEARN response must say what its page belongs to")
