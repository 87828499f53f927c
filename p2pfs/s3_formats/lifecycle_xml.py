"""Parses, validates and formats lifecycle rules in S3's XML."""

import re
from datetime import UTC, datetime
from typing import Any
from xml.etree.ElementTree import Element

from p2pfs.buckets.lifecycle import ACTIONS, Rule, is_filtered
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.xml_documents import check_tags, flag_at, iso_time, number_at, read, value_at

MAX_RULES = 1000
MAX_TAGS = 10
"""An object has no more, so a filter with more would match nothing."""
MAX_SIZE_BYTES = 1000 * 2**40
SIZES = {"size_above": "ObjectSizeGreaterThan", "size_below": "ObjectSizeLessThan"}
INT_FIELDS = {
    "expire_days": "Expiration/Days",
    "old_days": "NoncurrentVersionExpiration/NoncurrentDays",
    "old_kept": "NoncurrentVersionExpiration/NewerNoncurrentVersions",
    "abort_days": "AbortIncompleteMultipartUpload/DaysAfterInitiation",
}
"""The integer fields of a rule and their XML paths."""
DATE, DELETE_MARKERS = "Expiration/Date", "Expiration/ExpiredObjectDeleteMarker"
PREFIXES = ("Filter/Prefix", "Filter/And/Prefix", "Prefix")
_ELEMENTS = "Rule* " + " ".join(f"Rule/{path}" for path in (
    "ID", "Status", "Filter", "Filter/And", *PREFIXES, DATE, DELETE_MARKERS, *INT_FIELDS.values(),
    *(path.partition("/")[0] for path in INT_FIELDS.values()),
    "Filter/Tag", "Filter/And/Tag*",
    *(f"{parent}/{name}" for parent in ("Filter", "Filter/And") for name in ("Tag/Key", "Tag/Value", *SIZES.values())),
))
_DATE = re.compile(r"(\d{4}-\d\d-\d\d)(T00:00:00(\.0+)?(Z|\+00:00)?)?")


def read_rules(body: bytes) -> list[Rule]:
    """Parse a LifecycleConfiguration. Raises S3Error.

    Unsupported elements are rejected, because a rule whose filter was ignored would delete more than intended.
    """
    rules = [_parse_rule(item) for item in read(body, "LifecycleConfiguration", _ELEMENTS)]
    names = [str(rule["id"]) for rule in rules if rule["id"]]
    if not 0 < len(rules) <= MAX_RULES:
        raise S3Error("MalformedXML", f"{len(rules)} rules: expected 1 to {MAX_RULES}")
    if len(set(names)) < len(names) or any(len(name) > 255 for name in names):
        raise S3Error("InvalidArgument", "Rule IDs must be unique and have up to 255 characters", ArgumentName="ID")
    if any(map(ACTIONS.isdisjoint, rules)):
        raise S3Error("InvalidRequest", "At least one action needs to be specified in a rule")
    return rules


def _parse_rule(item: Element) -> dict[str, object]:
    if len({text for path in PREFIXES if (text := item.findtext(path))}) > 1:
        raise S3Error("MalformedXML", "A rule can have only one Prefix")
    if item.find(DATE) is not None and item.find(INT_FIELDS["expire_days"]) is not None:
        raise S3Error("MalformedXML", "An Expiration must have either Days or a Date")
    if value_at(item, "Status") not in ("Enabled", "Disabled"):
        raise S3Error("MalformedXML", "Status must be Enabled or Disabled")
    rule: dict[str, object] = {
        "id": value_at(item, "ID"), "prefix": next(filter(None, (item.findtext(path) for path in PREFIXES)), ""),
        "is_enabled": value_at(item, "Status") == "Enabled",
    }
    for name, path in INT_FIELDS.items():
        if item.find(path) is not None:
            rule[name] = number_at(item, path)
            if not rule[name]:
                raise invalid_argument(path, "must be at least 1")
    if item.find(DATE) is not None:
        rule["expire_at"] = parse_midnight(value_at(item, DATE))
    if value_at(item, DELETE_MARKERS):  # also `false`, or a rule with only that could not be read and put again
        rule["expire_marks"] = flag_at(item, DELETE_MARKERS)
    if (element := item.find("Filter")) is None:
        return rule | {"is_older": True}
    rule |= _parse_filter(element)
    if is_filtered(rule):
        if item.findtext("Prefix"):
            raise S3Error("MalformedXML", "A rule has either a Prefix or a Filter")
        for name, action in (("abort_days", "AbortIncompleteMultipartUpload"), ("expire_marks", DELETE_MARKERS)):
            if rule.get(name):
                raise S3Error("InvalidRequest", f"{action} cannot be specified with tags or an object size")
    return rule


def _parse_filter(element: Element) -> dict[str, object]:
    """Return the fields for a Filter's tags and sizes."""
    for it in (element, *element.iterfind("And")):
        if any(text and text.strip() for text in (it.text, *(child.tail for child in it))):
            raise S3Error("MalformedXML", f"{it.tag} cannot contain text; put a prefix into Prefix")
    if sum(it.tag != "Prefix" or bool(it.text) for it in element) > 1:
        raise S3Error("MalformedXML", "A Filter has one condition; combine several with And")
    parent = next(element.iterfind("And"), element)
    sizes = {name: number_at(parent, path) for name, path in SIZES.items() if parent.find(path) is not None}
    if sizes.get("size_below") == 0 or any(size > MAX_SIZE_BYTES for size in sizes.values()):
        raise S3Error("InvalidRequest", f"An object size is at most {MAX_SIZE_BYTES}, and an upper bound at least 1")
    if len(sizes) == 2 and sizes["size_above"] >= sizes["size_below"]:
        raise S3Error("InvalidRequest", "ObjectSizeLessThan must be greater than ObjectSizeGreaterThan")
    fields: dict[str, object] = {**sizes}
    if pairs := [(tag.findtext("Key", ""), tag.findtext("Value", "")) for tag in parent.iterfind("Tag")]:
        if len(dict(pairs)) < len(pairs):
            raise S3Error("InvalidRequest", "Duplicate tag keys are not allowed")
        fields["tags"] = check_tags(pairs, MAX_TAGS)
    if fields and element.findtext("And/Prefix") == "":  # Terraform waits until it reads back what it has written
        fields["has_empty_prefix"] = True
    return fields


def parse_midnight(text: str) -> int:
    """Parse a date at midnight UTC into Unix milliseconds."""
    try:
        if match := _DATE.fullmatch(text):
            return int(datetime.fromisoformat(match[1]).replace(tzinfo=UTC).timestamp()) * 1000
    except ValueError:
        pass
    raise S3Error("InvalidArgument", "'Date' must be at midnight GMT, as 2030-01-31T00:00:00Z", ArgumentName="Date")


def rule_elements(rule: Rule) -> list[tuple[str, Any]]:
    """Return the XML content of a rule."""
    prefix = ("Prefix", rule["prefix"])
    conditions: list[tuple[str, Any]] = [
        *(("Tag", [("Key", key), ("Value", value)]) for key, value in rule.get("tags", {}).items()),
        *((path, rule[name]) for name, path in SIZES.items() if name in rule),
    ]
    if rule["prefix"] or rule.get("has_empty_prefix") or not conditions:
        conditions.insert(0, prefix)
    selection = ("Filter", [("And", conditions)] if len(conditions) > 1 else conditions)
    actions: dict[str, list[tuple[str, Any]]] = {}
    values = {path: rule.get(name) for name, path in INT_FIELDS.items()}
    values |= {
        DATE: iso_time(rule["expire_at"]) if "expire_at" in rule else None, DELETE_MARKERS: rule.get("expire_marks")
    }
    for path, value in values.items():
        if value is not None:
            action, _, name = path.partition("/")
            actions.setdefault(action, []).append((name, value))
    return [
        ("ID", rule["id"]), prefix if rule.get("is_older") else selection,
        ("Status", "Enabled" if rule["is_enabled"] else "Disabled"), *actions.items(),
    ]
