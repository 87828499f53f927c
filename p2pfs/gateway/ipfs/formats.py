"""In which representation an answer is wanted: the parameter `format`, or the header `Accept`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from werkzeug.http import parse_accept_header, parse_options_header

from p2pfs import errors

MEDIA_TYPES = {
    "raw": "application/vnd.ipld.raw",
    "car": "application/vnd.ipld.car",
    "tar": "application/x-tar",
    "dag-json": "application/vnd.ipld.dag-json",
    "dag-cbor": "application/vnd.ipld.dag-cbor",
    "json": "application/json",
    "cbor": "application/cbor",
}
_FORMATS = {media_type: name for name, media_type in MEDIA_TYPES.items()}
_MAX_ACCEPT = 4096
"""Characters of the header that are looked at: browsers send some 150."""


class RequestedFormat(NamedTuple):
    """What a client wants."""

    format: str | None
    """A key of MEDIA_TYPES; None: the file or the folder itself."""
    parameters: Mapping[str, str] = {}
    """Of the media type: how a CAR should be."""
    is_in_url: bool = True
    """The address says it, so that caches tell the representations apart."""


def choose(query: Mapping[str, str], accept: str) -> RequestedFormat:
    """The format that was asked for. Raises UsageError for one that is none.

    `format` wins; what the header says about the same format holds still, and `car-version`, `car-order` and `car-dups`
    win over that.
    """
    accepted = _accepted(accept)
    name = query.get("format")
    if name is not None and name not in MEDIA_TYPES:
        raise errors.UsageError(f"there is no format={name[:40]!r}, only {', '.join(MEDIA_TYPES)}")
    chosen = name or next(iter(accepted), None)
    parameters = dict(accepted.get(chosen, {})) if chosen else {}
    if chosen == "car":
        parameters |= {key: query[f"car-{key}"] for key in ("version", "order", "dups") if f"car-{key}" in query}
    return RequestedFormat(chosen, parameters, name is not None)


def _accepted(accept: str) -> dict[str, dict[str, str]]:
    """The formats in an `Accept` header, the most wanted first, each with its parameters."""
    found: dict[str, dict[str, str]] = {}
    for value, quality in parse_accept_header(accept[:_MAX_ACCEPT]):
        media_type, parameters = parse_options_header(value)
        name = _FORMATS.get(media_type.lower())
        if name is not None and quality > 0:
            found.setdefault(name, parameters)
    return found


def wants_page(accept: str) -> bool:
    """Is there a browser with a person before it?"""
    return "text/html" in accept[:_MAX_ACCEPT].lower()
