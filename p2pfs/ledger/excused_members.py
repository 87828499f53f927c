"""Knows the optional members without which the ledger may be created (docs/internals/CATALOG.md#part-time-members).

An optional member creates no ledger. So once it has said that it has none, it can only get one from a member that is
always on. Until it has said so, it may have one from the time before it knew such a member.

Its promise would also have named the members that it knows, through which two founders find each other. So its word
counts only for a node that it knows, and that knows all of those.
"""

import contextlib
import logging

from p2pfs import errors, green
from p2pfs.disks.datadir import disk_errors, write_atomically
from p2pfs.ledger.consistency_checks import QUERY_TIMEOUT_S, query_raft
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.verbs import LedgerState, StateQuery

log = logging.getLogger(__name__)

FILE = "without-ledger"
RETRY_S = 1.0


class ExcusedMembers:
    """Only members that are always on remember them: one that was off may have missed the ledger's creation."""

    def __init__(self, raft_node: RaftNode) -> None:
        self._raft_node, self._cluster = raft_node, raft_node.cluster
        self._path = raft_node.path.with_name(FILE)
        self._saved: set[str] = set()
        with contextlib.suppress(OSError):  # without the file, they only have to say it again
            self._saved = set(self._path.read_text("ascii", "replace").split())
        self._ids = set(self._saved)

    def start(self) -> None:
        """Ask each optional member while it is there."""
        raft_node = self._raft_node
        raft_node.group.loop("excuse", self._step, wakes_on=[self._cluster.changes, raft_node.changes])

    @property
    def _is_optional(self) -> bool:
        return self._cluster.is_optional(self._cluster.membership.me)

    def own_word(self) -> tuple[str, ...]:
        """Return the ids of the members that this node vouches for."""
        if self._raft_node.raft.voters:
            return ()
        return (self._cluster.id,) if self._is_optional else tuple(sorted(self._ids))

    def find(self) -> set[str]:
        """Return their ids, after asking the members if some optional one is not among them."""
        cluster, is_optional = self._cluster, self._is_optional
        optional = {it.id for it in cluster.members() if cluster.is_optional(it)}
        ids = set(self.own_word())
        if unknown := optional - ids:
            skipped = optional if is_optional else optional - unknown
            asked = [it.member.id for it in cluster.live_peers() if it.member.id not in skipped]
            states = cluster.ask_peers(lambda it: query_raft(it, StateQuery(), QUERY_TIMEOUT_S), QUERY_TIMEOUT_S, asked)
            ids.update(id for it in states.results.values() if self._counts(it) for id in it.without_ledger)
            self._ids |= set() if is_optional else ids & optional
        return ids & optional

    def _counts(self, state: LedgerState) -> bool:
        cluster = self._cluster
        return not state.members or (cluster.id in state.members and all(map(cluster.membership.get, state.members)))

    def _step(self) -> green.Idle:
        cluster, is_waiting = self._cluster, False
        if self._raft_node.raft.voters or self._is_optional:
            self._ids.clear()
        else:
            excused = self.find()
            is_waiting = any(cluster.is_optional(it.member) and it.member.id not in excused
                             for it in cluster.live_peers())
        if (ids := set(self._ids)) != self._saved:
            try:
                self._raft_node.run(self._save, ids)
                self._saved = ids
            except errors.P2pfsError as error:
                log.debug("%s is saved later: %s", FILE, error)
        return green.Idle(RETRY_S, RETRY_S) if is_waiting else green.Idle(RETRY_S * bool(self._raft_node.raft.voters))

    def _save(self, ids: set[str]) -> None:
        if ids:
            write_atomically(self._path, "".join(f"{id}\n" for id in sorted(ids)).encode())
        else:
            with disk_errors(f"cannot remove {self._path}"):
                self._path.unlink(missing_ok=True)
