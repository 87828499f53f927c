"""Converts the JSON that `aws s3api` takes to the XML that it sends, for S3's own parsers to validate."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any

from p2pfs import errors
from p2pfs.s3_formats.xml_documents import document

_MAX_DEPTH = 8
_FILTERS = ("Filter", "And", "Condition")
_NOT_TEXT = re.compile("[\x00-\x08\x0b-\x1f\ud800-\udfff\ufffe\uffff]")
"""What XML cannot hold, or would change."""
Fields = dict[str, Any]


def parse_json(text: str | bytes, words: str = "") -> Fields:
    """Parse an object. `words` names what else the user may give. Raises UsageError."""
    try:
        value = json.loads(text, object_pairs_hook=_unique)
    except (ValueError, RecursionError) as error:
        raise errors.UsageError(f"give {words}{' or ' * bool(words)}the JSON that `aws s3api` takes: {error}") from None
    if not isinstance(value, dict):
        raise errors.UsageError("the JSON must be an object")
    return value


def _unique(pairs: list[tuple[str, Any]]) -> Fields:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("an object has a field twice")
    return fields


def to_xml(root: str, fields: Fields) -> bytes:
    """Return the document with this root element. Raises UsageError."""
    return document(root, list(_elements(fields, _MAX_DEPTH)))


def _elements(fields: Fields, depth: int) -> Iterator[tuple[str, Any]]:
    """Yield the elements that Amazon's SDKs send. Nulls and wrong types are refused: they could empty a filter."""
    def content(name: str, value: object) -> object:
        if isinstance(value, dict) and depth and (value or name in _FILTERS):
            return list(_elements(value, depth - 1))
        if name not in _FILTERS and isinstance(value, int | str) and not _NOT_TEXT.search(str(value)):
            return value
        raise errors.UsageError(f"the value of {name} is not valid")

    for name, value in fields.items():
        if not re.fullmatch("[A-Za-z]{1,64}", name):
            raise errors.UsageError(f"there is no field {name[:64]!r}")
        if isinstance(value, list) and name.endswith(("s", "Set")):
            items = [(name.removesuffix("s").removesuffix("Set"), content(name, it)) for it in value]
            yield from [(name, items)] if name in ("RoutingRules", "TagSet") else items
        else:
            is_key_filter = name == "Key" and isinstance(value, dict)
            yield "S3Key" if is_key_filter else name.removesuffix("Arn"), content(name, value)
