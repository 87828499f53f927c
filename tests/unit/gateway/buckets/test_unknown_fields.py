"""Fields of a later version survive every rewrite of their row, and do not pass to another object."""

import json
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs.buckets.rows import OBJECT, VERSION, Object, bucket_row_key
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.s3.handlers import object_lock
from p2pfs.gateway.s3.request import S3Request
from p2pfs.ledger.rows import RowKey
from p2pfs.s3_formats.error_codes import S3Error
from tests.unit.buckets.fake_ledger import NAME, FakeLedger
from tests.unit.gateway.fake_node import node_with

LATER = {"later": {"a": 1}, "is_later": False}
BUCKET_ROW, CURRENT, NONCURRENT = bucket_row_key(NAME), RowKey(OBJECT, NAME, "k"), RowKey(VERSION, NAME, "k", -1000)
STORED = {"at": 1, "id": 1000, "cid": "c", "replicas": 1, **LATER}


def ledger_with(settings: dict[str, Any], **fields: Any) -> tuple[FakeLedger, Backend]:
    ledger = FakeLedger()
    ledger.write([(BUCKET_ROW, json.dumps({"at": 1, **settings})), (CURRENT, json.dumps(STORED | fields))])
    return ledger, Backend(node_with(ledger))


def test_a_bucket_keeps_settings_that_another_gateway_adds_meanwhile() -> None:
    ledger, backend = ledger_with({})
    ledger.rival = lambda: ledger.write([(BUCKET_ROW, json.dumps({"at": 1, **LATER}))])
    backend.update_bucket(backend.bucket(NAME), quota=5)
    assert ledger.values[BUCKET_ROW] == {"at": 1, "quota": 5, **LATER}


def test_a_version_keeps_them_when_it_is_replaced_tagged_and_current_again() -> None:
    ledger, backend = ledger_with({"versioning": "Enabled"})
    first = backend.object(NAME, "k")
    second = backend.put(NAME, Object("k", 0, 2, 0, cid="d"), None)
    assert ledger.values[NONCURRENT] == STORED and "later" not in ledger.values[CURRENT]
    backend.update_metadata(NAME, "k", first.version_id, lambda it: it.replace(tags={"a": "b"}))
    backend.delete_version(NAME, "k", second.version_id)
    assert ledger.values[CURRENT] == STORED | {"tags": {"a": "b"}}


def test_a_copy_does_not_get_them() -> None:
    ledger, backend = ledger_with({}, acl="public-read")
    backend.put(NAME, backend.object(NAME, "k").as_copy(lock={}, acl="").replace(key="copy"), None)
    assert not ledger.values[CURRENT._replace(key="copy")].keys() & {"acl", *LATER}


def test_an_unknown_lock_outlasts_the_legal_hold_and_forbids_deletion() -> None:
    ledger, backend = ledger_with({"versioning": "Enabled", "lock": {"is_on": True}}, lock={"hold": True, "later": 1})
    object_lock.legal_hold(cast(S3Request, SimpleNamespace(
        backend=backend, bucket=NAME, key="k", query={}, method="PUT",
        node=SimpleNamespace(ledger=SimpleNamespace(stamp_ms=lambda: 1)),
        document=lambda: b"<LegalHold><Status>OFF</Status></LegalHold>",
    )))
    assert ledger.values[CURRENT]["lock"] == {"later": 1}
    with pytest.raises(S3Error, match="AccessDenied"):
        backend.delete_version(NAME, "k", f"{1000:016x}", may_bypass=True)


def test_an_unknown_versioning_status_discards_nothing() -> None:
    ledger, backend = ledger_with({"versioning": "Later"}, is_null=True)
    assert not backend.put(NAME, Object("k", 0, 2, 0, cid="d"), None).is_null
    assert ledger.values[NONCURRENT]["cid"] == "c"


def test_a_write_without_them_is_no_repetition_for_a_backup_key() -> None:
    _, backend = ledger_with({})
    with pytest.raises(S3Error, match="AccessDenied"):
        backend.without_overwrites().put(NAME, Object("k", 0, 2, 0, cid="c"), None)
