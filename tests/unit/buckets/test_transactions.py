"""A node writes the same rows as the S3 gateway in every versioning mode, and concurrent version changes are safe."""

import json
from dataclasses import replace
from itertools import count

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.buckets.names import is_bucket_name, split_name
from p2pfs.buckets.rows import BUCKET, OBJECT, Object, bucket_of
from p2pfs.buckets.transactions import KeyState, delete, put
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.preconditions import DeleteConditions
from p2pfs.ledger.rows import RowKey, prefix_end
from p2pfs.s3_formats.error_codes import S3Error
from tests.unit.buckets.fake_ledger import NAME, FakeLedger
from tests.unit.gateway.fake_node import node_with

KEYS = ["a", "a/b"]


@given(st.lists(st.one_of(
    st.tuples(st.just("put"), st.sampled_from(KEYS)), st.tuples(st.just("delete"), st.sampled_from(KEYS)),
    st.tuples(st.just("versioning"), st.sampled_from(["Enabled", "Suspended"])),
), max_size=12))
@example([
    ("put", "a"), ("versioning", "Enabled"), ("put", "a"), ("versioning", "Suspended"), ("put", "a"), ("put", "a"),
    ("delete", "a"), ("put", "a"),
])
@example([("versioning", "Enabled"), ("put", "a"), ("versioning", "Suspended"), ("delete", "a"), ("put", "a")])
def test_node_and_gateway_write_the_same_rows(steps: list[tuple[str, str]]) -> None:
    gateway, node = FakeLedger(), FakeLedger()
    backend, time_ms = Backend(node_with(gateway)), count(1000)
    with pytest.MonkeyPatch.context() as patch:
        for table in (gateway, node):
            table.write([(RowKey(BUCKET, "", NAME), '{"at":1}')])
        for action, arg in steps:
            now = next(time_ms)
            patch.setattr(gateway, "stamp_ms", lambda now=now: now)
            if action == "versioning":
                for table in (gateway, node):
                    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": arg}))])
                continue
            bucket, newest = node.table[RowKey(BUCKET, "", NAME)], node.table.get(RowKey(OBJECT, NAME, arg))
            state = KeyState.of_rows(bucket_of(bucket), arg, newest, node.after)
            if action == "put":
                new = Object(arg, 0, now, 0, cid="c", size=3, meta={"m": "x"})
                backend.put(NAME, new, lambda _: None)
                node.write(put(state, new).txn.rows)
            elif newest is not None:
                backend.delete(NAME, arg)
                node.write(delete(state, now).txn.rows)
    assert gateway.values == node.values
    for key in KEYS:
        assert sum(bool(value.get("is_null")) for row_key, value in node.values.items() if row_key.key == key) <= 1


def test_a_write_costs_the_same_however_many_versions_there_are() -> None:
    table = FakeLedger()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(node_with(table))
    versions = [backend.put(NAME, Object("a", 0, now, 0, cid="c"), lambda _: None) for now in range(1, 300)]
    table.rows_read = 0
    backend.put(NAME, Object("a", 0, 300, 0, cid="c"), lambda _: None)
    gone = backend.delete_version(NAME, "a", versions[150].version_id)
    assert gone is not None and gone.id == versions[150].id
    backend.delete(NAME, "a")
    assert table.rows_read < 20


def test_deleting_current_version_promotes_the_next() -> None:
    table = FakeLedger()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(node_with(table))
    first, second, third = (
        backend.put(NAME, Object("a", 0, now, 0, cid=f"c{now}"), None).version_id for now in (1, 2, 3)
    )
    with pytest.raises(S3Error, match="PreconditionFailed"):
        backend.delete(NAME, "a", DeleteConditions(size="17"))
    assert backend.delete(NAME, "never there", DeleteConditions(size="17")) is None
    marker = backend.delete(NAME, "a")
    assert marker is not None
    backend.delete_version(NAME, "a", second)
    with pytest.raises(S3Error):
        backend.object(NAME, "a")
    backend.delete_version(NAME, "a", marker.version_id)
    assert backend.object(NAME, "a").cid == "c3"
    backend.delete_version(NAME, "a", third)
    assert backend.object(NAME, "a").cid == "c1"
    backend.delete_version(NAME, "a", first)
    assert not [row_key for row_key in table.table if row_key.key == "a"]


@given(st.text(max_size=4), st.text(max_size=4))
def test_prefix_end_bounds_the_prefix(prefix: str, text: str) -> None:
    end = prefix_end(prefix)
    is_before = end is None or text.encode() < end.encode()
    assert (text.encode() >= prefix.encode() and is_before) == text.startswith(prefix)


def test_names_of_objects() -> None:
    assert split_name("s3://b/a/b") == split_name("b/a/b") == ("b", "a/b")
    assert split_name("s3://b") == ("b", "")
    with pytest.raises(errors.UsageError):
        split_name("s3://b/" + "é" * 513)
    names = ("abc", "a.b-c", "ab", "A-b", "1.2.3.4", "a..b", "-ab")
    assert list(filter(is_bucket_name, names)) == ["abc", "a.b-c"]


@pytest.mark.parametrize(("mine", "other", "left"), [
    (3, 2, 1), (2, 3, 1), (3, 1, 2), (2, 1, 3), (4, 3, 2), (4, 2, 3), (3, 4, 2), (2, 4, 3),
])
def test_concurrent_version_deletes(mine: int, other: int, left: int) -> None:
    """Version 4 is a delete marker, created only in the cases that use it."""
    table = FakeLedger()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(node_with(table))
    versions = {
        now: backend.put(NAME, Object("a", 0, now, 0, cid=f"c{now}"), None).version_id for now in (1, 2, 3)
    }
    if 4 in (mine, other):
        marker = backend.delete(NAME, "a")
        assert marker is not None
        versions[4] = marker.version_id
    table.rival = lambda: backend.delete_version(NAME, "a", versions[other])
    backend.delete_version(NAME, "a", versions[mine])
    assert backend.object(NAME, "a").cid == f"c{left}"
    assert len([row_key for row_key in table.table if row_key.key == "a"]) == len(versions) - 2


def test_a_version_that_becomes_the_newest_meanwhile_is_found() -> None:
    table = FakeLedger()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(node_with(table))
    ids = [backend.put(NAME, Object("a", 0, now, 0, cid=f"c{now}"), None).version_id for now in (1, 2, 3)]
    table.early_rival = lambda: backend.delete_version(NAME, "a", ids[2])
    assert backend.object(NAME, "a", ids[1]).cid == "c2"
    backend.put(NAME, Object("a", 0, 4, 0, cid="c4"), None)
    table.early_rival = lambda: backend.delete_version(NAME, "a", backend.object(NAME, "a").version_id)
    backend.delete_version(NAME, "a", ids[1])
    assert backend.object(NAME, "a").cid == "c1"


def test_deleting_both_markers_restores_the_object() -> None:
    table = FakeLedger()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(node_with(table))
    backend.put(NAME, Object("a", 0, 1, 0, cid="c"), None)
    for first in (0, 1):
        markers = [
            marker.version_id for marker in (backend.delete(NAME, "a"), backend.delete(NAME, "a")) if marker is not None
        ]
        table.rival = lambda markers=markers, first=first: backend.delete_version(NAME, "a", markers[first])  # type: ignore[misc]
        backend.delete_version(NAME, "a", markers[1 - first])
        assert backend.object(NAME, "a").cid == "c"


def test_concurrent_bucket_updates() -> None:
    table = FakeLedger()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1}))])
    backend = Backend(node_with(table))
    bucket = backend.bucket(NAME)
    table.rival = lambda: backend.update_bucket(bucket, versioning="Suspended")
    backend.update_bucket(bucket, tags={"a": "b"})
    assert backend.bucket(NAME) == replace(bucket, seq=3, versioning="Suspended", tags={"a": "b"})
    table.rival = lambda: backend.update_bucket(backend.bucket(NAME), versioning="Enabled")
    backend.change_bucket(NAME, lambda it: {"tags": {"saw": it.versioning}})
    assert backend.bucket(NAME).tags == {"saw": "Enabled"}
