"""Tests that batched deletions equal sequential ones, and that listings resume after deleted entries."""

import copy
import json
from collections.abc import Iterable
from types import SimpleNamespace
from typing import Any, cast
from xml.etree import ElementTree

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfs.access.principal import ANONYMOUS
from p2pfs.buckets.events.events import EVENT
from p2pfs.buckets.gateway_verbs import RowQuery, Rows
from p2pfs.buckets.rows import Object, bucket_row_key
from p2pfs.gateway.buckets import batch_deletion, batch_transaction
from p2pfs.gateway.buckets.backend import Backend, version_row_keys
from p2pfs.gateway.buckets.batch_deletion import DeleteOp, Outcome, delete_all
from p2pfs.gateway.buckets.preconditions import NO_CONDITIONS, DeleteConditions
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.s3.handlers import list_objects
from p2pfs.gateway.s3.request import S3Request
from p2pfs.ledger.proposer import BATCH_BYTES
from p2pfs.ledger.rows import ABSENT, EXISTS, Row, RowKey, Txn
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import MAX_MESSAGE
from p2pfs.s3_formats.error_codes import S3Error
from tests.unit.buckets.fake_ledger import versions_response
from tests.unit.gateway.fake_node import node_with

NS = "{http://s3.amazonaws.com/doc/2006-03-01/}"


class FakeLedger(LedgerClient):
    """An in-memory ledger with the limits of a real one, and one bucket, `b`."""

    def __init__(self, versioning: str = "") -> None:
        self.stored: dict[RowKey, Row] = {}
        self.seq = 0
        self.before_change: Any = None
        self.set_versioning(versioning)

    @property
    def backend(self) -> Backend:
        return Backend(node_with(self))

    def set_versioning(self, versioning: str) -> None:
        self.change(Txn(((bucket_row_key("b"), json.dumps({"at": 1, "versioning": versioning, "lock": {"a": 1}})),)))

    def put(self, key: str, **fields: Any) -> Object:
        return self.backend.put("b", Object(key, 0, self.seq, 0, cid="c", size=1, **fields), lambda _: None)

    def remove(self, ops: list[DeleteOp]) -> list[object]:
        return list(map(summarize, delete_all(self, self.backend, "b", ops)))

    def values(self) -> dict[RowKey, str | None]:
        return {row_key: row.value for row_key, row in self.stored.items() if row_key.bucket}

    def stamp_ms(self) -> int:
        return 1

    confirmed_ms = stamp_ms

    def rows(self, query: RowQuery, allow_stale: bool = False) -> Rows:
        if query.versions:
            return versions_response(self, query.versions)
        result = Rows([self.stored[it].to_wire() if it in self.stored else None for it in query.places or ()])
        if after := query.after:
            until = query.until
            later = (it for it in self.stored if it[:2] == after[:2] and it > after and (not until or it.key < until))
            result = result._replace(rows=[self.stored[it].to_wire() for it in sorted(later)[: query.limit]])
        return result

    def change(self, change: Txn) -> int | RowKey:
        message = wire.dump_json(change.to_wire())
        assert len(message) < MAX_MESSAGE and change.weight <= BATCH_BYTES
        Txn.from_wire(json.loads(message))
        interfere, self.before_change = self.before_change, None
        if interfere:
            interfere()
        for row_key, seq in change.seen:
            current = self.stored[row_key].seq if row_key in self.stored else ABSENT
            if current != seq and not (seq == EXISTS and current):
                return row_key
        self.seq += 1
        for row_key, value in change.rows:
            self.stored.pop(row_key, None)
            if value is not None:
                self.stored[row_key] = Row(row_key, self.seq, value)
        return self.seq


def summarize(outcome: Outcome) -> object:
    return outcome.code if isinstance(outcome, S3Error) else outcome and (outcome.version_id, outcome.cid)


KEYS = st.sampled_from(["a", "a\0", "b"])
STEP = st.sampled_from(["put", "put", "hold", "delete", "Enabled", "Suspended"])
STEPS = st.lists(st.tuples(STEP, KEYS), max_size=14)


def build_ledger(steps: list[tuple[str, str]]) -> tuple[FakeLedger, list[tuple[str, str]]]:
    """Build a bucket from these steps. Return its ledger and the (key, version ID) pairs to try deleting."""
    ledger, names = FakeLedger(), [("a", ""), ("b", ""), ("a", "null"), ("a", "unknown")]
    for step, key in steps:
        if step[0].isupper():
            ledger.set_versioning(step)
        elif step == "delete":
            names += [(key, marker.version_id)] if (marker := ledger.backend.delete("b", key)) else []
        else:
            names.append((key, ledger.put(key, lock={"hold": True} if step == "hold" else {}).version_id))
    return ledger, names


@pytest.mark.trouble
@given(STEPS, st.data())
def test_a_transaction_does_what_single_deletions_do(steps: list[tuple[str, str]], data: st.DataObject) -> None:
    ledger, names = build_ledger(steps)
    conditions = st.sampled_from([NO_CONDITIONS, NO_CONDITIONS, DeleteConditions(size="1"), DeleteConditions(size="2")])
    drawn = data.draw(st.lists(st.tuples(st.sampled_from(names), conditions), max_size=12))
    ops = [DeleteOp(*name, condition) for name, condition in drawn]
    reference, seq = copy.deepcopy(ledger), ledger.seq
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batch_transaction, "PAGE", 2)
        assert ledger.remove(ops) == [reference.remove([it])[0] for it in ops]
    assert ledger.values() == reference.values()
    assert ledger.seq <= seq + 1


@pytest.mark.trouble
@pytest.mark.parametrize(("versioning", "stem", "count", "meta", "changes"), [
    ("", "k" * 100, 1000, "", 1), ("Enabled", "k", 400, "", 2), ("", "é" * 500, 100, "", 2),
    ("Enabled", "k", 40, "x" * 15000, 3),
], ids=["plain", "rows", "long keys", "large rows"])
def test_as_few_transactions_as_fit(versioning: str, stem: str, count: int, meta: str, changes: int) -> None:
    ledger = FakeLedger(versioning)
    for number in range(count):
        it = Object(f"{stem}{number}", 0, 1, 1, cid="c", meta={"m": meta})
        ledger.change(Txn(((it.row_key("b"), it.value()),)))
    seq = ledger.seq
    ledger.remove([DeleteOp(f"{stem}{number}") for number in range(count)])
    assert not [row_key for row_key in ledger.stored if row_key.kind == "object"]
    assert ledger.seq - seq == changes


def test_concurrent_lock_or_write_is_respected() -> None:
    ledger = FakeLedger("Enabled")
    versions = [ledger.put(key) for key in "abcd"]

    def interfere() -> None:
        ledger.backend.update_metadata("b", "a", "", lambda it: it.replace(lock={"hold": True}))
        ledger.put("c", etag="new")

    ledger.before_change = interfere
    assert ledger.remove([DeleteOp(it.key, it.version_id) for it in versions])[0] == "AccessDenied"
    assert sorted(row_key[::2] for row_key in ledger.values()) == [("object", "a"), ("object", "c")]
    assert ledger.backend.object("b", "c").etag == "new"


def test_a_version_that_is_written_during_a_transaction_is_not_passed_over(monkeypatch: pytest.MonkeyPatch) -> None:
    ledger = FakeLedger("Enabled")
    first = ledger.put("a")
    ledger.put("z")
    ledger.put("z", etag="second")
    third = copy.deepcopy(ledger).put("z")
    prefetch = batch_transaction.BatchTransaction.prefetch

    def write_first(self: batch_transaction.BatchTransaction, row_keys: Iterable[RowKey]) -> None:
        row_keys = list(row_keys)
        if row_keys == version_row_keys("b", "z", third.version_id):
            assert ledger.put("z") == third
        prefetch(self, row_keys)

    monkeypatch.setattr(batch_deletion, "MAX_KEYS_PER_READ", 2)
    monkeypatch.setattr(batch_transaction.BatchTransaction, "prefetch", write_first)
    ledger.remove([DeleteOp(it.key, it.version_id) for it in (first, third)])
    assert ledger.backend.object("b", "z").etag == "second"


def list_versions(ledger: FakeLedger, query: dict[str, str]) -> tuple[list[tuple[str, str]], ElementTree.Element]:
    request = SimpleNamespace(backend=ledger.backend, bucket="b", query=query, headers={}, principal=ANONYMOUS)
    page = ElementTree.fromstring(cast(bytes, list_objects.versions(cast(S3Request, request)).content))
    found = [it for it in page if it.tag in (NS + "Version", NS + "DeleteMarker")]
    return [(it.findtext(NS + "Key", ""), it.findtext(NS + "VersionId", "")) for it in found], page


@given(STEPS, st.integers(1, 3), st.booleans())
@example([("Enabled", "a"), ("put", "a"), ("put", "a"), ("delete", "a"), ("put", "b")], 1, False)
@example([("Enabled", "a"), ("put", "a"), ("Suspended", "a"), ("put", "a")], 1, True)
def test_deleting_each_page_empties_the_bucket(steps: list[tuple[str, str]], size: int, is_by_entry: bool) -> None:
    """With `is_by_entry`, the client uses the last entry as its marker, which may be the null version."""
    ledger, _ = build_ledger([(step.replace("hold", "put"), key.replace("\0", "a")) for step, key in steps])
    everything, _ = list_versions(ledger, {})
    query, listed = {"max-keys": str(size)}, []
    while True:
        entries, page = list_versions(ledger, query)
        listed += entries
        assert page.findtext(f"*/{NS}IsLatest", "true") == "true"
        ledger.remove([DeleteOp(*it) for it in entries])
        if page.findtext(NS + "IsTruncated") == "false":
            break
        marker = entries[-1][1] if is_by_entry else page.findtext(NS + "NextVersionIdMarker", "")
        query |= {"key-marker": page.findtext(NS + "NextKeyMarker", ""), "version-id-marker": marker}
    assert listed == everything
    assert not ledger.values()


def test_a_size_that_events_made_too_large_is_not_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    ledger, keys, sizes = FakeLedger(), [f"{number:03d}" for number in range(128)], []
    for key in keys:
        ledger.put(key)

    def change(change: Txn) -> int | RowKey:
        sizes.append(len(change.rows))
        return RowKey(EVENT) if len(change.rows) > 20 else FakeLedger.change(ledger, change)

    monkeypatch.setattr(ledger, "change", change)
    assert len(ledger.remove(list(map(DeleteOp, keys)))) == len(keys) and not ledger.values()
    assert sizes == [128, 64, 32, *[16] * 8]


@pytest.mark.parametrize("versioning", ["", "Enabled", "Suspended"])
@pytest.mark.parametrize("etag", ["*", '"e"'])
def test_only_one_delete_with_if_match_claims_an_object(versioning: str, etag: str) -> None:
    ledger = FakeLedger(versioning)
    claim = DeleteOp("job", conditions=DeleteConditions(etag))
    taken = "PreconditionFailed" if versioning else "NoSuchKey"  # as Amazon's guide says of a delete marker
    for ops, code in (([claim], "NoSuchKey"), ([claim, claim], taken)):
        before = ledger.values()
        assert [it.code for it in delete_all(ledger, ledger.backend, "b", ops)] == [code] * len(ops)
        assert ledger.values() == before
        ledger.put("job", etag="e")
        first, second = delete_all(ledger, ledger.backend, "b", [claim, claim])
        assert not isinstance(first, S3Error) and second.code == taken
    claim = claim._replace(version_id=ledger.put("job", etag="e").version_id)
    first, second = delete_all(ledger, ledger.backend, "b", [claim, claim])
    assert not isinstance(first, S3Error) and second.code == "NoSuchVersion"
