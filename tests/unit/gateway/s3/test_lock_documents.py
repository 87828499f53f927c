"""Tests parsing of Object Lock headers and XML documents."""

from __future__ import annotations

from typing import Any

import pytest

from p2pfs.gateway.s3 import lock_documents
from p2pfs.gateway.s3.error_codes import S3Error

NOW_MS = 1_800_000_000_000
UNTIL = "2030-01-01T00:00:00.000Z"
UNTIL_MS = 1_893_456_000_000


def error_code(read: Any, *arguments: Any) -> str:
    with pytest.raises(S3Error) as error:
        read(*arguments)
    return error.value.code


def test_headers_round_trip() -> None:
    headers = {lock_documents.MODE: "COMPLIANCE", lock_documents.UNTIL: UNTIL, lock_documents.HOLD: "ON"}
    lock = lock_documents.from_headers(headers, NOW_MS)
    assert lock == {"mode": "COMPLIANCE", "until": UNTIL_MS, "hold": True}
    assert lock_documents.to_headers(lock) == headers
    assert (
        lock_documents.from_headers({}, NOW_MS)
        == lock_documents.from_headers({lock_documents.HOLD: "OFF"}, NOW_MS)
        == {}
    )
    assert lock_documents.to_headers({}) == {}


@pytest.mark.parametrize(
    "headers",
    [
        {lock_documents.MODE: "COMPLIANCE"},
        {lock_documents.UNTIL: UNTIL},
        {lock_documents.HOLD: "on"},
        {lock_documents.MODE: "compliance", lock_documents.UNTIL: UNTIL},
        {lock_documents.MODE: "COMPLIANCE", lock_documents.UNTIL: "2026-01-01"},
        {lock_documents.MODE: "COMPLIANCE", lock_documents.UNTIL: "soon"},
        {lock_documents.MODE: "COMPLIANCE", lock_documents.UNTIL: "9999-12-31T23:59:59-12:00"},
    ],
)
def test_invalid_headers(headers: dict[str, str]) -> None:
    assert error_code(lock_documents.from_headers, headers, NOW_MS) == "InvalidArgument"


def configuration(rule: str, is_on: str = "Enabled") -> bytes:
    return (f"<ObjectLockConfiguration><ObjectLockEnabled>{is_on}</ObjectLockEnabled><Rule><DefaultRetention>{rule}"
            "</DefaultRetention></Rule></ObjectLockConfiguration>").encode()


def test_the_default_of_a_bucket() -> None:
    body = configuration("<Mode>GOVERNANCE</Mode><Days>3</Days>")
    assert lock_documents.read_configuration(body) == {"is_on": True, "mode": "GOVERNANCE", "days": 3}
    alone = b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"
    assert lock_documents.read_configuration(alone) == {"is_on": True}


@pytest.mark.parametrize(("rule", "code"), [
    ("<Mode>GOVERNANCE</Mode>", "MalformedXML"),
    ("<Mode>GOVERNANCE</Mode><Days>1</Days><Years>1</Years>", "MalformedXML"),
    ("<Mode>governance</Mode><Days>1</Days>", "MalformedXML"),
    ("<Mode>GOVERNANCE</Mode><Days>0</Days>", "InvalidRetentionPeriod"),
    ("<Mode>GOVERNANCE</Mode><Years>-1</Years>", "InvalidRetentionPeriod"),
    ("<Mode>GOVERNANCE</Mode><Years>101</Years>", "InvalidRetentionPeriod"),
])
def test_invalid_default_retention(rule: str, code: str) -> None:
    assert error_code(lock_documents.read_configuration, configuration(rule)) == code
    assert error_code(lock_documents.read_configuration, configuration(rule, "Disabled")) == "MalformedXML"


def test_retention_and_hold() -> None:
    body = f"<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>{UNTIL}</RetainUntilDate></Retention>".encode()
    assert lock_documents.read_retention(body, NOW_MS) == {"mode": "GOVERNANCE", "until": UNTIL_MS}
    assert lock_documents.read_retention(b"<Retention/>", NOW_MS) == {}
    assert error_code(lock_documents.read_retention, body, UNTIL_MS) == "MalformedXML"
    assert lock_documents.read_hold(b"<LegalHold><Status>ON</Status></LegalHold>") == {"hold": True}
    assert error_code(lock_documents.read_hold, b"<LegalHold><Status>yes</Status></LegalHold>") == "MalformedXML"
