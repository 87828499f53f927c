"""Tests parsing of browser upload forms and evaluation of POST policies."""

import base64
import json
from datetime import UTC, datetime
from typing import Any

import pytest

from devtools.harness.arrived_body import ArrivedBody
from p2pfs.gateway.s3.form_parser import MAX_FIELD_BYTES, Form
from p2pfs.gateway.s3.handlers.post_object import SizeLimits, check_policy
from p2pfs.gateway.s3.payload import take_arrived
from p2pfs.s3_formats.error_codes import S3Error

NOW = datetime(2026, 1, 2, tzinfo=UTC)
TYPE = "multipart/form-data; boundary=x"
FILE = 'name="file"; filename="C:\\\\dir\\\\a.txt"'


def part(head: str, content: bytes) -> bytes:
    return f"--x\r\nContent-Disposition: form-data; {head}\r\n\r\n".encode() + content + b"\r\n"


def file_chunks(body: bytes) -> list[bytes]:
    """Parse a form and return its file in chunks."""
    form = Form(ArrivedBody(body), TYPE)
    return list(iter(lambda: take_arrived(form, 1000), b""))


def test_fields_come_first_and_then_a_file() -> None:
    content = bytes(range(256)) * 1000 + b"\r\n--y\r\n\n"
    body = part('name="Key"', b"a b") + part(FILE, content) + b"--x--\r\n"
    form = Form(ArrivedBody(body), TYPE)
    assert (form.fields, form.filename) == ({"key": "a b"}, "a.txt")
    assert b"".join(file_chunks(body)) == content
    assert max(map(len, file_chunks(body))) <= 1000


def test_file_is_identified_by_field_name() -> None:
    body = part('name="key"; filename="key"', b"a") + part('name="file"', b"content") + b"--x--\r\n"
    assert Form(ArrivedBody(body), TYPE).fields == {"key": "a"}
    assert file_chunks(body) == [b"content"]


@pytest.mark.parametrize(("body", "code"), [
    (b"", "MalformedPOSTRequest"), (b"--x--\r\n", "InvalidArgument"),
    (part('name="a"', b"b" * (MAX_FIELD_BYTES + 1)) + part(FILE, b""), "MaxPostPreDataLengthExceededError"),
    (part('name="a"', b"") * 101, "MalformedPOSTRequest"), (part(FILE, b"cut off"), "MalformedPOSTRequest"),
])
def test_malformed_form(body: bytes, code: str) -> None:
    with pytest.raises(S3Error) as caught:
        file_chunks(body)
    assert caught.value.code == code


def allowed(*conditions: Any, expiration: str = "2026-01-02T00:00:01Z", **fields: str) -> SizeLimits:
    policy = base64.b64encode(json.dumps({"expiration": expiration, "conditions": conditions}).encode()).decode()
    return check_policy(policy, {"policy": policy, **fields}, NOW)


def test_a_policy_allows_what_it_names() -> None:
    limits = ["content-length-range", 3, 5]
    found = allowed({"bucket": "b"}, ["starts-with", "$Key", "a/"], limits, bucket="b", key="a/b", **{"x-ignore-a": ""})
    assert found == SizeLimits(3, 5)


@pytest.mark.parametrize(("conditions", "fields"), [
    ([], {"key": "a"}), ([{"key": "b"}], {"key": "a"}), ([["starts-with", "$key", "a/"]], {"key": "a"}),
    ([{"key": "a"}], {"key": "a", "acl": "private"}), ([{"key": "a"}], {}),
])
def test_a_policy_allows_nothing_else(conditions: list[Any], fields: dict[str, str]) -> None:
    with pytest.raises(S3Error, match="AccessDenied"):
        allowed(*conditions, **fields)


@pytest.mark.parametrize("expiration", ["2027-01-01 00:00:00Z", "2027-01-01", "soon", 5])
def test_malformed_expiration(expiration: Any) -> None:
    with pytest.raises(S3Error, match="InvalidPolicyDocument"):
        allowed(expiration=expiration)


def test_expired_policy() -> None:
    with pytest.raises(S3Error, match="expired"):
        allowed(expiration="2026-01-01T23:59:59Z")


@pytest.mark.parametrize("condition", [[], {}, 1, ["eq", "key", "a"], ["like", "$key", "a"], ["eq", "$key", 1],
                                       ["content-length-range", 0, float("inf")]])
def test_malformed_condition(condition: Any) -> None:
    with pytest.raises(S3Error, match="InvalidPolicyDocument"):
        allowed(condition, key="a")
