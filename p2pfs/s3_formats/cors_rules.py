"""Reads and writes the CORS rules of a bucket, as XML and as JSON."""

import json
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict
from xml.etree.ElementTree import Element

from p2pfs import errors
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import number_at, parse_json, read, to_xml, value_at

METHODS = frozenset(("GET", "PUT", "HEAD", "POST", "DELETE"))
MAX_RULES = 100
LIST_FIELDS = {
    "methods": "AllowedMethod", "origins": "AllowedOrigin", "headers": "AllowedHeader", "exposed": "ExposeHeader"
}
"""The list-valued fields of a rule and their XML elements."""
_ELEMENTS = "CORSRule* CORSRule/ID CORSRule/MaxAgeSeconds " + " ".join(f"CORSRule/{it}*" for it in LIST_FIELDS.values())
Rule = Mapping[str, Any]
"""A `CorsRule` from a bucket's row, to which later versions may add fields."""


class CorsRule(TypedDict):
    """A rule as it is stored."""

    id: str
    methods: list[str]
    origins: list[str]
    headers: list[str]
    exposed: list[str]
    max_age_s: int


def read_rules(body: bytes) -> list[CorsRule]:
    """Parse a CORSConfiguration. Raises S3Error MalformedXML or InvalidRequest."""
    items = list(read(body, "CORSConfiguration", _ELEMENTS))
    if not 0 < len(items) <= MAX_RULES:
        raise S3Error("MalformedXML", f"{len(items)} rules: expected 1 to {MAX_RULES}")
    return list(map(_parse_rule, items))


def _parse_rule(item: Element) -> CorsRule:
    methods, origins, headers, exposed = (
        [(it.text or "").strip() for it in item.findall(element)] for element in LIST_FIELDS.values()
    )
    if not origins or not methods:
        raise S3Error("MalformedXML", "A rule must have an AllowedOrigin and an AllowedMethod")
    if unknown := set(methods) - METHODS:
        raise S3Error("InvalidRequest", f"Found unsupported HTTP method in CORS config: {min(unknown)}")
    if any(text.count("*") > 1 for text in origins + headers):
        raise S3Error("InvalidRequest", "AllowedOrigin and AllowedHeader allow at most one wildcard")
    age_s = number_at(item, "MaxAgeSeconds") if item.find("MaxAgeSeconds") is not None else 0
    return CorsRule(
        id=value_at(item, "ID"), methods=methods, origins=origins, headers=headers, exposed=exposed, max_age_s=age_s
    )


def rule_elements(rule: Rule) -> list[tuple[str, Any]]:
    """Return the content of a CORSRule."""
    lists = [(element, value) for name, element in LIST_FIELDS.items() for value in rule[name]]
    return [("ID", rule["id"] or None), *lists, ("MaxAgeSeconds", rule["max_age_s"] or None)]


def parse(text: str | bytes) -> list[CorsRule]:
    """Return the rules to store. Raises UsageError."""
    try:
        return read_rules(to_xml("CORSConfiguration", parse_json(text)))
    except S3Error as error:  # S3 answers a misspelled field with 501
        raise errors.UsageError(error.message) from None


def to_text(rules: Sequence[Rule]) -> str:
    """Return stored rules as JSON, or an empty text if there are none."""
    lists = {field: f"{name}s" for field, name in LIST_FIELDS.items()}
    names = {"id": "ID", **lists, "max_age_s": "MaxAgeSeconds"}
    listed = [{name: rule[field] for field, name in names.items() if rule[field]} for rule in rules]
    return json.dumps({"CORSRules": listed}, indent=2, ensure_ascii=False) if rules else ""
