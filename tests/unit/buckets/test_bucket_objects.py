"""Tests the node's own writes to buckets."""

from typing import Any
from unittest.mock import Mock

import pytest

from p2pfs import errors
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.rows import BUCKET, Object
from p2pfs.ledger.rows import ABSENT, EXISTS, Row, RowKey, Txn


@pytest.mark.parametrize("keys", ["a", "ab"])
def test_a_default_that_is_set_just_before_the_commit_keeps_plaintext_out(keys: str) -> None:
    row_key = RowKey(BUCKET, "", "vault")
    reader = Mock(rows_at=lambda _: {}, after=lambda *_: [])
    reader.row.return_value = Row(row_key, 1, "{}")

    def commit_all(changes: list[Txn]) -> list[Any]:
        reader.row.return_value = Row(row_key, 2, '{"encryption": {"sse": "AES256"}}')
        return [next((key for key, seq in it.seen if seq not in (ABSENT, EXISTS, 2)), 3) for it in changes]

    proposer = Mock(commit_all=commit_all, commit=lambda change: commit_all([change])[0])
    raft_node = Mock(read=lambda function: function(reader), cached_rows=lambda _: {row_key: reader.row()})
    objects = Objects(raft_node, proposer, lambda: 1)
    with pytest.raises(errors.Refused, match="only encrypted objects"):
        objects.put("vault", [Object(key, 0, 0, 0, "bafkqaaa") for key in keys])
