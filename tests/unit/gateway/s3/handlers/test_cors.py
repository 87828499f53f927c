"""Tests parsing and matching of a bucket's CORS rules."""

from typing import Any

import pytest

from p2pfs.gateway.s3.handlers.cors import find_rule
from p2pfs.s3_formats.cors_rules import read_rules
from p2pfs.s3_formats.error_codes import S3Error


def rules(*texts: str) -> list[dict[str, Any]]:
    return read_rules(f"<CORSConfiguration>{''.join(map('<CORSRule>{}</CORSRule>'.format, texts))}"
                      "</CORSConfiguration>".encode())


def rule(origin: str, method: str = "GET", more: str = "") -> str:
    return f"<AllowedOrigin>{origin}</AllowedOrigin><AllowedMethod>{method}</AllowedMethod>{more}"


def test_a_rule_is_read_whole() -> None:
    more = ("<ID>web</ID><AllowedMethod>PUT</AllowedMethod><AllowedHeader>*</AllowedHeader><ExposeHeader>ETag"
            "</ExposeHeader><MaxAgeSeconds>60</MaxAgeSeconds>")
    assert rules(rule("https://a.example", more=more)) == [{
        "id": "web", "origins": ["https://a.example"], "methods": ["GET", "PUT"], "headers": ["*"], "exposed": ["ETag"],
        "max_age_s": 60,
    }]


@pytest.mark.parametrize(("origin", "method", "headers", "number"), [
    ("https://a.example", "GET", "", 0),
    ("https://a.example", "PUT", "", 1),
    ("https://b.a.example", "GET", "", 2),
    ("https://a.example", "PUT", "Content-Type, x-amz-meta-b", 1),
    ("https://a.example", "PUT", "Content-Type, Authorization", None),
    ("https://a.example", "GET", "Content-Type", None),
    ("https://a.example.com", "GET", "", None),
    ("https://.example", "GET", "", None),
    ("https://a.example", "DELETE", "", None),
])
def test_first_matching_rule_wins(origin: str, method: str, headers: str, number: int | None) -> None:
    more = "<AllowedHeader>X-Amz-*</AllowedHeader><AllowedHeader>content-type</AllowedHeader>"
    parsed = rules(rule("https://a.example"), rule("*", "PUT", more), rule("https://*.a.example"))
    request = {"origin": origin, "access-control-request-method": method, "access-control-request-headers": headers}
    assert find_rule(parsed, request) == (None if number is None else parsed[number])


@pytest.mark.parametrize(("text", "code"), [
    ("<AllowedMethod>GET</AllowedMethod>", "MalformedXML"), ("<AllowedOrigin>*</AllowedOrigin>", "MalformedXML"),
    (rule("*", "PATCH"), "InvalidRequest"), (rule("https://*.*"), "InvalidRequest"),
    (rule("*", more="<MaxAgeSeconds>long</MaxAgeSeconds>"), "MalformedXML"),
])
def test_invalid_rules(text: str, code: str) -> None:
    with pytest.raises(S3Error, match=code):
        rules(text)
    with pytest.raises(S3Error, match="MalformedXML"):
        rules()
