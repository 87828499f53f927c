"""Converts CORS rules to and from the JSON of `aws s3api put-bucket-cors`. S3's own parser validates them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.gateway.api.json_body import parse_body
from p2pfs.gateway.s3.handlers import cors
from p2pfs.gateway.s3.xml_documents import document


class _Rule(NamedTuple):
    AllowedOrigins: list[str]
    AllowedMethods: list[str]
    AllowedHeaders: list[str] | None = None
    ExposeHeaders: list[str] | None = None
    MaxAgeSeconds: int | None = None
    ID: str | None = None


class _Configuration(NamedTuple):
    CORSRules: list[_Rule]


def parse(data: bytes) -> list[dict[str, Any]]:
    """Return the rules to store. Raises UsageError or S3Error."""
    elements = []
    for rule in parse_body(data, _Configuration).CORSRules:
        texts = [(name, it) for name in cors.LIST_FIELDS.values() for it in getattr(rule, f"{name}s") or ()]
        texts.append(("ID", rule.ID or ""))
        for name, text in texts:
            if not text.isprintable():  # the XML would silently get another character
                raise errors.UsageError(f"{name} {text[:80]!r} has an unprintable character")
        elements.append(("CORSRule", [*texts, ("MaxAgeSeconds", rule.MaxAgeSeconds)]))
    return cors.read_rules(document("CORSConfiguration", elements))


def to_text(rules: Sequence[cors.Rule]) -> str:
    """Return stored rules as JSON, or an empty text if there are none."""
    lists = {field: f"{name}s" for field, name in cors.LIST_FIELDS.items()}
    names = {"id": "ID", **lists, "max_age_s": "MaxAgeSeconds"}
    listed = [{name: rule[field] for field, name in names.items() if rule[field]} for rule in rules]
    return json.dumps({"CORSRules": listed}, indent=2, ensure_ascii=False) if rules else ""
