"""The leader commits batches serially, even while the outcome of the previous batch is unknown."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.ledger import proposer as proposers
from p2pfs.ledger.proposer import Proposer
from p2pfs.ledger.raft.effects import LogWrite, RaftStep
from p2pfs.ledger.raft.log import AppliedState, LogEntry
from p2pfs.ledger.rows import RowKey, Txn

ROW_KEY = RowKey("object", "bucket", "key")


class FakeLeader:
    """The leader of two voters. The other one does not respond, so proposals are never committed."""

    term, is_leader, applied = 1, True, AppliedState(seq=1, term=1)

    def read_index(self, now_s: float) -> int:
        return self.applied.seq

    def propose(self, now_s: float, bodies: list[bytes]) -> RaftStep:
        return RaftStep(write=LogWrite(1, "a", None, (LogEntry(2, 1, bodies[0]),)))


def test_batch_waits_for_previous_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposers, "COMMIT_S", 0.01)
    decided: list[int] = []

    def decide(changes: list[Txn], seq: int, rules: None) -> tuple[list[Any], list[None]]:
        decided.append(seq)
        return [SimpleNamespace(row_key=ROW_KEY, value="{}")], [None]

    applied = 1
    raft_node = SimpleNamespace(
        raft=FakeLeader(), group=green.Group("test"), ledger=SimpleNamespace(decide=decide), enqueue=lambda step: None,
        run=lambda job, *args: job(*args), wait_for=lambda seq, seconds: seq <= applied, write_error="",
        rules=None,
    )
    proposer, change = Proposer(cast(Any, raft_node), lambda: True, str), Txn(((ROW_KEY, "{}"),), ())
    with pytest.raises(errors.Unreachable):
        proposer._commit_batch([[change]])
    with pytest.raises(errors.Unready):
        proposer._commit_batch([[change]])
    assert decided == [2], "the second would not have seen what the first changes"
    applied = 2
    with pytest.raises(errors.Unreachable):
        proposer._commit_batch([[change]])
    assert len(decided) == 2


def test_batch_that_is_partly_committed_is_never_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    def commit_entry(changes: list[Txn]) -> list[int]:
        if not seqs:
            raise errors.Unready("the leader changed")
        return [seqs.pop(0)]

    seqs, change = [2, 3, 4, 5], Txn(((ROW_KEY, "{}"),))
    proposer = Proposer(cast(Any, SimpleNamespace(group=green.Group("test"))), lambda: True, str)
    monkeypatch.setattr(proposer, "_commit_entry", commit_entry)
    assert proposer._commit_batch([[change, change], [change]]) == [[2, 3], [4]]
    with pytest.raises(errors.Unreachable, match="may or may not") as raised:
        proposer._commit_batch([[change], [change]])
    assert not isinstance(raised.value, errors.Unready)


def test_leader_with_a_rejected_certificate_is_unavailable() -> None:
    def call(pool: str, request: object) -> None:
        raise errors.IdentityRefused("certificate is not yet valid")

    raft_node = SimpleNamespace(raft=FakeLeader(), group=green.Group("test"), cluster=SimpleNamespace(life=0))
    leader = SimpleNamespace(member=SimpleNamespace(id="b", name="node-b"), call=call)
    with pytest.raises(errors.Unready, match="node-b: certificate is not yet valid"):
        Proposer(cast(Any, raft_node), lambda: True, str)._forward([Txn(((ROW_KEY, "{}"),), ())], cast(Any, leader))


def test_change_is_not_sent_on_a_connection_that_the_leader_has_closed() -> None:
    closed = SimpleNamespace(can_read=lambda: True, close=lambda: None, call=lambda *args: pytest.fail("sent"))
    raft_node = SimpleNamespace(raft=FakeLeader(), group=green.Group("test"))
    leader = SimpleNamespace(member=SimpleNamespace(id="b", name="node-b"), call=lambda pool, request: request(closed))
    with pytest.raises(errors.Unready, match="node-b has closed"):
        Proposer(cast(Any, raft_node), lambda: True, str)._forward([Txn(((ROW_KEY, "{}"),), ())], cast(Any, leader))


def test_change_that_a_former_leader_has_turned_down_may_be_retried() -> None:
    def request(*args: object) -> None:
        raise errors.Unready("the leader changed")

    def call(pool: str, use: Any) -> None:
        with pytest.raises(errors.Unready):  # on a reused connection, `PeerClient` tries once more
            use(connection)
        use(connection)

    connection = SimpleNamespace(can_read=lambda: False, call=request)
    raft_node = SimpleNamespace(raft=FakeLeader(), group=green.Group("test"), cluster=SimpleNamespace(life=0))
    leader = SimpleNamespace(member=SimpleNamespace(id="b", name="node-b"), call=call)
    with pytest.raises(errors.Unready):
        Proposer(cast(Any, raft_node), lambda: True, str)._forward([Txn(((ROW_KEY, "{}"),), ())], cast(Any, leader))
