"""Parses and writes the XML of a bucket's notification rules."""

import itertools
import secrets
from typing import Any
from xml.etree.ElementTree import Element

from p2pfs.buckets.events.event_rules import (
    FILTER_NAMES,
    KINDS,
    MAX_ID_CHARS,
    MAX_RULES,
    MAX_TARGETS,
    Rule,
    decoded,
    is_arn,
    spellings,
)
from p2pfs.ledger.rows import MAX_KEY_BYTES
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import read, value_at

MC_DEFAULT = {"s3:ObjectCreated:*", "s3:ObjectRemoved:*", "s3:ObjectAccessed:*"}
"""What `mc event add` sends without `--event`. Only this set may name reads, which are never reported."""
_FILTER = "Filter/S3Key/FilterRule"
_ELEMENTS = " ".join(
    f"{kind}Configuration{path}" for kind in KINDS for path in (
        "*", "/Id", f"/{kind}", "/Event*", "/Filter", "/Filter/S3Key", f"/{_FILTER}*", f"/{_FILTER}/Name",
        f"/{_FILTER}/Value",
    )
)


def bucket_fields(rules: list[Rule]) -> dict[str, object]:
    """Return the fields of `BucketInfo` for rules as they were written."""
    return {"notifications": [decoded(it)._asdict() for it in rules], "notification_spellings": spellings(rules)}


def read_rules(body: bytes) -> list[Rule]:
    """Parse a NotificationConfiguration, leaving its filters encoded. Raises S3Error."""
    items = read(body, "NotificationConfiguration", _ELEMENTS)
    if len(items) > MAX_RULES:
        raise S3Error("InvalidArgument", f"A bucket may have up to {MAX_RULES} notification configurations")
    rules = list(map(_read_rule, items))
    if len({rule.target for rule in rules}) > MAX_TARGETS:
        raise S3Error("InvalidArgument", f"A bucket may notify up to {MAX_TARGETS} webhooks")
    for one, other in itertools.combinations(list(map(decoded, rules)), 2):
        if one.id == other.id:
            raise invalid("Same ID used for multiple configurations. IDs must be unique", "Id", one.id)
        if one.overlaps(other):
            raise S3Error("InvalidArgument", (  # `mc event add --ignore-existing` looks for this text
                "An object key name filtering rule defined with overlapping prefixes, overlapping suffixes, or "
                "overlapping combinations of prefixes and suffixes for the same event types."
            ))
    return rules


def _read_rule(item: Element) -> Rule:
    kind = item.tag.removesuffix("Configuration")
    events = [(it.text or "").strip() for it in item.findall("Event")]
    rule = Rule(value_at(item, "Id") or secrets.token_hex(8), kind, value_at(item, kind), events, **_read_filter(item))
    if not rule.arn or not events:
        raise S3Error("MalformedXML", f"A {item.tag} must have a {kind} and an Event")
    if len(rule.id) > MAX_ID_CHARS:
        raise invalid(f"An ID may have up to {MAX_ID_CHARS} characters", "Id", rule.id)
    if not is_arn(rule.arn):
        raise invalid(
            "The ARN is not well formed: use arn:p2pfs:sqs::NAME:webhook or arn:minio:sqs::NAME:webhook", kind, rule.arn
        )
    for event in () if set(events) == MC_DEFAULT else dict.fromkeys(events):
        if not rule.emits(event):
            raise invalid(f"The event is not supported for notifications: {event[:80]}", "Event", event)
    return rule


def _read_filter(item: Element) -> dict[str, str]:
    filters: dict[str, str] = {}
    for it in item.iterfind(_FILTER):
        name, value = value_at(it, "Name").lower(), it.findtext("Value", "")
        if name not in FILTER_NAMES:
            raise invalid("filter rule name must be either prefix or suffix", "Name", name)
        if name in filters:
            raise invalid(f"Cannot specify more than one {name} rule in a filter", "Name", name)
        if len(value.encode()) > MAX_KEY_BYTES:
            raise invalid(f"Size of filter rule value cannot exceed {MAX_KEY_BYTES} bytes in UTF-8", "Value", value)
        if "*" in value:  # MinIO takes it for a wildcard
            raise invalid("A filter has no wildcards: write the prefix or suffix without *", "Value", value)
        filters[name] = value
    return filters


def rule_element(rule: Rule) -> tuple[str, Any]:
    """Return the element of a rule in a NotificationConfiguration."""
    filters = [
        ("FilterRule", [("Name", name), ("Value", value)])
        for name, value in (("prefix", rule.prefix), ("suffix", rule.suffix)) if value
    ]
    return f"{rule.kind}Configuration", [
        ("Id", rule.id), (rule.kind, rule.arn), *(("Event", event) for event in rule.events),
        ("Filter", [("S3Key", filters)] if filters else None),
    ]


def invalid(message: str, name: str, value: str) -> S3Error:
    """Return the error for an argument, with its value."""
    return S3Error("InvalidArgument", message, ArgumentName=name, ArgumentValue=value[:256])
