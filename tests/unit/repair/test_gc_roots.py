"""Bucket objects are garbage collection roots, like pins."""

import json

from p2pfs.ledger.rows import Row, RowKey
from p2pfs.repair.gc_roots import rows_as_pins

CID = "bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku"


def test_objects_get_at_least_the_cluster_replica_count() -> None:
    rows = [
        Row(RowKey("object", "b-1", "a"), 1, json.dumps({"cid": CID, "replicas": 1})),
        Row(RowKey("object", "b-1", "b"), 2, json.dumps({"cid": CID, "replicas": 5})),
        Row(RowKey("bucket", "", "b-1"), 3, "{}"), Row(RowKey("object", "b-1", "gone"), 4, None),
    ]
    assert [(pin.name, pin.replicas) for pin in rows_as_pins(rows, 3)] == [("b-1/a", 3), ("b-1/b", 5)]


def test_an_object_with_parity_has_the_replicas_of_its_code() -> None:
    row = Row(RowKey("object", "b-1", "a"), 1, json.dumps({"cid": CID, "replicas": 2, "coding": "2+1"}))
    assert [pin.replicas for pin in rows_as_pins([row], 3)] == [2]


def test_a_tag_named_cid_is_not_content() -> None:
    assert not list(rows_as_pins([Row(RowKey("bucket", "", "b-1"), 1, json.dumps({"tags": {"cid": "7"}}))], 3))
