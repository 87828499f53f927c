"""Tests parsing of Object Lock headers and XML documents."""

from typing import Any

import pytest

from p2pfs.s3_formats import object_lock_xml
from p2pfs.s3_formats.error_codes import S3Error

NOW_MS = 1_800_000_000_000
UNTIL = "2030-01-01T00:00:00.000Z"
UNTIL_MS = 1_893_456_000_000


def error_code(read: Any, *arguments: Any) -> str:
    with pytest.raises(S3Error) as error:
        read(*arguments)
    return error.value.code


def test_headers_round_trip() -> None:
    headers = {object_lock_xml.MODE: "COMPLIANCE", object_lock_xml.UNTIL: UNTIL, object_lock_xml.HOLD: "ON"}
    lock = object_lock_xml.from_headers(headers, NOW_MS)
    assert lock == {"mode": "COMPLIANCE", "until": UNTIL_MS, "hold": True}
    assert object_lock_xml.to_headers(lock) == headers
    assert (
        object_lock_xml.from_headers({}, NOW_MS)
        == object_lock_xml.from_headers({object_lock_xml.HOLD: "OFF"}, NOW_MS)
        == {}
    )
    assert object_lock_xml.to_headers({}) == {}


@pytest.mark.parametrize(
    "headers",
    [
        {object_lock_xml.MODE: "COMPLIANCE"},
        {object_lock_xml.UNTIL: UNTIL},
        {object_lock_xml.HOLD: "on"},
        {object_lock_xml.MODE: "compliance", object_lock_xml.UNTIL: UNTIL},
        {object_lock_xml.MODE: "COMPLIANCE", object_lock_xml.UNTIL: "2026-01-01"},
        {object_lock_xml.MODE: "COMPLIANCE", object_lock_xml.UNTIL: "soon"},
        {object_lock_xml.MODE: "COMPLIANCE", object_lock_xml.UNTIL: "9999-12-31T23:59:59-12:00"},
    ],
)
def test_invalid_headers(headers: dict[str, str]) -> None:
    assert error_code(object_lock_xml.from_headers, headers, NOW_MS) == "InvalidArgument"


def configuration(rule: str, is_on: str = "Enabled") -> bytes:
    return (f"<ObjectLockConfiguration><ObjectLockEnabled>{is_on}</ObjectLockEnabled><Rule><DefaultRetention>{rule}"
            "</DefaultRetention></Rule></ObjectLockConfiguration>").encode()


def test_the_default_of_a_bucket() -> None:
    body = configuration("<Mode>GOVERNANCE</Mode><Days>3</Days>")
    assert object_lock_xml.read_configuration(body) == {"is_on": True, "mode": "GOVERNANCE", "days": 3}
    alone = b"<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled></ObjectLockConfiguration>"
    assert object_lock_xml.read_configuration(alone) == {"is_on": True}


@pytest.mark.parametrize(("rule", "code"), [
    ("<Mode>GOVERNANCE</Mode>", "MalformedXML"),
    ("<Mode>GOVERNANCE</Mode><Days>1</Days><Years>1</Years>", "MalformedXML"),
    ("<Mode>governance</Mode><Days>1</Days>", "MalformedXML"),
    ("<Mode>GOVERNANCE</Mode><Days>0</Days>", "InvalidRetentionPeriod"),
    ("<Mode>GOVERNANCE</Mode><Years>-1</Years>", "InvalidRetentionPeriod"),
    ("<Mode>GOVERNANCE</Mode><Years>101</Years>", "InvalidRetentionPeriod"),
])
def test_invalid_default_retention(rule: str, code: str) -> None:
    assert error_code(object_lock_xml.read_configuration, configuration(rule)) == code
    assert error_code(object_lock_xml.read_configuration, configuration(rule, "Disabled")) == "MalformedXML"


def test_retention_and_hold() -> None:
    body = f"<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>{UNTIL}</RetainUntilDate></Retention>".encode()
    assert object_lock_xml.read_retention(body, NOW_MS) == {"mode": "GOVERNANCE", "until": UNTIL_MS}
    assert object_lock_xml.read_retention(b"<Retention/>", NOW_MS) == {}
    assert error_code(object_lock_xml.read_retention, body, UNTIL_MS) == "MalformedXML"
    assert object_lock_xml.read_hold(b"<LegalHold><Status>ON</Status></LegalHold>") == {"hold": True}
    assert error_code(object_lock_xml.read_hold, b"<LegalHold><Status>yes</Status></LegalHold>") == "MalformedXML"
