"""A node writes the same rows as the S3 gateway in every versioning mode, and concurrent version changes are safe."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from dataclasses import replace
from itertools import count
from typing import Any, cast

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfs import errors
from p2pfs.core.meta import buckets
from p2pfs.core.meta.buckets import BUCKET, OBJECT, VERSION
from p2pfs.core.meta.ledger import ABSENT, Change, Row, RowKey
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.s3.backend import Backend
from p2pfs.gateway.s3.conditions import DeleteConditions
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.rows import Object

NAME = "b-1"
KEYS = ["a", "a/b"]


class Table:
    """An in-memory ledger with the interface that the gateway uses."""

    def __init__(self) -> None:
        self.found: dict[RowKey, Row] = {}
        self.read = 0
        """Number of rows returned by scans."""
        self._seqs = count(1)
        self.rival: Callable[[], object] | None = None
        """A concurrent operation to run before the next change."""
        self.early_rival: Callable[[], object] | None = None
        """A concurrent operation to run before the next lookup of an older version."""

    def stamp_ms(self) -> int:
        return 1000

    def rows(self, **wish: Any) -> dict[str, Any]:
        if "places" in wish:
            if self.early_rival is not None and wish["places"][-1][0] == VERSION:
                rival, self.early_rival = self.early_rival, None
                rival()
            return {"places": [self._wire(self.found.get(RowKey(*place))) for place in wish["places"]]}
        after = [row.to_wire() for row in self.after(RowKey(*wish["after"]), wish.get("until"))][: wish["limit"]]
        self.read += len(after)
        return {"rows": after}

    @staticmethod
    def _wire(row: Row | None) -> list[Any] | None:
        return None if row is None else row.to_wire()

    def after(self, place: RowKey, until: str | None = None) -> list[Row]:
        return [
            self.found[it] for it in sorted(self.found) if it[:2] == place[:2] and it > place
            and (until is None or it.key < until)
        ]

    def change(self, change: Change) -> int | RowKey:
        rival, self.rival = self.rival, None
        if rival is not None:
            rival()
        for place, seq in change.seen:
            there = self.found[place].seq if place in self.found else ABSENT
            if there != seq and not (seq == -1 and there):
                assert rival is not None
                return place
        self.write(change.rows)
        return 1

    def write(self, changed: Any) -> None:
        seq = next(self._seqs)
        for place, value in changed:
            self.found.pop(place, None)
            if value is not None:
                self.found[place] = Row(place, seq, value)

    @property
    def values(self) -> dict[RowKey, Any]:
        return {place: json.loads(row.value or "") for place, row in self.found.items()}


@given(st.lists(st.one_of(
    st.tuples(st.just("put"), st.sampled_from(KEYS)), st.tuples(st.just("delete"), st.sampled_from(KEYS)),
    st.tuples(st.just("versioning"), st.sampled_from(["Enabled", "Suspended"])),
), max_size=12))
@example([
    ("put", "a"), ("versioning", "Enabled"), ("put", "a"), ("versioning", "Suspended"), ("put", "a"), ("put", "a"),
    ("delete", "a"), ("put", "a"),
])
@example([("versioning", "Enabled"), ("put", "a"), ("versioning", "Suspended"), ("delete", "a"), ("put", "a")])
def test_the_door_would_write_the_same(steps: list[tuple[str, str]]) -> None:
    door, node = Table(), Table()
    backend, time_ms = Backend(cast(NodeClient, door)), count(1000)
    with pytest.MonkeyPatch.context() as patch:
        for table in (door, node):
            table.write([(RowKey(BUCKET, "", NAME), '{"at":1}')])
        for what, word in steps:
            now = next(time_ms)
            patch.setattr(door, "stamp_ms", lambda now=now: now)
            if what == "versioning":
                for table in (door, node):
                    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": word}))])
                continue
            bucket, newest = node.found[RowKey(BUCKET, "", NAME)], node.found.get(RowKey(OBJECT, NAME, word))
            older = functools.partial(node.after, RowKey(VERSION, NAME, word, -(2**63)), word + "\0")
            if what == "put":
                backend.put(NAME, Object(word, 0, now, 0, cid="c", size=3, meta={"m": "x"}), lambda _: None)
                value = {"at": now, "cid": "c", "size": 3, "replicas": 1, "meta": {"m": "x"}}
                node.write(buckets.written(bucket, word, newest, older, value))
            elif newest is not None:
                backend.delete(NAME, word)
                node.write(buckets.removed(bucket, word, newest, older, now))
    shown = [{place: {**value, "replicas": 1} for place, value in table.values.items()} for table in (door, node)]
    assert shown[0] == shown[1]
    for key in KEYS:
        assert sum(bool(value.get("is_null")) for place, value in node.values.items() if place.key == key) <= 1


def test_a_write_costs_the_same_however_many_versions_there_are() -> None:
    table = Table()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(cast(NodeClient, table))
    made = [backend.put(NAME, Object("a", 0, now, 0, cid="c"), lambda _: None) for now in range(1, 300)]
    table.read = 0
    backend.put(NAME, Object("a", 0, 300, 0, cid="c"), lambda _: None)
    gone = backend.delete_version(NAME, "a", made[150].version_id)
    assert gone is not None and gone.id == made[150].id
    backend.delete(NAME, "a")
    assert table.read < 20


def test_the_next_older_version_is_the_newest_when_that_goes() -> None:
    table = Table()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(cast(NodeClient, table))
    first, second, third = (
        backend.put(NAME, Object("a", 0, now, 0, cid=f"c{now}"), None).version_id for now in (1, 2, 3)
    )
    with pytest.raises(S3Error, match="PreconditionFailed"):
        backend.delete(NAME, "a", DeleteConditions(size="17"))
    assert backend.delete(NAME, "never there", DeleteConditions(size="17")) is None
    mark = backend.delete(NAME, "a")
    assert mark is not None
    backend.delete_version(NAME, "a", second)
    with pytest.raises(S3Error):
        backend.object(NAME, "a")
    backend.delete_version(NAME, "a", mark.version_id)
    assert backend.object(NAME, "a").cid == "c3"
    backend.delete_version(NAME, "a", third)
    assert backend.object(NAME, "a").cid == "c1"
    backend.delete_version(NAME, "a", first)
    assert not [place for place in table.found if place.key == "a"]


@given(st.text(max_size=4), st.text(max_size=4))
def test_what_begins_with_a_prefix_is_before_its_end(prefix: str, text: str) -> None:
    end = buckets.after_prefix(prefix)
    is_before = end is None or text.encode() < end.encode()
    assert (text.encode() >= prefix.encode() and is_before) == text.startswith(prefix)


def test_names_of_objects() -> None:
    assert buckets.split_name("s3://b/a/b") == buckets.split_name("b/a/b") == ("b", "a/b")
    assert buckets.split_name("s3://b") == ("b", "")
    with pytest.raises(errors.UsageError):
        buckets.split_name("s3://b/" + "é" * 513)
    names = ("abc", "a.b-c", "ab", "A-b", "1.2.3.4", "a..b", "-ab")
    assert list(filter(buckets.may_be_bucket, names)) == ["abc", "a.b-c"]


@pytest.mark.parametrize(("mine", "other", "left"), [
    (3, 2, 1), (2, 3, 1), (3, 1, 2), (2, 1, 3), (4, 3, 2), (4, 2, 3), (3, 4, 2), (2, 4, 3),
])
def test_two_who_remove_versions_at_once(mine: int, other: int, left: int) -> None:
    """Version 4 is a delete marker, created only in the cases that use it."""
    table = Table()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(cast(NodeClient, table))
    made = {now: backend.put(NAME, Object("a", 0, now, 0, cid=f"c{now}"), None).version_id for now in (1, 2, 3)}
    if 4 in (mine, other):
        mark = backend.delete(NAME, "a")
        assert mark is not None
        made[4] = mark.version_id
    table.rival = lambda: backend.delete_version(NAME, "a", made[other])
    backend.delete_version(NAME, "a", made[mine])
    assert backend.object(NAME, "a").cid == f"c{left}"
    assert len([place for place in table.found if place.key == "a"]) == len(made) - 2


def test_a_version_that_becomes_the_newest_meanwhile_is_found() -> None:
    table = Table()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(cast(NodeClient, table))
    ids = [backend.put(NAME, Object("a", 0, now, 0, cid=f"c{now}"), None).version_id for now in (1, 2, 3)]
    table.early_rival = lambda: backend.delete_version(NAME, "a", ids[2])
    assert backend.object(NAME, "a", ids[1]).cid == "c2"
    backend.put(NAME, Object("a", 0, 4, 0, cid="c4"), None)
    table.early_rival = lambda: backend.delete_version(NAME, "a", backend.object(NAME, "a").version_id)
    backend.delete_version(NAME, "a", ids[1])
    assert backend.object(NAME, "a").cid == "c1"


def test_of_two_marks_the_last_to_go_uncovers_what_they_hid() -> None:
    table = Table()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1, "versioning": "Enabled"}))])
    backend = Backend(cast(NodeClient, table))
    backend.put(NAME, Object("a", 0, 1, 0, cid="c"), None)
    for first in (0, 1):
        marks = [mark.version_id for mark in (backend.delete(NAME, "a"), backend.delete(NAME, "a")) if mark is not None]
        table.rival = lambda marks=marks, first=first: backend.delete_version(NAME, "a", marks[first])  # type: ignore[misc]
        backend.delete_version(NAME, "a", marks[1 - first])
        assert backend.object(NAME, "a").cid == "c"


def test_two_who_set_something_of_a_bucket_at_once() -> None:
    table = Table()
    table.write([(RowKey(BUCKET, "", NAME), json.dumps({"at": 1}))])
    backend = Backend(cast(NodeClient, table))
    bucket = backend.bucket(NAME)
    table.rival = lambda: backend.set(bucket, versioning="Suspended")
    backend.set(bucket, tags={"a": "b"})
    assert backend.bucket(NAME) == replace(bucket, seq=3, versioning="Suspended", tags={"a": "b"})
    table.rival = lambda: backend.set(backend.bucket(NAME), versioning="Enabled")
    with pytest.raises(S3Error, match="OperationAborted"):
        backend.set(backend.bucket(NAME), "versioning", lock={"is_on": True})
