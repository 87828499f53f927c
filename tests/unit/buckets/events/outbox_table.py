"""A ledger table with event rules."""

import json
from typing import Any

from p2pfs.buckets.events import event_outbox
from p2pfs.buckets.events.event_messages import QueuedEvent
from p2pfs.buckets.events.event_rules import Rule
from p2pfs.ledger.raft.log import AppliedState, LogEntry
from p2pfs.ledger.raft.messages import MAX_BODY_BYTES
from p2pfs.ledger.rows import MAX_VALUE_BYTES, Row, RowKey, Txn
from p2pfs.ledger.storage.raft_storage import RaftStorage, encode_command
from p2pfs.node.ledger_rules import ledger_rules

BUCKET = RowKey("bucket", "", "b")
ALL = ["s3:ObjectCreated:*", "s3:ObjectRemoved:*", "s3:LifecycleExpiration:*"]


def settings(*arns: str, types: list[str] = ALL, **more: Any) -> Txn:
    rules = [Rule(arn, "Queue", f"arn:{arn}:webhook", types)._asdict() for arn in arns]
    return Txn(((BUCKET, json.dumps({"notifications": rules, **more})),))


def put(key: str, **fields: Any) -> Txn:
    value = {"at": 1, "id": 1000, "cid": "c", "etag": "e", "is_null": True, **fields}
    return Txn(((RowKey("object", "b", key), json.dumps(value)),))


def delete(*keys: str) -> Txn:
    return Txn(tuple((RowKey("object", "b", key), None) for key in keys))


class Table(RaftStorage):
    def commit(self, *changes: Txn, max_backlog: int = 10**6) -> list[RowKey | None]:
        seq = self.applied.seq + 1
        rows, rejections = self.decide(changes, seq, ledger_rules(lambda: max_backlog))
        body = encode_command(rows)
        assert len(body) <= MAX_BODY_BYTES
        assert all(len(row.value or "") <= MAX_VALUE_BYTES for row in rows)
        self.apply([LogEntry(seq, 1, body)], AppliedState(seq, 1, ("me/x",)))
        return rejections

    @property
    def backlogs(self):
        return self.summary(event_outbox.BACKLOGS)

    def take(self, target: str = "t", limit: int = 1000) -> list[QueuedEvent]:
        rows = event_outbox.oldest(self, target, limit)
        self.commit(Txn(tuple((row.row_key, None) for row in rows)))
        return [QueuedEvent.parse(row.value or "") for row in rows]

    def names(self, target: str = "t") -> list[str]:
        return [event.name for event in self.take(target)]

    def existing(self, row_key: RowKey) -> Row:
        row = self.row(row_key)
        assert row is not None
        return row
