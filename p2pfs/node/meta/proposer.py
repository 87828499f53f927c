"""The way to the clerk and back: changes of the ledger, and how new one's own copy has to be before it is read.

What comes together travels, is decided and is synced together.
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
"""Until somebody answers who is the clerk: longer than it takes to elect one, on a busy machine, too."""
NO_MAJORITY_S = 6.0
"""The same while it is known why there can be none: a client should hear that before its own timeout."""
COMMIT_S = 10.0
"""Until a majority has a change."""
FRESH_S = 10.0
"""Until this node's copy is as new as the clerk's."""
PAUSE_S = 0.05
HANDOVER_S = 1.5
"""A leader that has handed over may take so long to answer for the changes that it took before."""
SILENT_S = 0.5
"""A node that does not vote looks for another leader when it has waited so long."""
BATCH_BYTES = 256 * 1024
"""Of changes that are decided together; a command has twice as much at most."""

Outcome = int | RowKey
"""The number of a change that was made, or what was not as it should be."""


class Proposer:
    """Safe to use from all greenlets at once."""

    def __init__(self, keeping: RaftNode, find: Callable[[], bool], trouble: Callable[[], str]) -> None:
        """`find`: is there a ledger of which this node has not heard? `trouble`: why there is no leader, if known."""
        self.leader_is_silent = green.Event()
        self._keeping = keeping
        self._find = find
        self._trouble = trouble
        self._waiting: dict[LogEntry, tuple[green.Event, list[bool]]] = {}
        """The changes of this clerk that are on their way, and whether they happened."""
        self._proposed = Position(0, 0)
        """The last change that this node numbered. It may be on its way still, when nobody waits for it any more."""
        keeping.on_apply = self._applied
        group = keeping.group
        self._decisions: Batcher[list[Change], list[Outcome]] = Batcher(
            group, "decide", self._decide, BATCH_BYTES, weigh=_weight_of_all
        )
        self._changes: Batcher[list[Change], list[Outcome]] = Batcher(
            group, "change", self._send, BATCH_BYTES, at_once=2, weigh=_weight_of_all
        )
        self._questions: Batcher[None, int] = Batcher(group, "newest", self._ask_newest, 2**31)

    # --- for everybody -------------------------------------------------------------------------------

    def change(self, change: Change) -> Outcome:
        """Have a change made. Raises Unready without a clerk, and Unreachable when nobody knows whether it was made;
        QuotaExceeded.
        """
        outcome = self.change_all([change])[0]
        check_quota(outcome)
        return outcome

    def change_all(self, changes: list[Change]) -> list[Outcome]:
        """As `change`, for several, each with an outcome of its own; one after the other."""
        self._check_open()
        return self.submit(changes)

    def submit(self, changes: list[Change]) -> list[Outcome]:
        """As `change_all`, for repairs: it also works while buckets are closed after a loss of metadata."""
        return self._changes.ask(changes, LEADER_S + COMMIT_S)

    def refresh(self) -> None:
        """Go on when this node's copy has all that was acknowledged before the call. Raises Unready."""
        self.sync()
        self._check_open()

    def sync(self) -> None:
        """As `refresh`, for repairs."""
        if not self._keeping.keeper.voters and not self._find():
            return
        seq = self._questions.ask(None, LEADER_S + COMMIT_S)
        if not self._keeping.wait_for(seq, FRESH_S):
            raise errors.Unready("this node's copy of the ledger lags behind; try again, or ask another node")

    @property
    def loss(self) -> str:
        """Why buckets are closed: any answer, `no such key` above all, could be wrong. Empty: they are open."""
        nodes = {value_of(row).get("node", "a node") for row in self._keeping.ledger.alerts.incidents}
        return loss_text(nodes) if nodes else ""

    def _check_open(self) -> None:
        if loss := self.loss:
            raise errors.Unready(loss)

    def _send(self, parts: list[list[Change]]) -> list[list[Outcome]]:
        changes = [change for part in parts for change in part]
        outcomes = self.with_leader(lambda: self.decide(changes), lambda leader: self._enter_at(changes, leader))
        return _divided(outcomes, parts)

    def _enter_at(self, changes: list[Change], leader: Peer) -> list[Outcome]:
        """Send changes to the leader, once: a second time, those that were made would seem to be refused."""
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
            raise  # the leader's own word that it did nothing
        except errors.Unreachable as error:
            if sent_at is None:
                raise errors.Unready(str(error)) from None
            raise errors.Unreachable(f"{leader.member.name} went away; whether the change was made will show") from None

    def _ask_newest(self, questions: list[None]) -> list[int]:
        return [self.with_leader(self.newest, self._catch_up, errors.Unreachable)] * len(questions)

    def _catch_up(self, leader: Peer) -> int:
        """Ask what a copy has to have; what it lacks comes with the answer, if that is little."""
        after = self._keeping.level.seq
        seq, recent = parse_newest(self._call(leader, lambda it: it.request("NEWEST", after)))
        self._keeping.learn(RaftEvent(recent))
        if after > seq or (recent and self._keeping.keeper.contradicts(recent)):
            raise errors.Unready(f"this node has changes that its leader, {leader.member.name}, does not")
        return seq

    def _call(self, leader: Peer, ask: Callable[[Connection], T], may_answer: Callable[[], bool] = bool) -> T:
        """Wait for the answer only while that node leads, or `may_answer` all the same."""
        begin = time.monotonic()

        def is_wanted() -> bool:
            if time.monotonic() > begin + SILENT_S:
                self.leader_is_silent.set()
            return member_of(self._keeping.keeper.leader) == leader.member.id or may_answer()

        try:
            return call_while(self._keeping.group, is_wanted, lambda: leader.call("ledger", ask))
        except Abandoned:
            if time.monotonic() > begin + SILENT_S:  # or the same request would wait for it again, with its blocks
                leader.avoid("did not answer as the Raft leader")
            raise

    def with_leader(
        self, here: Callable[[], T], there: Callable[[Peer], T], again: type[errors.P2pfsError] = errors.Unready
    ) -> T:
        """Ask the leader, whoever that is by now. `again`: after this nothing was done, so that one may ask again."""
        begin = hopeful_at = time.monotonic()
        while True:
            keeper = self._keeping.keeper
            why = "an election is under way" if keeper.voters else "there is no ledger yet"
            try:
                if keeper.is_leader:
                    return here()
                if keeper.leader:
                    return there(self._keeping.cluster.peer(member_of(keeper.leader)))
            except (again, errors.NotFound) as error:
                why = str(error)
            now, trouble = time.monotonic(), self._trouble()
            hopeful_at = hopeful_at if trouble else now
            if now > min(begin + LEADER_S, hopeful_at + NO_MAJORITY_S):
                raise errors.Unready(trouble or f"no Raft leader answers: {why}")
            self.leader_is_silent.set()
            green.sleep(PAUSE_S)

    # --- the clerk's ---------------------------------------------------------------------------------

    def newest(self) -> int:
        """The change that a copy has to have before it is read. Raises Unready when this node cannot tell."""
        seq = self._keeping.keeper.reading(now_s())
        if seq is None:
            raise errors.Unready("this node is not the leader, or has not heard from a majority lately")
        return seq

    def newest_and_news(self, after: int) -> bytes:
        """The answer to NEWEST, for a copy that has all up to `after`."""
        return format_newest(self.newest(), self._keeping.keeper.recent(after))

    def decide(self, changes: list[Change]) -> list[Outcome]:
        """Make changes, in this order. Raises Unready when this node is not the clerk: then nothing was made."""
        return self._decisions.ask(changes, COMMIT_S)

    def _decide(self, parts: list[list[Change]]) -> list[list[Outcome]]:
        """One batch after the other: so each is decided by a table that has all those before it."""
        keeping, keeper, term = self._keeping, self._keeping.keeper, self._keeping.keeper.term
        before = self._proposed.seq if self._proposed.term == term else 0
        if not keeping.wait_for(max(self.newest(), before), COMMIT_S):
            raise errors.Unready("the previous change is not committed: voters do not answer, or a disk is slow")
        changes = [change for part in parts for change in part]
        rows, refused = keeping.run(keeping.ledger.decide, changes, keeper.level.seq + 1)
        if keeper is not keeping.keeper or keeper.term != term:
            raise errors.Unready("the leader changed")
        seq = self._enter(command(rows)) if rows else 0
        return _divided([seq if place is None else place for place in refused], parts)

    def _enter(self, body: bytes) -> int:
        keeper = self._keeping.keeper
        try:
            step = keeper.propose(now_s(), [body])
        except NotLeader:
            raise errors.Unready("the leader changed") from None
        assert step.write is not None, "a new entry has to be written"
        entry = next(entry for entry in step.write.entries if entry.body is body)
        self._proposed = entry.position
        done, happened = self._waiting[entry] = green.Event(), []
        self._keeping.note(step)
        try:
            if not done.wait(COMMIT_S):
                why = self._keeping.write_error or self._trouble() or "too few voters answered in time"
                raise errors.Unreachable(f"{why}; whether the change was made will show")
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
    """What to tell the operator and clients."""
    return (
        f"the ledger of {', '.join(sorted(nodes))} was damaged or lost, and no node is known to have all of it: "
        "buckets are closed, and no garbage is collected; bring back what a backup has with `p2pfs-cli s3 import`, "
        "then go on with `p2pfs-cli ledger accept-loss`"
    )


def check_quota(outcome: Outcome) -> None:
    """Raises QuotaExceeded for a change that was refused for that, NoSpace for one that the leader has no room for."""
    if outcome == RowKey(FULL):
        raise errors.NoSpace("the disk of the Raft leader is full: until it has room, objects can only be deleted")
    if isinstance(outcome, RowKey) and outcome.kind == FULL:
        raise errors.QuotaExceeded(f"the bucket {outcome.bucket} may not hold so much; see p2pfs-cli s3 quota")


def _weight_of_all(changes: list[Change]) -> int:
    return sum(change.weight for change in changes)


def _divided(outcomes: list[Outcome], parts: list[list[Change]]) -> list[list[Outcome]]:
    """To each part what became of its changes."""
    left = iter(outcomes)
    return [list(islice(left, len(part))) for part in parts]


def format_newest(seq: int, recent: AppendEntries | None) -> bytes:
    """A line with the number, and then commands."""
    return b"%d\n" % seq + (to_wire(recent) if recent else b"")


def parse_newest(answer: bytes) -> tuple[int, AppendEntries | None]:
    """Raises ProtocolError."""
    number, _, rest = answer.partition(b"\n")
    message = from_wire(rest) if rest else None
    if not number.isdigit() or len(number) > 18 or not isinstance(message, AppendEntries | None):
        raise errors.ProtocolError("an answer to NEWEST has the number of a change, and commands")
    return int(number), message


def parse_outcomes(body: bytes) -> list[Outcome]:
    """The answer to ENTER. Raises ProtocolError."""
    return [_outcome(row) for row in wire.parse_json(body, list)]


def _outcome(row: object) -> Outcome:
    if type(row) is int:
        return row
    if isinstance(row, list) and len(row) == 4:
        return RowKey(*row)
    raise errors.ProtocolError("an answer to ENTER has numbers of changes, and places")
