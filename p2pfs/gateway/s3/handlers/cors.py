"""Handles bucket CORS configuration, preflight requests and CORS response headers. The first matching rule applies.

CORS does not authorize requests. It only tells a browser whether a page may read the response.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from p2pfs import errors
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.gateway.s3.xml_documents import number_at, read, value_at

METHODS = frozenset(("GET", "PUT", "HEAD", "POST", "DELETE"))
MAX_RULES = 100
ORIGIN, METHOD, HEADERS = "origin", "access-control-request-method", "access-control-request-headers"
LIST_FIELDS = {
    "methods": "AllowedMethod", "origins": "AllowedOrigin", "headers": "AllowedHeader", "exposed": "ExposeHeader"
}
"""The list-valued fields of a rule and their XML elements."""
_ELEMENTS = "CORSRule* CORSRule/ID CORSRule/MaxAgeSeconds " + " ".join(f"CORSRule/{it}*" for it in LIST_FIELDS.values())
Rule = Mapping[str, Any]


def configuration(request: S3Request) -> S3Response:
    """Handle GetBucketCors, PutBucketCors and DeleteBucketCors."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.cors:
            raise S3Error("NoSuchCORSConfiguration", BucketName=request.bucket)
        return xml_response("CORSConfiguration", [("CORSRule", _rule_elements(rule)) for rule in bucket.cors])
    rules = read_rules(request.document()) if request.method == "PUT" else []
    request.backend.update_bucket(bucket, cors=rules)
    return S3Response(status=200 if rules else 204)


def preflight(request: S3Request) -> S3Response:
    """Handle a browser's OPTIONS preflight request."""
    if not request.headers.get(ORIGIN) or request.headers.get(METHOD) not in METHODS:
        raise S3Error("BadRequest", f"{ORIGIN} and {METHOD} are required")
    rule = find_rule(request.backend.bucket(request.bucket).cors, request.headers)
    if rule is None:
        raise S3Error("AccessForbidden", "CORSResponse: the bucket's rules do not allow this")
    return S3Response(status=200)  # the application adds the CORS headers to every response


def headers(request: S3Request) -> dict[str, str]:
    """Return the CORS headers for the response to this request."""
    try:
        if ORIGIN not in request.headers or not request.bucket:
            return {}
        rule = find_rule(request.backend.bucket(request.bucket).cors, {METHOD: request.method, **request.headers})
    except errors.P2pfsError:
        return {}  # the response already reports the error
    if rule is None:
        return {}
    is_wildcard = "*" in rule["origins"]
    values = {
        "Access-Control-Allow-Origin": "*" if is_wildcard else request.headers[ORIGIN],
        "Access-Control-Allow-Methods": ", ".join(rule["methods"]),
        "Access-Control-Allow-Headers": request.headers.get(HEADERS, ""),
        "Access-Control-Expose-Headers": ", ".join(rule["exposed"]),
        "Access-Control-Max-Age": str(rule["max_age_s"] or ""),
        "Access-Control-Allow-Credentials": "" if is_wildcard else "true",
        "Vary": "Origin, Access-Control-Request-Headers, Access-Control-Request-Method",
    }
    return {name: value for name, value in values.items() if value}


def find_rule(rules: Iterable[Rule], request: Mapping[str, str]) -> Rule | None:
    """Return the first rule that allows the origin, method and headers that the request names."""
    requested = [name.strip() for name in request.get(HEADERS, "").lower().split(",") if name.strip()]
    return next((
        rule for rule in rules
        if request[METHOD] in rule["methods"] and _matches(request[ORIGIN], rule["origins"])
        and all(_matches(name, map(str.lower, rule["headers"])) for name in requested)
    ), None)


def _matches(text: str, patterns: Iterable[str]) -> bool:
    """Return whether the text matches any pattern, where `*` matches any characters."""
    return any(re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), text) for pattern in patterns)


def read_rules(body: bytes) -> list[dict[str, Any]]:
    """Parse a CORSConfiguration. Raises S3Error MalformedXML or InvalidRequest."""
    items = list(read(body, "CORSConfiguration", _ELEMENTS))
    if not 0 < len(items) <= MAX_RULES:
        raise S3Error("MalformedXML", f"{len(items)} rules: expected 1 to {MAX_RULES}")
    rules = []
    for item in items:
        rule: dict[str, Any] = {
            name: [(it.text or "").strip() for it in item.findall(element)] for name, element in LIST_FIELDS.items()
        }
        if not rule["origins"] or not rule["methods"]:
            raise S3Error("MalformedXML", "A rule must have an AllowedOrigin and an AllowedMethod")
        if unknown := set(rule["methods"]) - METHODS:
            raise S3Error("InvalidRequest", f"Found unsupported HTTP method in CORS config: {min(unknown)}")
        if any(text.count("*") > 1 for text in rule["origins"] + rule["headers"]):
            raise S3Error("InvalidRequest", "AllowedOrigin and AllowedHeader allow at most one wildcard")
        age_s = number_at(item, "MaxAgeSeconds") if item.find("MaxAgeSeconds") is not None else 0
        rules.append({"id": value_at(item, "ID"), **rule, "max_age_s": age_s})
    return rules


def _rule_elements(rule: Rule) -> list[tuple[str, Any]]:
    lists = [(element, value) for name, element in LIST_FIELDS.items() for value in rule[name]]
    return [("ID", rule["id"] or None), *lists, ("MaxAgeSeconds", rule["max_age_s"] or None)]
