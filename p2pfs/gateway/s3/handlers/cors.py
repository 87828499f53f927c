"""Handles bucket CORS configuration, preflight requests and CORS response headers. The first matching rule applies.

CORS does not authorize requests. It only tells a browser whether a page may read the response.
"""

import re
from collections.abc import Iterable, Mapping

from p2pfs import errors
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.s3_formats.cors_rules import METHODS, Rule, read_rules, rule_elements
from p2pfs.s3_formats.error_codes import S3Error

ORIGIN, METHOD, HEADERS = "origin", "access-control-request-method", "access-control-request-headers"


def configuration(request: S3Request) -> S3Response:
    """Handle GetBucketCors, PutBucketCors and DeleteBucketCors."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.cors:
            raise S3Error("NoSuchCORSConfiguration", BucketName=request.bucket)
        return xml_response("CORSConfiguration", [("CORSRule", rule_elements(rule)) for rule in bucket.cors])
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
