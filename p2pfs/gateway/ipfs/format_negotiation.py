"""Negotiates the response format from the `format` parameter and the `Accept` header."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from werkzeug.http import parse_accept_header, parse_options_header

from p2pfs import errors
from p2pfs.gateway.common.html_template import MAX_ACCEPT_CHARS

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


class RequestedFormat(NamedTuple):
    """The result of content negotiation."""

    format: str | None
    """A key of MEDIA_TYPES, or None for the deserialized file or directory."""
    parameters: Mapping[str, str] = {}
    """The media type's parameters, which configure a CAR response."""
    is_in_url: bool = True
    """Whether the URL names the format, so that caches can distinguish the representations by URL."""


def negotiate(query: Mapping[str, str], accept: str) -> RequestedFormat:
    """Return the requested format. Raises UsageError for an unknown one.

    `format` takes precedence over Accept, but the header's parameters for that format still apply. `car-version`,
    `car-order` and `car-dups` override those parameters.
    """
    accepted = _accepted(accept)
    name = query.get("format")
    if name is not None and name not in MEDIA_TYPES:
        raise errors.UsageError(f"unsupported format={name[:40]!r}; use {', '.join(MEDIA_TYPES)}")
    chosen = name or next(iter(accepted), None)
    parameters = dict(accepted.get(chosen, {})) if chosen else {}
    if chosen == "car":
        parameters |= {key: query[f"car-{key}"] for key in ("version", "order", "dups") if f"car-{key}" in query}
    return RequestedFormat(chosen, parameters, name is not None)


def _accepted(accept: str) -> dict[str, dict[str, str]]:
    """Return the formats in an `Accept` header with their parameters, most preferred first."""
    formats: dict[str, dict[str, str]] = {}
    for value, quality in parse_accept_header(accept[:MAX_ACCEPT_CHARS]):
        media_type, parameters = parse_options_header(value)
        name = _FORMATS.get(media_type.lower())
        if name is not None and quality > 0:
            formats.setdefault(name, parameters)
    return formats
