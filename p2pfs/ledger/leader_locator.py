"""Finds a way to the Raft leader when requests get no response.

A learner has no election timeout, and gets no error from a frozen leader, so it asks the voters who leads. Any node
that is cut off from the leader sends its requests to the voters that are not.
"""

import time
from collections.abc import Mapping
from typing import NamedTuple

from p2pfs import green
from p2pfs.ledger.consistency_checks import QUERY_TIMEOUT_S, LedgerChecks
from p2pfs.ledger.raft_membership import RaftCluster
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.raft_transport import member_of
from p2pfs.ledger.verbs import LedgerState, StateQuery

LOCATE_S = 0.3
POLL_S = 0.1
RECHECK_S = 0.5
"""How often the way is checked while there is a detour."""
DETOUR_AFTER_S = 1.5
"""A voter that still hears from the leader after this long shows that the leader has not just died."""
SEARCH_S = 4.0
"""How long a search goes on without success. A request that still waits starts the next one."""


class _Query(NamedTuple):
    task: green.Greenlet
    leader: str
    """The leader that this node knew when it asked. Once it knows another, the response is outdated."""


class LeaderLocator:
    """Keeps a learner's `raft.leader` and any node's `RaftNode.detours` up to date."""

    def __init__(
        self, raft_node: RaftNode, raft_cluster: RaftCluster, checks: LedgerChecks, leader_is_silent: green.Event
    ) -> None:
        self._raft_node = raft_node
        self._raft_cluster = raft_cluster
        self._checks = checks
        self._leader_is_silent = leader_is_silent
        self._queries: dict[str, _Query] = {}

    def start(self) -> None:
        """Search whenever the leader is silent, in the Raft node's greenlet group."""
        self._raft_node.group.loop("locate", self._search)

    def _search(self) -> float:
        self._leader_is_silent.wait()
        self._leader_is_silent.clear()
        begin = time.monotonic()
        while not self._locate(time.monotonic() - begin) and time.monotonic() < begin + SEARCH_S:
            green.sleep(POLL_S)
        while self._raft_node.detours:
            green.sleep(RECHECK_S)
            self._locate(time.monotonic() - begin)
        return POLL_S

    def _locate(self, waited_s: float) -> bool:
        """Ask the voters once. Returns whether a way was found."""
        raft_node, raft = self._raft_node, self._raft_node.raft
        if raft.is_leader:
            raft_node.detours = []
            return True
        responses = self._ask_voters()
        relays = {id: member_of(it.leader) for id, it in responses.items() if it.can_relay}
        leader = _leader_among(responses)
        if relays and not leader and raft.leader and not raft_node.detours:
            # A detour abandons the requests in flight, so first rule out that the leader is dead or only slow.
            if waited_s < DETOUR_AFTER_S:
                return False
            leader = _leader_among(self._checks.query_all(relays.values(), StateQuery(), QUERY_TIMEOUT_S))
        if leader:
            self._raft_cluster.note_leader(leader)
            # A voter that does not hear from the leader, as while it drains, can still send to it.
            raft_node.detours = [] if raft.leader == leader else [member_of(leader)]
        else:
            raft_node.detours = sorted(relays)
        return bool(leader or relays)

    def _ask_voters(self) -> dict[str, LedgerState]:
        """Return the responses that arrive within LOCATE_S. A slower query goes on, and is not repeated meanwhile.

        Cancelling it would close its connection. Voters that lack CPU would then spend it on every node's handshakes.
        """
        raft, group = self._raft_node.raft, self._raft_node.group
        queries = self._queries = {id: it for id, it in self._queries.items() if not it.task.dead}
        for id in set(map(member_of, raft.voters)) - queries.keys():
            queries[id] = _Query(group.spawn("locate-query", self._checks.query_all, [id], StateQuery()), raft.leader)
        green.wait([it.task for it in queries.values()], LOCATE_S)
        self._queries = {id: it for id, it in queries.items() if not it.task.dead}
        return {id: it.task.value[id] for id, it in queries.items() if it.task.value and it.leader == raft.leader}


def _leader_among(responses: Mapping[str, LedgerState]) -> str:
    return next((it.voter for it in responses.values() if it.level is not None), "")
