"""Forwards ledger writes to the Raft leader, and waits for the read index before reads.

Concurrent requests are batched: they share one message, one proposal and one disk sync.
"""

import math
import random
import time
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from p2pfs import errors, green
from p2pfs.base.batcher import Batcher
from p2pfs.cluster.cluster_view import checked_life
from p2pfs.cluster.peer_client import PeerClient
from p2pfs.disks.age_clock import since_boot_s
from p2pfs.ledger.raft.effects import NotLeader
from p2pfs.ledger.raft.log import AppliedState, LogEntry, Position
from p2pfs.ledger.raft.messages import MAX_BODY_BYTES
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.raft_transport import Abandoned, call_while
from p2pfs.ledger.rows import FULL, MIRRORED, Outcome, RowKey, Txn, value_of
from p2pfs.ledger.storage.raft_storage import encode_command
from p2pfs.ledger.verbs import PROPOSE, READINDEX, LedgerUpdate, Outcomes, Proposal, Reader, ReadIndex
from p2pfs.net.client_connection import Connection
from p2pfs.net.handler_session import Session, handles

LEADER_TIMEOUT_S = 15.0
"""How long to wait for a leader to respond. It is longer than an election takes, even on a busy machine."""
NO_MAJORITY_S = 6.0
"""How long to wait when no election can succeed, so that a client learns the reason before its own timeout."""
COMMIT_S = 10.0
"""How long to wait for a majority to commit a change."""
CATCH_UP_TIMEOUT_S = 10.0
"""How long to wait for the local replica to reach the read index."""
RETRY_PAUSE_S = 0.05
HANDOVER_S = 1.5
"""How long a former leader may take to respond for the changes that it accepted before the transfer."""
LEADER_SILENCE_S = 0.5
"""The node looks for another way to the leader after waiting this long for a response."""
BATCH_BYTES = 256 * 1024
"""Size limit of a batch of changes. The resulting command is at most twice as large."""


class Proposer:
    """Submits ledger changes and provides the read barrier. Safe for concurrent use by greenlets."""

    def __init__(self, raft_node: RaftNode, find_ledger: Callable[[], bool], outage: Callable[[], str]) -> None:
        """`find_ledger` asks the other members whether a ledger exists. `outage` returns why there is no leader, if
        known.
        """
        self.leader_is_silent = green.Event()
        self.undecided_at = -math.inf
        """When a change last failed in such a way that it may still be applied, by `since_boot_s`."""
        self._raft_node = raft_node
        self._find_ledger = find_ledger
        self._outage = outage
        self._waiting: dict[LogEntry, tuple[green.Event, list[bool]]] = {}
        """This leader's pending proposals, and whether each was committed."""
        self._proposed = Position(0, 0)
        """This node's last proposal. It may still be in flight after its caller has timed out."""
        group = raft_node.group
        self._commit_batcher: Batcher[list[Txn], list[Outcome]] = Batcher(
            group, "decide", self._commit_batch, BATCH_BYTES, weigh=_total_weight
        )
        self._forward_batcher: Batcher[list[Txn], list[Outcome]] = Batcher(
            group, "change", self._send, BATCH_BYTES, concurrency=2, weigh=_total_weight
        )
        self._read_batcher: Batcher[None, int] = Batcher(group, "newest", self._fetch_read_index, 2**31)
        self._lives: list[float] = []
        """The `checked_life` of each caller that waits for a commit."""
        self._readers: dict[str, float] = {}
        """When each node last asked for a read index, by `since_boot_s`."""

    # --- on any node ---------------------------------------------------------------------------------

    def commit(self, commit: Txn) -> Outcome:
        """Commit a change through the leader.

        Raises Unready if there is no leader, Unreachable if the outcome is unknown, and QuotaExceeded or NoSpace.
        """
        outcome = self.commit_all([commit])[0]
        check_outcome(outcome)
        return outcome

    def commit_all(self, changes: list[Txn]) -> list[Outcome]:
        """Commit several changes in order, each with its own outcome. Quota failures are returned, not raised."""
        self._check_open()
        return self.submit(changes)

    def submit(self, changes: list[Txn]) -> list[Outcome]:
        """Like `commit_all`, for repairs: it also works while buckets are closed after a loss of metadata."""
        self._lives.append(life := checked_life.get(math.inf))
        try:
            outcomes = self._forward_batcher.submit(changes, LEADER_TIMEOUT_S + COMMIT_S)
        except (errors.Unreachable, errors.DeadlinePassed) as error:
            if not isinstance(error, errors.Unready):
                self.undecided_at = since_boot_s()
            raise
        finally:
            self._lives.remove(life)
        self._raft_node.tail.sync()  # outside the batch, so that the next one is committed meanwhile
        return outcomes

    def refresh(self) -> None:
        """Wait until the local replica has every change that was acknowledged before the call. Raises Unready."""
        self.sync()
        self._check_open()

    def sync(self) -> None:
        """Like `refresh`, for repairs: it also works while buckets are closed."""
        if not self._raft_node.raft.voters and not self._find_ledger():
            return
        seq = self._read_batcher.submit(None, LEADER_TIMEOUT_S + COMMIT_S)
        if not self._raft_node.wait_for(seq, CATCH_UP_TIMEOUT_S):
            raise errors.Unready("this node's ledger replica lags behind; try again, or ask another node")

    @property
    def loss_reason(self) -> str:
        """Why buckets are closed, or empty. After a loss any response could be wrong, especially `no such key`."""
        nodes = {value_of(row).get("node", "a node") for row in self._raft_node.ledger.alerts.incidents}
        return loss_message(nodes) if nodes else ""

    def _check_open(self) -> None:
        if loss_reason := self.loss_reason:
            raise errors.Unready(loss_reason)

    def _send(self, parts: list[list[Txn]]) -> list[list[Outcome]]:
        changes = [commit for part in parts for commit in part]
        life = min(self._lives, default=math.inf)

        def commit_here() -> list[Outcome]:
            self._check_life(life)
            return self.commit_as_leader(changes)

        outcomes = self.with_leader(commit_here, lambda leader: self._forward(changes, leader, life))
        return _split_outcomes(outcomes, parts)

    def _check_life(self, life: float) -> None:
        """A node that was taken for dead may have lost an upload's blocks. Its row must replace no object then."""
        if life < self._raft_node.cluster.life:
            raise errors.TooFewNodes("this node was cut off from the others during the upload; store it again")

    def _forward(self, changes: list[Txn], leader: PeerClient, life: float = math.inf) -> list[Outcome]:
        """Send changes to the leader at most once. On a retry, changes already applied would appear to be rejected."""
        sent_at: float | None = None

        def request(connection: Connection) -> list[Outcome]:
            nonlocal sent_at
            if sent_at is not None:
                raise Abandoned
            if connection.can_read():  # after sending, this would look like a failure during the request
                connection.close()
                raise errors.Unreachable(f"{leader.member.name} has closed the connection")
            self._check_life(life)
            sent_at = time.monotonic()
            try:
                return connection.call(PROPOSE, Proposal(changes))
            except errors.Unready:
                sent_at = None  # nothing has changed, so `PeerClient` may try again
                raise

        try:
            return self._call(leader, request, lambda: time.monotonic() < (sent_at or 0.0) + HANDOVER_S)
        except errors.Unready:
            raise  # the leader confirms that it changed nothing
        except (errors.Unreachable, errors.DeadlinePassed) as error:
            if sent_at is None:
                raise errors.Unready(str(error)) from None
            raise errors.Unreachable(
                f"lost contact with {leader.member.name}; the change may or may not have been applied"
            ) from None

    def _fetch_read_index(self, requests: list[None]) -> list[int]:
        return [self.with_leader(self.read_index, self._catch_up, errors.Unreachable)] * len(requests)

    def _catch_up(self, leader: PeerClient) -> int:
        """Ask the leader for the read index. The response includes the missing log entries if they are few."""
        after = self._raft_node.applied.seq
        seq, append = self._call(leader, lambda it: it.call(READINDEX, Reader(after)))
        self._raft_node.learn(LedgerUpdate(append))
        if after > seq or (append and self._raft_node.raft.contradicts(append)):
            raise errors.Unready(f"this node has changes that its leader, {leader.member.name}, does not")
        return seq

    def _call[T](
        self, leader: PeerClient, request: Callable[[Connection], T], may_respond: Callable[[], bool] = bool
    ) -> T:
        """Call the leader or a relay, and abandon the call once it is neither and `may_respond` returns false."""
        begin = time.monotonic()

        def keep_waiting() -> bool:
            if time.monotonic() > begin + LEADER_SILENCE_S:
                self.leader_is_silent.set()
            return leader.member.id in self._raft_node.routes or may_respond()

        try:
            return call_while(self._raft_node.group, keep_waiting, lambda: leader.call("ledger", request))
        except errors.IdentityRefused as error:  # a fault between the members, not of the client's credentials
            raise errors.Unreachable(f"cannot connect to the Raft leader, {leader.member.name}: {error}") from None
        except Abandoned:
            # Otherwise the same request would wait for this peer again when it transfers blocks.
            if time.monotonic() > begin + LEADER_SILENCE_S:
                leader.avoid("did not answer as the Raft leader")
            raise

    def with_leader[T](
        self, local: Callable[[], T], remote: Callable[[PeerClient], T],
        retry_on: type[errors.P2pfsError] = errors.Unready
    ) -> T:
        """Call `local` on the leader, or else `remote` with the leader or a voter that relays to it.

        Retries after `retry_on`, which must be safe.
        """
        begin = last_ok_at = time.monotonic()
        while True:
            raft = self._raft_node.raft
            reason = "an election is under way" if raft.voters else "there is no ledger yet"
            try:
                if raft.is_leader:
                    return local()
                if routes := self._raft_node.routes:
                    return remote(self._raft_node.cluster.peer(random.choice(routes)))
            except (retry_on, errors.NotFound) as error:
                reason = str(error)
            now, outage = time.monotonic(), self._outage()
            last_ok_at = last_ok_at if outage else now
            if now > min(begin + LEADER_TIMEOUT_S, last_ok_at + NO_MAJORITY_S):
                raise errors.Unready(outage or f"no Raft leader answers: {reason}")
            self.leader_is_silent.set()
            green.sleep(RETRY_PAUSE_S)

    # --- for other members ---------------------------------------------------------------------------

    @handles(PROPOSE)
    def _commit_forwarded(self, session: Session, changes: Proposal) -> Outcomes:
        """Commit another member's changes. After Unready, nothing has changed."""
        if self._raft_node.cluster.is_dead(session.member_id):  # so that `_check_life` stops its next try
            raise errors.Unready("the Raft leader takes this node for dead")
        outcomes = self.serve(lambda: self.commit_as_leader(changes), lambda leader: self._forward(changes, leader))
        self._raft_node.tail.sync()
        return Outcomes(outcomes)

    @handles(READINDEX)
    def _send_read_index(self, session: Session, reader: Reader) -> ReadIndex:
        self._readers[session.member_id] = since_boot_s()
        seq = self.serve(self.read_index, self._catch_up)
        return ReadIndex(seq, self._raft_node.raft.committed_after(reader.after))

    def readers_since(self, since_s: float) -> list[str]:
        """Return the nodes that have asked for a read index here after that time, and forget the others."""
        self._readers = {id: at_s for id, at_s in self._readers.items() if at_s > since_s}
        return list(self._readers)

    def serve[T](self, local: Callable[[], T], remote: Callable[[PeerClient], T]) -> T:
        """Like `with_leader` for another member's request. It tries once, because that member retries."""
        raft_node = self._raft_node
        return remote(raft_node.cluster.peer(raft_node.routes[0])) if raft_node.can_relay else local()

    # --- on the leader -------------------------------------------------------------------------------

    def read_index(self) -> int:
        """Return the read index. Raises Unready unless this node leads and has heard from a majority recently."""
        seq = self._raft_node.raft.read_index(since_boot_s())
        if seq is None:
            raise errors.Unready("this node is not the leader, or has not heard from a majority lately")
        return seq

    def commit_as_leader(self, changes: list[Txn]) -> list[Outcome]:
        """Commit changes in order. Raises Unready if this node is not the leader, in which case nothing changed."""
        return self._commit_batcher.submit(changes, COMMIT_S)

    def _commit_batch(self, parts: list[list[Txn]]) -> list[list[Outcome]]:
        """Commit one batch. Batches run serially, so each is checked against a table that has all earlier ones."""
        changes = [commit for part in parts for commit in part]
        outcomes = self._commit_entry(changes)
        try:
            while len(outcomes) < len(changes):
                outcomes += self._commit_entry(changes[len(outcomes) :])
        except errors.Unready as error:  # that would promise that nothing changed
            raise errors.Unreachable(f"{error}; the change may or may not have been applied") from None
        return _split_outcomes(outcomes, parts)

    def _commit_entry(self, changes: list[Txn]) -> list[Outcome]:
        """Commit as many of the changes as fit in one entry with their events, and return their outcomes."""
        raft_node, raft, term = self._raft_node, self._raft_node.raft, self._raft_node.raft.term
        before = self._proposed.seq if self._proposed.term == term else 0
        if not raft_node.wait_for(max(self.read_index(), before), COMMIT_S):
            raise errors.Unready("the previous change is not committed: voters do not answer, or a disk is slow")
        rows, failed_keys = raft_node.run(raft_node.ledger.decide, changes, raft.applied.seq + 1, raft_node.rules)
        if raft is not raft_node.raft or raft.term != term:
            raise errors.Unready("the leader changed")
        seq = self._propose(encode_command(rows)) if rows else 0
        return [seq if row_key is None else row_key for row_key in failed_keys]

    def _propose(self, body: bytes) -> int:
        raft = self._raft_node.raft
        if len(body) > MAX_BODY_BYTES:  # such a change is alone in its batch
            raise errors.Refused(f"the rows of this transaction take {len(body)} bytes; the limit is {MAX_BODY_BYTES}")
        try:
            step = raft.propose(since_boot_s(), [body])
        except NotLeader:
            raise errors.Unready("the leader changed") from None
        assert step.write is not None, "the proposal needs a log write"
        entry = next(entry for entry in step.write.entries if entry.body is body)
        self._proposed = entry.position
        done, committed = self._waiting[entry] = green.Event(), []
        self._raft_node.enqueue(step)
        try:
            if not done.wait(COMMIT_S):
                reason = self._raft_node.write_error or self._outage() or "too few voters answered in time"
                raise errors.Unreachable(f"{reason}; the change may or may not have been applied")
        finally:
            del self._waiting[entry]
        if not committed[0]:
            raise errors.Unready("the leader changed")
        return entry.seq

    def note_applied(self, entries: Sequence[LogEntry], applied: AppliedState) -> None:
        """Wake the proposals that these entries have decided. This does not block."""
        for proposed, (done, committed) in self._waiting.items():
            for entry in entries:
                if entry.seq == proposed.seq:
                    committed.append(entry._replace(hash=entry.hash or proposed.hash) == proposed)
                    done.set()


def loss_message(nodes: Iterable[str]) -> str:
    """Return the message for operators and clients after these nodes lost their ledgers."""
    return (
        f"the ledger of {', '.join(sorted(nodes))} was damaged or lost, and no node is known to have all of it: "
        "buckets are closed, and no garbage is collected; bring back what a backup has with `p2pfs-cli s3 import`, "
        "then go on with `p2pfs-cli ledger accept-loss`"
    )


def check_outcome(outcome: Outcome) -> None:
    """Raise QuotaExceeded, ReadOnly, or NoSpace for the leader's disk, if that is why a change was rejected."""
    if isinstance(outcome, RowKey) and outcome.kind == MIRRORED:
        raise errors.ReadOnly(f"the bucket {outcome.key} belongs to a mirror, and is read-only until that is promoted")
    if outcome == RowKey(FULL):
        raise errors.NoSpace(
            "the disk of the Raft leader is full: until it has free space, objects can only be deleted"
        )
    if isinstance(outcome, RowKey) and outcome.kind == FULL:
        raise errors.QuotaExceeded(f"the bucket {outcome.bucket} would exceed its quota; see p2pfs-cli s3 quota")


def _total_weight(changes: list[Txn]) -> int:
    return sum(change.weight for change in changes)


def _split_outcomes(outcomes: list[Outcome], parts: list[list[Txn]]) -> list[list[Outcome]]:
    """Split the outcomes of a batch into one list for each part."""
    remaining = iter(outcomes)
    return [list(islice(remaining, len(part))) for part in parts]
