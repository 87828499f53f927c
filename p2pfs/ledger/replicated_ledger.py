"""Assembles the components that replicate the ledger, and provides their status and operator actions."""

import contextlib
import functools
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from p2pfs import errors, green
from p2pfs.catalog.tail_writer import TailWriter
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.formats.problems import MAX_ADVICE, Advice, Problem, run
from p2pfs.ledger.conflict_reports import ConflictReporter
from p2pfs.ledger.consistency_checks import QUERY_TIMEOUT_S, LedgerChecks, query_raft
from p2pfs.ledger.excused_members import ExcusedMembers
from p2pfs.ledger.leader_locator import LeaderLocator
from p2pfs.ledger.ledger_gaps import ACCEPT_LOSS, gap_problem
from p2pfs.ledger.proposer import CATCH_UP_TIMEOUT_S, LEADER_TIMEOUT_S, Proposer, check_outcome, loss_message
from p2pfs.ledger.raft.status import RaftStatus
from p2pfs.ledger.raft_membership import RaftCluster
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.raft_transport import member_of
from p2pfs.ledger.rows import Txn
from p2pfs.ledger.storage.reader import WriteResult
from p2pfs.ledger.storage.transaction_hooks import Rules
from p2pfs.ledger.verbs import LEDGERSTATE, LedgerState, StateQuery
from p2pfs.net.handler_session import Session, handles
from p2pfs.worker import Worker

PENDING_POLL_S = 0.3
TRANSFER_S = 8.0
SYNC_S = LEADER_TIMEOUT_S + CATCH_UP_TIMEOUT_S + QUERY_TIMEOUT_S
POLL_S = 0.05


class ReplicatedLedger(Worker):
    """A node's Raft components. The constructor opens the ledger, and raises Refused or NoSpace."""

    def __init__(
        self, data_dir: Path, cluster: Cluster, tail: TailWriter, rules: Rules,
        on_change: Callable[[WriteResult], None], allows_routine: Callable[[], bool],
    ) -> None:
        self._cluster = cluster
        self.raft_node = RaftNode(
            data_dir / "ledger.sqlite", cluster, tail, rules,
            lambda entries, applied: self.proposer.note_applied(entries, applied), on_change,
        )
        super().__init__("ledger", self.raft_node.group)
        self._excused = ExcusedMembers(self.raft_node)
        self.raft_cluster = RaftCluster(self.raft_node, self._excused)
        self.proposer: Proposer = Proposer(self.raft_node, self.raft_cluster.find_ledger, self._no_leader_reason)
        self.checks = LedgerChecks(self.raft_node, allows_routine)
        self._reporter = ConflictReporter(self.raft_node, self.proposer, self.checks)
        self._locator = LeaderLocator(self.raft_node, self.raft_cluster, self.checks, self.proposer.leader_is_silent)

    def start(self) -> None:
        """Join the Raft group."""
        for part in (self.raft_node, self._excused, self.raft_cluster, self.checks, self._reporter, self._locator):
            part.start()

    def stop(self) -> None:
        """Hand over leadership, and close the files."""
        self.checks.abort()
        try:
            self.raft_node.stop()
        finally:
            self.checks.close()

    # --- status --------------------------------------------------------------------------------------

    def status(self) -> RaftStatus:
        """Return this node's view of the Raft group. Does not block."""
        raft_node, raft = self.raft_node, self.raft_node.raft
        can_vote = raft_node.id in raft.voters and raft_node.is_complete and not raft_node.write_error
        voters, term = tuple(map(member_of, raft.voters)), max(raft.term, raft.applied.term)
        return RaftStatus(member_of(raft.leader), voters, term, raft_node.complete_up_to, can_vote)

    def problems(self) -> list[Problem]:
        """Return the ledger's health problems. Does not block."""
        return list(self._problems()) if self.raft_node.raft.voters else []

    @property
    def gap_reason(self) -> str:
        """Why garbage collection waits although buckets are open, or empty."""
        gap = gap_problem(self.raft_node.ledger.alerts.gaps)
        return gap.text if gap else ""

    def _problems(self) -> Iterator[Problem]:
        raft_node, raft, name = self.raft_node, self.raft_node.raft, self.raft_node.name
        wait, inspect = (Advice("wait"),), (Advice("inspect", name),)
        if outage := not self.proposer.loss_reason and self.raft_cluster.outage_reason:
            yield Problem("at-risk", outage, self._outage_advice())
        elif reason := self.proposer.loss_reason or self._no_leader_reason():
            yield Problem("at-risk", reason, (Advice("inspect"), ACCEPT_LOSS))
        elif not raft_node.is_complete or self._reporter.is_pending:
            yield Problem("degraded", (
                f"{name} is rebuilding its replica of the ledger; garbage collection waits for it"
            ), wait)
        elif raft_node.detours and member_of(raft.leader) not in raft_node.detours:
            yield Problem("degraded", (
                f"{name} is cut off from the Raft leader, and sends its requests to "
                f"{self._cluster.names(raft_node.detours)}; check the network"
            ), inspect)
        elif not raft.leader:
            yield Problem("degraded", f"{name} knows of no Raft leader; requests to buckets wait for an election", wait)
        elif raft_node.id not in raft.voters and self._cluster.id in map(member_of, raft.voters):
            text = f"{name} was restored or repaired, and does not vote until it has caught up"
            yield Problem("degraded", text, wait)
        if gap := gap_problem(raft_node.ledger.alerts.gaps):
            yield gap
        if count := raft_node.ledger.alerts.conflicts:
            yield Problem("degraded", (
                f"{count:,} acknowledged change{'' if count == 1 else 's'} to buckets came from a history that was "
                "discarded; see `p2pfs-cli ledger conflicts`, then run `p2pfs-cli ledger restore`, or give them up "
                "with `ledger discard`"
            ), (run("ledger", "restore"), run("ledger", "discard", only_if="accept-loss")))
        if raft_node.write_error:
            text = f"{name} cannot write its ledger ({raft_node.write_error}); check its disk"
            yield Problem("at-risk", text, inspect)
        elif raft_node.is_disk_full:
            yield Problem("degraded", (
                f"the disk of {name} is full, and its ledger is using reserved space; free some space"
            ), (Advice("add-space", name),))
        elif error := self.checks.journal_error:
            yield Problem("degraded", f"{name} has no second copy of its ledger: {error}", (Advice("add-space", name),))

    def _outage_advice(self) -> tuple[Advice, ...]:
        raft, cluster = self.raft_node.raft, self._cluster
        needed = {it.id for it in cluster.essential_members()}.union(map(member_of, raft.voters))
        dead = [it for it in cluster.dead_members() if raft.needs_recovery or it.id in needed][: MAX_ADVICE // 2]
        forget = (run("forget", it.id, only_if="gone") for it in dead)
        return (*(Advice("bring-back-node", it.name) for it in dead), *forget) or (Advice("wait"),)

    def _no_leader_reason(self) -> str:
        if self.raft_cluster.is_all_lost and self.raft_node.raft.is_partial and not self.raft_node.raft.leader:
            return self.raft_cluster.outage_reason or loss_message([self.raft_node.name])
        return self.raft_cluster.outage_reason

    # --- other members -------------------------------------------------------------------------------

    @handles(LEDGERSTATE)
    def _report_state(self, session: Session, query: StateQuery) -> LedgerState:
        raft_node, digest = self.raft_node, None
        if (member := query.transfer_to) is not None:
            self.proposer.serve(lambda: self._transfer(member), functools.partial(_request_transfer, member))
        if query.creates_ledger and not self._cluster.is_optional(self._cluster.membership.me):
            self.raft_cluster.ensure_ledger()
        if query.seq is not None:
            raft_node.wait_for(query.seq, QUERY_TIMEOUT_S / 2)
            digest = raft_node.digest_at(query.seq)
        if query.sync:
            self.proposer.sync()
        raft = raft_node.raft
        level = None if raft.read_index(since_boot_s()) is None else raft.applied
        excused = self._excused.own_word()
        return LedgerState(
            raft_node.id, raft.leader, self._reporter.is_pending, raft_node.can_relay, level, digest, excused,
            tuple(it.id for it in self._cluster.members() if self._cluster.id in excused),
        )

    def _pending_members(self) -> list[str]:
        """Return the names of the members that may have changes missing from the ledger, or that do not respond.

        Dead members are left out: a majority of the voters has every change that was acknowledged.
        """
        others = [it.id for it in self._cluster.members() if it.id != self._cluster.id and it.state != "dead"]
        responses = self.checks.query_all(others, StateQuery(sync=True), SYNC_S)
        pending = [id for id in others if id not in responses or responses[id].is_pending]
        return [self._cluster.name_of(id) for id in pending + [self._cluster.id] * self._reporter.is_pending]

    def catch_up(self) -> None:
        """Like `Proposer.refresh`, but buckets that only dead members know of are ignored, as their pins are."""
        if self.raft_node.raft.voters or self.raft_cluster.find_ledger(ignores_dead=True):
            self.proposer.refresh()

    def look_for_ledger(self, peer: PeerClient) -> None:
        """If this node has no ledger and the peer has one, begin to fetch it. Raises P2pfsError."""
        if not self.raft_node.raft.voters:
            self.raft_cluster.learn_from(peer)

    def check_collectable(self) -> None:
        """Raise P2pfsError unless the local table references all content that a live member's ledger does."""
        if reason := self.proposer.loss_reason or self._no_leader_reason():
            raise errors.Unready(reason)
        self.catch_up()
        if self.raft_node.raft.voters:
            if pending := self._pending_members():
                raise errors.Unready(f"{', '.join(pending)}: the ledger there is being rebuilt, or did not answer")
            self.proposer.refresh()  # pick up the conflicts that they have just reported
        if reason := self.gap_reason:
            raise errors.Unready(reason)

    # --- operator actions ----------------------------------------------------------------------------

    def scrub(self) -> None:
        """Verify the local replica and compare it with the others. Any damage is repaired in the background."""
        with contextlib.suppress(errors.Unready):
            self.checks.verify()
            self.checks.compare_digests()

    def prepare_import(self) -> None:
        """Make sure that there is a ledger to import into, even if the previous one was lost."""
        self.raft_cluster.ensure_ledger()
        raft_node = self.raft_node
        if raft_node.applied.snapshot_seq and not raft_node.raft.leader:
            raft_node.make_partial()
        self.raft_cluster.may_start_over = True
        try:
            self.proposer.sync()
        finally:
            self.raft_cluster.may_start_over = False

    def find_loss(self) -> bool:
        """Return whether `accept_loss` has anything to accept. That shows only after an election, so wait for one."""
        if not self.raft_node.raft.voters:
            return False
        with contextlib.suppress(errors.Unready, errors.Unreachable, errors.DeadlinePassed):
            self.proposer.refresh()
        is_closed = self.proposer.loss_reason or (self._no_leader_reason() and not self.raft_cluster.outage_reason)
        return bool(is_closed or self.gap_reason)

    def accept_loss(self) -> bool:
        """Reopen the buckets with the surviving rows and unblock garbage collection. Returns False without a loss."""
        if not self.raft_node.raft.voters:
            return False
        self.prepare_import()
        end = time.monotonic() + SYNC_S
        while pending := self._pending_members():
            if time.monotonic() > end:
                raise errors.Unready(f"{', '.join(pending)} may have more of the ledger: start or `forget` it first")
            green.sleep(PENDING_POLL_S)
        self.proposer.sync()
        incidents = (*self.raft_node.ledger.alerts.incidents, *self.raft_node.ledger.alerts.gaps)
        if incidents:
            check_outcome(self.proposer.submit([Txn(tuple((row.row_key, None) for row in incidents))])[0])
            self.proposer.sync()
        return bool(incidents)

    def transfer_leadership(self, member: str = "") -> str:
        """Transfer leadership to `member`, or to the best other voter. Returns the leader. Raises Refused, Unready."""
        if not self.raft_node.raft.voters:
            raise errors.Refused("there is no Raft leader: no bucket or access key was ever created")
        return self.proposer.with_leader(lambda: self._transfer(member), functools.partial(_request_transfer, member))

    def _transfer(self, member: str) -> str:
        raft_node, raft = self.raft_node, self.raft_node.raft
        self.proposer.read_index()  # raises unless this node leads
        if member == self._cluster.id:
            return member
        voters = raft.responsive_voters(since_boot_s())
        target = next((voter for voter in voters if member in ("", member_of(voter))), None)
        if target is None:
            names = self._cluster.names(map(member_of, voters)) or "none"
            raise errors.Refused(f"only another reachable voter can become the leader; these are: {names}")
        raft_node.enqueue(raft.transfer(since_boot_s(), target))
        end = time.monotonic() + TRANSFER_S
        while raft.leader != target:
            if time.monotonic() > end:
                raise errors.Refused(f"{self._cluster.name_of(member_of(target))} did not take over; try again")
            green.sleep(POLL_S)
        return member_of(target)


def _request_transfer(member: str, leader: PeerClient) -> str:
    return member_of(query_raft(leader, StateQuery(transfer_to=member), 2 * TRANSFER_S).leader)
