"""Parses and writes the XML of a bucket's CORS rules."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import number_at, read, value_at

METHODS = frozenset(("GET", "PUT", "HEAD", "POST", "DELETE"))
MAX_RULES = 100
LIST_FIELDS = {
    "methods": "AllowedMethod", "origins": "AllowedOrigin", "headers": "AllowedHeader", "exposed": "ExposeHeader"
}
"""The list-valued fields of a rule and their XML elements."""
_ELEMENTS = "CORSRule* CORSRule/ID CORSRule/MaxAgeSeconds " + " ".join(f"CORSRule/{it}*" for it in LIST_FIELDS.values())
Rule = Mapping[str, Any]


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


def rule_elements(rule: Rule) -> list[tuple[str, Any]]:
    """Return the content of a CORSRule."""
    lists = [(element, value) for name, element in LIST_FIELDS.items() for value in rule[name]]
    return [("ID", rule["id"] or None), *lists, ("MaxAgeSeconds", rule["max_age_s"] or None)]
