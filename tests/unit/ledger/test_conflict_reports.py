"""A change that two discarded histories share is one conflict, however their reports interleave."""

from types import SimpleNamespace

import pytest

from p2pfs.ledger.conflict_reports import ConflictReporter
from p2pfs.ledger.conflict_rows import conflict_key
from p2pfs.ledger.rows import Row, RowKey, Txn
from p2pfs.ledger.storage.transaction_hooks import Rules

KEY = RowKey("object", "bucket", "key")


class Ledger:
    """The Raft node, its reader and the proposer. `before_commit` runs once, between a read and its commit."""

    generation = seq = 0

    def __init__(self, path):
        self.path, self.rows, self.before_commit = path, {}, []
        self.rules = Rules()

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
        return list(map(self._apply, changes))

    def _apply(self, change):
        for row_key, seq in change.seen:
            if row_key not in self.rows or self.rows[row_key].seq != seq:
                return row_key
        self.seq += 1
        written = {row_key: Row(row_key, self.seq, value) for row_key, value in change.rows}
        self.rows = {row_key: row for row_key, row in (self.rows | written).items() if row.value}
        return self.seq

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


def test_two_records_never_give_way_to_each_other(tmp_path):
    """Two nodes have the history "a". The slower one writes its record again, just as "b" gives way to the first."""
    ledger, value = Ledger(tmp_path / "ledger.sqlite"), '{"a":1}'

    def report_a_again():
        ledger.submit([Txn(((conflict_key("a", KEY), value),))])
        ledger.report("a", value)

    def report_a():
        ledger.report("a", value)
        ledger.sync = lambda: ledger.before_commit.append(pending.pop()) if pending else None

    pending = [report_a_again]
    ledger.before_commit.append(report_a)
    ledger.report("b", value)
    assert not pending
    assert [it.value for it in ledger.rows.values()] == [value]
