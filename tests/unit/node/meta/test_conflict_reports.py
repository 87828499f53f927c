"""A change that two discarded histories share is one conflict, however their reports interleave."""

from types import SimpleNamespace

import pytest

from p2pfs.core.meta.ledger import Row, RowKey
from p2pfs.node.meta.conflict_reports import ConflictReporter

KEY = RowKey("object", "bucket", "key")


class Ledger:
    """The Raft node, its reader and the proposer. `before_commit` runs once, between a read and its commit."""

    generation = seq = 0

    def __init__(self, path):
        self.path, self.rows, self.before_commit = path, {}, []

    def read(self, query):
        return query(self)

    def row(self, row_key):
        return self.rows.get(row_key)

    def usage_by_bucket(self):
        return [(it.kind, it.bucket) for it in self.rows]

    def sync(self):
        pass

    def submit(self, changes):
        while self.before_commit:
            self.before_commit.pop()()
        self.seq += 1
        written = {row_key: Row(row_key, self.seq, value) for row_key, value in changes[0].rows}
        self.rows = {row_key: row for row_key, row in (self.rows | written).items() if row.value}
        return [self.seq]

    def report(self, history, value):
        discarded = SimpleNamespace(history=history, fork=0, is_conflict=lambda *_: True)
        ConflictReporter(self, self, None)._record_batch(discarded, [Row(KEY, 5, value)])


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize(("value", "kept"), [('{"a":1}', ["b"]), ('{"a":2}', ["a", "b"])])
def test_only_equal_changes_are_merged(tmp_path, is_concurrent, value, kept):
    ledger = Ledger(tmp_path / "ledger.sqlite")
    if is_concurrent:
        ledger.before_commit.append(lambda: ledger.report("b", value))
    else:
        ledger.report("b", value)
    ledger.report("a", '{"a":1}')
    ledger.report("b", value)  # as after a crash
    assert sorted(it.kind.split(":")[1] for it in ledger.rows) == kept
