"""Tests the cache of ledger rows against a real ledger file."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from p2pfs.disks.datadir import prepare_data_dir
from p2pfs.ledger.raft.effects import RaftStep
from p2pfs.ledger.raft.log import LogEntry
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.ledger.storage.raft_storage import encode_command
from p2pfs.ledger.storage.transaction_hooks import Rules
from tests.green.world import ScriptedCluster, no_tail

KEY = RowKey("parity", "bucket")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RaftNode]:
    prepare_data_dir(tmp_path / "data")
    cluster = ScriptedCluster(1).cluster
    node = RaftNode(tmp_path / "data/ledger.sqlite", cluster, no_tail(), Rules(), lambda *_: None, lambda _: None)
    yield node
    node.stop()


def apply(node: RaftNode, value: str | None) -> None:
    seq = node.applied.seq + 1
    entry = LogEntry(seq, 1, encode_command([Row(KEY, seq, value)]))
    node._execute(RaftStep(apply=(entry,), applied=node.applied._replace(seq=seq, term=1)))


def cached_value(node: RaftNode) -> str | None:
    row = node.cached_rows([KEY])[KEY]
    return row and row.value


def test_cached_rows_follow_changes(node: RaftNode, monkeypatch: pytest.MonkeyPatch) -> None:
    for value in (None, '{"a":1}', '{"a":2}', None):
        apply(node, value)
        assert cached_value(node) == value
    monkeypatch.setattr(node, "read", None)
    assert cached_value(node) is None, "without a query"


def test_a_row_that_changed_during_its_query_is_not_cached(node: RaftNode, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_then_change(query: Any) -> Any:
        monkeypatch.undo()
        rows = node.read(query)
        apply(node, "{}")
        return rows

    monkeypatch.setattr(node, "read", read_then_change)
    assert [cached_value(node), cached_value(node)] == [None, "{}"]
