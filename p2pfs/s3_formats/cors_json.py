"""Converts CORS rules to and from the JSON of `aws s3api put-bucket-cors`. S3's own parser validates them."""

from __future__ import annotations

import json
from collections.abc import Sequence

from p2pfs import errors
from p2pfs.s3_formats import cors_xml
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.s3api_json import parse_json, to_xml


def parse(text: str | bytes) -> list[cors_xml.CorsRule]:
    """Return the rules to store. Raises UsageError."""
    try:
        return cors_xml.read_rules(to_xml("CORSConfiguration", parse_json(text)))
    except S3Error as error:  # S3 answers a misspelled field with 501
        raise errors.UsageError(error.message) from None


def to_text(rules: Sequence[cors_xml.Rule]) -> str:
    """Return stored rules as JSON, or an empty text if there are none."""
    lists = {field: f"{name}s" for field, name in cors_xml.LIST_FIELDS.items()}
    names = {"id": "ID", **lists, "max_age_s": "MaxAgeSeconds"}
    listed = [{name: rule[field] for field, name in names.items() if rule[field]} for rule in rules]
    return json.dumps({"CORSRules": listed}, indent=2, ensure_ascii=False) if rules else ""
