"""Forwards ledger writes to the Raft leader, and waits for the read index before reads.

Concurrent requests are batched: they share one message, one proposal and one disk sync.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import TypeVar

from p2pfs import errors, green
from p2pfs.batcher import Batcher
from p2pfs.core.meta.buckets import value_of
from p2pfs.core.meta.ledger import FULL, Change, RowKey
from p2pfs.core.protocol import wire
from p2pfs.core.raft.log import Position
from p2pfs.core.raft.messages import AppendEntries, from_wire, to_wire
from p2pfs.core.raft.state_machine import AppliedState, LogEntry, NotLeader
from p2pfs.net.connection import Connection
from p2pfs.node.members.peer import Peer
from p2pfs.node.meta.raft_node import RaftEvent, RaftNode, now_s
from p2pfs.node.meta.raft_transport import Abandoned, call_while, member_of
from p2pfs.store.meta.raft_log import command

T = TypeVar("T")

LEADER_S = 15.0
"""How long to wait for a leader to respond. It is longer than an election takes, even on a busy machine."""
NO_MAJORITY_S = 6.0
"""How long to wait when no election can succeed, so that a client learns the reason before its own timeout."""
COMMIT_S = 10.0
"""How long to wait for a majority to commit a change."""
FRESH_S = 10.0
"""How long to wait for the local replica to reach the read index."""
PAUSE_S = 0.05
HANDOVER_S = 1.5
"""How long a former leader may take to respond for the changes that it accepted before the transfer."""
SILENT_S = 0.5
"""A learner looks for another leader after waiting this long for a response."""
BATCH_BYTES = 256 * 1024
"""Size limit of a batch of changes. The resulting command is at most twice as large."""

Outcome = int | RowKey
"""The sequence number of an applied change, or the key of the row whose precondition failed."""


class Proposer:
    """Submits ledger changes and provides the read barrier. Safe for concurrent use by greenlets."""

    def __init__(self, raft_node: RaftNode, find: Callable[[], bool], trouble: Callable[[], str]) -> None:
        """`find` asks the other members whether a ledger exists. `trouble` returns why there is no leader, if known."""
        self.leader_is_silent = green.Event()
        self._raft_node = raft_node
        self._find = find
        self._trouble = trouble
        self._waiting: dict[LogEntry, tuple[green.Event, list[bool]]] = {}
        """This leader's pending proposals, and whether each was committed."""
        self._proposed = Position(0, 0)
        """This node's last proposal. It may still be in flight after its caller has timed out."""
        raft_node.on_apply = self._applied
        group = raft_node.group
        self._decisions: Batcher[list[Change], list[Outcome]] = Batcher(
            group, "decide", self._decide, BATCH_BYTES, weigh=_weight_of_all
        )
        self._changes: Batcher[list[Change], list[Outcome]] = Batcher(
            group, "change", self._send, BATCH_BYTES, at_once=2, weigh=_weight_of_all
        )
        self._questions: Batcher[None, int] = Batcher(group, "newest", self._ask_newest, 2**31)

    # --- on any node ---------------------------------------------------------------------------------

    def change(self, change: Change) -> Outcome:
        """Commit a change through the leader.

        Raises Unready if there is no leader, Unreachable if the outcome is unknown, and QuotaExceeded or NoSpace.
        """
        outcome = self.change_all([change])[0]
        check_quota(outcome)
        return outcome

    def change_all(self, changes: list[Change]) -> list[Outcome]:
        """Commit several changes in order, each with its own outcome. Quota failures are returned, not raised."""
        self._check_open()
        return self.submit(changes)

    def submit(self, changes: list[Change]) -> list[Outcome]:
        """Like `change_all`, for repairs: it also works while buckets are closed after a loss of metadata."""
        return self._changes.ask(changes, LEADER_S + COMMIT_S)

    def refresh(self) -> None:
        """Wait until the local replica has every change that was acknowledged before the call. Raises Unready."""
        self.sync()
        self._check_open()

    def sync(self) -> None:
        """Like `refresh`, for repairs: it also works while buckets are closed."""
        if not self._raft_node.keeper.voters and not self._find():
            return
        seq = self._questions.ask(None, LEADER_S + COMMIT_S)
        if not self._raft_node.wait_for(seq, FRESH_S):
            raise errors.Unready("this node's ledger replica lags behind; try again, or ask another node")

    @property
    def loss(self) -> str:
        """Why buckets are closed, or empty. After a loss any response could be wrong, especially `no such key`."""
        nodes = {value_of(row).get("node", "a node") for row in self._raft_node.ledger.alerts.incidents}
        return loss_text(nodes) if nodes else ""

    def _check_open(self) -> None:
        if loss := self.loss:
            raise errors.Unready(loss)

    def _send(self, parts: list[list[Change]]) -> list[list[Outcome]]:
        changes = [change for part in parts for change in part]
        outcomes = self.with_leader(lambda: self.decide(changes), lambda leader: self._enter_at(changes, leader))
        return _divided(outcomes, parts)

    def _enter_at(self, changes: list[Change], leader: Peer) -> list[Outcome]:
        """Send changes to the leader at most once. On a retry, changes already applied would appear to be rejected."""
        body = wire.dump_json([change.to_wire() for change in changes])
        sent_at: float | None = None

        def ask(connection: Connection) -> bytes:
            nonlocal sent_at
            if sent_at is not None:
                raise Abandoned
            sent_at = time.monotonic()
            return connection.request("ENTER", body=body)

        try:
            return parse_outcomes(self._call(leader, ask, lambda: time.monotonic() < (sent_at or 0.0) + HANDOVER_S))
        except errors.Unready:
            raise  # the leader confirms that it changed nothing
        except errors.Unreachable as error:
            if sent_at is None:
                raise errors.Unready(str(error)) from None
            raise errors.Unreachable(
                f"lost contact with {leader.member.name}; the change may or may not have been applied"
            ) from None

    def _ask_newest(self, questions: list[None]) -> list[int]:
        return [self.with_leader(self.newest, self._catch_up, errors.Unreachable)] * len(questions)

    def _catch_up(self, leader: Peer) -> int:
        """Ask the leader for the read index. The response includes the missing log entries if they are few."""
        after = self._raft_node.level.seq
        seq, recent = parse_newest(self._call(leader, lambda it: it.request("NEWEST", after)))
        self._raft_node.learn(RaftEvent(recent))
        if after > seq or (recent and self._raft_node.keeper.contradicts(recent)):
            raise errors.Unready(f"this node has changes that its leader, {leader.member.name}, does not")
        return seq

    def _call(self, leader: Peer, ask: Callable[[Connection], T], may_answer: Callable[[], bool] = bool) -> T:
        """Call the leader, and abandon the call once it is no longer the leader and `may_answer` returns false."""
        begin = time.monotonic()

        def is_wanted() -> bool:
            if time.monotonic() > begin + SILENT_S:
                self.leader_is_silent.set()
            return member_of(self._raft_node.keeper.leader) == leader.member.id or may_answer()

        try:
            return call_while(self._raft_node.group, is_wanted, lambda: leader.call("ledger", ask))
        except Abandoned:
            # Otherwise the same request would wait for this peer again when it transfers blocks.
            if time.monotonic() > begin + SILENT_S:
                leader.avoid("did not answer as the Raft leader")
            raise

    def with_leader(
        self, here: Callable[[], T], there: Callable[[Peer], T], again: type[errors.P2pfsError] = errors.Unready
    ) -> T:
        """Call `here` on the leader, or else `there` with the leader. Retries after `again`, which must be safe."""
        begin = hopeful_at = time.monotonic()
        while True:
            keeper = self._raft_node.keeper
            why = "an election is under way" if keeper.voters else "there is no ledger yet"
            try:
                if keeper.is_leader:
                    return here()
                if keeper.leader:
                    return there(self._raft_node.cluster.peer(member_of(keeper.leader)))
            except (again, errors.NotFound) as error:
                why = str(error)
            now, trouble = time.monotonic(), self._trouble()
            hopeful_at = hopeful_at if trouble else now
            if now > min(begin + LEADER_S, hopeful_at + NO_MAJORITY_S):
                raise errors.Unready(trouble or f"no Raft leader answers: {why}")
            self.leader_is_silent.set()
            green.sleep(PAUSE_S)

    # --- on the leader -------------------------------------------------------------------------------

    def newest(self) -> int:
        """Return the read index. Raises Unready unless this node leads and has heard from a majority recently."""
        seq = self._raft_node.keeper.reading(now_s())
        if seq is None:
            raise errors.Unready("this node is not the leader, or has not heard from a majority lately")
        return seq

    def newest_and_news(self, after: int) -> bytes:
        """Return the response to NEWEST for a replica that has all changes up to `after`."""
        return format_newest(self.newest(), self._raft_node.keeper.recent(after))

    def decide(self, changes: list[Change]) -> list[Outcome]:
        """Commit changes in order. Raises Unready if this node is not the leader, in which case nothing changed."""
        return self._decisions.ask(changes, COMMIT_S)

    def _decide(self, parts: list[list[Change]]) -> list[list[Outcome]]:
        """Commit one batch. Batches run serially, so each is checked against a table that has all earlier ones."""
        raft_node, keeper, term = self._raft_node, self._raft_node.keeper, self._raft_node.keeper.term
        before = self._proposed.seq if self._proposed.term == term else 0
        if not raft_node.wait_for(max(self.newest(), before), COMMIT_S):
            raise errors.Unready("the previous change is not committed: voters do not answer, or a disk is slow")
        changes = [change for part in parts for change in part]
        rows, refused = raft_node.run(raft_node.ledger.decide, changes, keeper.level.seq + 1)
        if keeper is not raft_node.keeper or keeper.term != term:
            raise errors.Unready("the leader changed")
        seq = self._enter(command(rows)) if rows else 0
        return _divided([seq if place is None else place for place in refused], parts)

    def _enter(self, body: bytes) -> int:
        keeper = self._raft_node.keeper
        try:
            step = keeper.propose(now_s(), [body])
        except NotLeader:
            raise errors.Unready("the leader changed") from None
        assert step.write is not None, "a new entry has to be written"
        entry = next(entry for entry in step.write.entries if entry.body is body)
        self._proposed = entry.position
        done, happened = self._waiting[entry] = green.Event(), []
        self._raft_node.note(step)
        try:
            if not done.wait(COMMIT_S):
                why = self._raft_node.write_error or self._trouble() or "too few voters answered in time"
                raise errors.Unreachable(f"{why}; the change may or may not have been applied")
        finally:
            del self._waiting[entry]
        if not happened[0]:
            raise errors.Unready("the leader changed")
        return entry.seq

    def _applied(self, entries: Sequence[LogEntry], level: AppliedState) -> None:
        for proposed, (done, happened) in self._waiting.items():
            for entry in entries:
                if entry.seq == proposed.seq:
                    happened.append(entry._replace(hash=entry.hash or proposed.hash) == proposed)
                    done.set()


def loss_text(nodes: Iterable[str]) -> str:
    """Return the message for operators and clients after these nodes lost their ledgers."""
    return (
        f"the ledger of {', '.join(sorted(nodes))} was damaged or lost, and no node is known to have all of it: "
        "buckets are closed, and no garbage is collected; bring back what a backup has with `p2pfs-cli s3 import`, "
        "then go on with `p2pfs-cli ledger accept-loss`"
    )


def check_quota(outcome: Outcome) -> None:
    """Raise QuotaExceeded if a bucket quota rejected the change, or NoSpace if the leader's disk is full."""
    if outcome == RowKey(FULL):
        raise errors.NoSpace(
            "the disk of the Raft leader is full: until it has free space, objects can only be deleted"
        )
    if isinstance(outcome, RowKey) and outcome.kind == FULL:
        raise errors.QuotaExceeded(f"the bucket {outcome.bucket} would exceed its quota; see p2pfs-cli s3 quota")


def _weight_of_all(changes: list[Change]) -> int:
    return sum(change.weight for change in changes)


def _divided(outcomes: list[Outcome], parts: list[list[Change]]) -> list[list[Outcome]]:
    """Split the outcomes of a batch into one list for each part."""
    left = iter(outcomes)
    return [list(islice(left, len(part))) for part in parts]


def format_newest(seq: int, recent: AppendEntries | None) -> bytes:
    """Encode the response to NEWEST: a line with the read index, followed by log entries."""
    return b"%d\n" % seq + (to_wire(recent) if recent else b"")


def parse_newest(answer: bytes) -> tuple[int, AppendEntries | None]:
    """Parse the response to NEWEST into the read index and log entries. Raises ProtocolError."""
    number, _, rest = answer.partition(b"\n")
    message = from_wire(rest) if rest else None
    if not number.isdigit() or len(number) > 18 or not isinstance(message, AppendEntries | None):
        raise errors.ProtocolError("a NEWEST response must have a change number and commands")
    return int(number), message


def parse_outcomes(body: bytes) -> list[Outcome]:
    """Parse the response to ENTER, the verb that forwards changes to the leader. Raises ProtocolError."""
    return [_outcome(row) for row in wire.parse_json(body, list)]


def _outcome(row: object) -> Outcome:
    if type(row) is int:
        return row
    if isinstance(row, list) and len(row) == 4:
        return RowKey(*row)
    raise errors.ProtocolError("an ENTER response must have change numbers and places")
