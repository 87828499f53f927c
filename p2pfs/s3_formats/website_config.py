"""Parses and validates a bucket's website configuration, and an object's website redirect.

A configuration is stored as nested dicts with the names of its XML elements. `RoutingRules` is a list.
"""

import re
from collections.abc import Mapping
from typing import Any
from xml.etree.ElementTree import Element

from p2pfs.s3_formats.checks import check_key
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.header_text import check_value
from p2pfs.s3_formats.xml_documents import read

REDIRECT_LOCATION = "x-amz-website-redirect-location"
"""Stored in `Object.headers`, where version 0.1 reads it like any other header."""
MAX_LOCATION_LENGTH = 2048
MAX_RULES = 50
REDIRECT_CODES = ("301", "302", "303", "304", "305", "307", "308")
_KEYS = frozenset(("Suffix", "Key", "KeyPrefixEquals", "ReplaceKeyPrefixWith", "ReplaceKeyWith"))
"""The elements that hold a key or a part of one, in which spaces count."""
_FORMATS = {
    "Protocol": ("https?", "http or https"),
    # Amazon S3 also takes a path after the name, and configurations rely on that.
    "HostName": (r"([\w.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\])(:[0-9]{1,5})?(/[!-~]{0,1024})?",
                 "an ASCII host name such as example.org, without a protocol"),
    "HttpRedirectCode": ("|".join(REDIRECT_CODES), f"one of {', '.join(REDIRECT_CODES)}"),
    "HttpErrorCodeReturnedEquals": ("[45][0-9][0-9]", "a status from 400 to 599"),
}
_RULE = "RoutingRules/RoutingRule"
_ELEMENTS = " ".join((
    "IndexDocument IndexDocument/Suffix ErrorDocument ErrorDocument/Key",
    "RedirectAllRequestsTo RedirectAllRequestsTo/HostName RedirectAllRequestsTo/Protocol",
    f"RoutingRules {_RULE}* {_RULE}/Condition {_RULE}/Redirect",
    *(f"{_RULE}/Condition/{name}" for name in ("KeyPrefixEquals", "HttpErrorCodeReturnedEquals")),
    *(f"{_RULE}/Redirect/{name}"
      for name in ("Protocol", "HostName", "ReplaceKeyPrefixWith", "ReplaceKeyWith", "HttpRedirectCode")),
))


def read_website(body: bytes) -> dict[str, Any]:
    """Parse a WebsiteConfiguration. Raises S3Error."""
    website: dict[str, Any] = {
        item.tag: _rules(item) if item.tag == "RoutingRules" else _fields(item)
        for item in read(body, "WebsiteConfiguration", _ELEMENTS)
    }
    if "RedirectAllRequestsTo" in website:
        if len(website) > 1:
            raise invalid_argument("RedirectAllRequestsTo", "cannot be combined with other elements")
        if "HostName" not in website["RedirectAllRequestsTo"]:
            raise S3Error("MalformedXML", "RedirectAllRequestsTo must have a HostName")
        return website
    suffix = website.get("IndexDocument", {}).get("Suffix")
    if not suffix or "/" in suffix:
        raise invalid_argument("IndexDocument", "needs a Suffix without a slash, unless there is RedirectAllRequestsTo")
    if "ErrorDocument" in website and not website["ErrorDocument"].get("Key"):
        raise invalid_argument("ErrorDocument", "needs a Key")
    return website


def _rules(parent: Element) -> list[dict[str, dict[str, str]]]:
    if not len(parent):
        raise S3Error("MalformedXML", "RoutingRules must have a RoutingRule")
    if len(parent) > MAX_RULES:
        raise S3Error("InvalidRequest", f"{len(parent)} routing rules: the limit is {MAX_RULES}")
    rules = [{part.tag: _fields(part) for part in item} for item in parent]
    for rule in rules:
        if "Redirect" not in rule:
            raise S3Error("MalformedXML", "A RoutingRule must have a Redirect")
        if empty := [name for name, fields in rule.items() if not fields]:
            raise S3Error("InvalidRequest", f"The {empty[0]} of a RoutingRule cannot be empty")
        if rule["Redirect"].keys() >= {"ReplaceKeyPrefixWith", "ReplaceKeyWith"}:
            raise S3Error("InvalidRequest", "A Redirect has ReplaceKeyPrefixWith or ReplaceKeyWith, not both")
    return rules


def _fields(parent: Element) -> dict[str, str]:
    return {item.tag: _value(item.tag, item.text or "") for item in parent}


def _value(name: str, text: str) -> str:
    if name in _KEYS:
        return check_key(text)
    pattern, allowed = _FORMATS[name]
    if not re.fullmatch(pattern, text.strip(), re.ASCII):
        raise S3Error("InvalidRequest", f"{name} must be {allowed}")
    return text.strip()


def to_elements(stored: Any) -> Any:
    """Convert a stored configuration to the content of its XML document."""
    if isinstance(stored, dict):
        return [(name, to_elements(value)) for name, value in stored.items()]
    return [("RoutingRule", to_elements(rule)) for rule in stored] if isinstance(stored, list) else stored


def redirect_header(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the website redirect among the headers of a write, if there is one. Raises S3Error."""
    if not (location := headers.get(REDIRECT_LOCATION)):
        return {}
    if not location.startswith(("/", "http://", "https://")) or len(location) > MAX_LOCATION_LENGTH:
        raise S3Error("InvalidRedirectLocation")
    return {REDIRECT_LOCATION: check_value(REDIRECT_LOCATION, location)}


def with_redirect_of(request_headers: Mapping[str, str], stored: Mapping[str, str]) -> dict[str, str]:
    """Return the stored headers for a copy. It never inherits its source's redirect, whatever the directive."""
    kept = {name: value for name, value in stored.items() if name != REDIRECT_LOCATION}
    return kept | redirect_header(request_headers)
