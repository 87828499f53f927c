"""Parses the JSON body of a request into a named tuple. Unlike in a response, an unknown field is an error."""

from __future__ import annotations

import json
from typing import Any

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.formats.json_records import decode
from p2pfs.gateway.http.gather import gather_document

MAX_BYTES = 1024 * 1024


def read_body(request: Request, body_type: type) -> Any:
    """Read and parse a request's body. Raises UsageError, and the errors of `read_document`."""
    return parse_body(read_document(request), body_type)


def read_document(request: Request) -> bytes:
    """Read a request's body, and wait for the turn to parse it. Raises TooBig, Interrupted or Busy."""
    try:
        data = gather_document(request.environ, request.environ["wsgi.input"].read, MAX_BYTES + 1)
    except (OSError, ValueError) as error:
        raise errors.Interrupted(f"the body ended early: {error}") from None
    if len(data) > MAX_BYTES:
        raise errors.TooBig(f"a JSON body may have up to {MAX_BYTES} bytes")
    return data


def parse_body(data: bytes, body_type: type) -> Any:
    """Parse JSON into `body_type`; no data counts as `{}`. Raises UsageError."""
    try:
        value = json.loads(data.strip() or b"{}", object_pairs_hook=_without_repeats)
    except (ValueError, RecursionError) as error:
        raise errors.UsageError(f"the body is not JSON: {str(error)[:200]}") from None
    return decode(body_type, value, strict=True, error=errors.UsageError)


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, object]:
    if len(fields := dict(pairs)) < len(pairs):
        raise errors.UsageError("a field of the body is given twice")
    return fields
