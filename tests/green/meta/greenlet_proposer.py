"""The leader commits batches serially, even while the outcome of the previous batch is unknown."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.core.meta.ledger import Change, RowKey
from p2pfs.core.raft.effects import Step, Write
from p2pfs.core.raft.log import AppliedState, LogEntry
from p2pfs.node.meta import proposer as proposers
from p2pfs.node.meta.proposer import Proposer

PLACE = RowKey("object", "bucket", "key")


class Clerk:
    """The leader of two voters. The other one does not respond, so proposals are never committed."""

    term, is_leader, level = 1, True, AppliedState(seq=1, term=1)

    def reading(self, now_s: float) -> int:
        return self.level.seq

    def propose(self, now_s: float, bodies: list[bytes]) -> Step:
        return Step(write=Write(1, "a", None, (LogEntry(2, 1, bodies[0]),)))


def test_a_change_waits_for_the_one_whose_end_nobody_knows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposers, "COMMIT_S", 0.01)
    decided: list[int] = []

    def decide(changes: list[Change], seq: int) -> tuple[list[Any], list[None]]:
        decided.append(seq)
        return [SimpleNamespace(place=PLACE, value="{}")], [None]

    level = 1
    raft_node = SimpleNamespace(
        keeper=Clerk(), group=green.Group("test"), ledger=SimpleNamespace(decide=decide), note=lambda step: None,
        run=lambda job, *args: job(*args), wait_for=lambda seq, seconds: seq <= level, write_error="",
    )
    proposer, change = Proposer(cast(Any, raft_node), lambda: True, str), Change(((PLACE, "{}"),), ())
    with pytest.raises(errors.Unreachable):
        proposer._decide([[change]])
    with pytest.raises(errors.Unready):
        proposer._decide([[change]])
    assert decided == [2], "the second would not have seen what the first changes"
    level = 2
    with pytest.raises(errors.Unreachable):
        proposer._decide([[change]])
    assert len(decided) == 2
