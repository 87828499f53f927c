"""Parses the JSON body of a request into a named tuple. Unlike in a response, an unknown field is an error."""

from __future__ import annotations

import json
import types
import typing
from typing import Any

from werkzeug.wrappers import Request

from p2pfs import errors

MAX_BYTES = 1024 * 1024
MAX_INTEGER = 2**53
"""Larger integers are not exact in JavaScript."""
_KINDS = {str: "a string", int: "a whole number", bool: "true or false", list: "an array", dict: "an object"}


def read_body(request: Request, body_type: type) -> Any:
    """Read and parse a request's body. Raises UsageError, TooBig or Interrupted."""
    data = bytearray()
    try:
        while chunk := request.environ["wsgi.input"].read(64 * 1024):
            data += chunk
            if len(data) > MAX_BYTES:
                raise errors.TooBig(f"a JSON body may have up to {MAX_BYTES} bytes")
    except (OSError, ValueError) as error:
        raise errors.Interrupted(f"the body ended early: {error}") from None
    return parse_body(bytes(data), body_type)


def parse_body(data: bytes, body_type: type) -> Any:
    """Parse JSON into `body_type`; no data counts as `{}`. Raises UsageError.

    A field is a `str`, an `int` (never negative), a `bool`, a `Literal` of strings, a list, a named tuple, or one of
    these `| None`. It may be omitted if it has a default.
    """
    try:
        value = json.loads(data.strip() or b"{}", object_pairs_hook=_without_repeats)
    except (ValueError, RecursionError) as error:
        raise errors.UsageError(f"the body is not JSON: {str(error)[:200]}") from None
    return _convert(value, body_type, "body")


def _without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(fields := dict(pairs)) < len(pairs):
        raise errors.UsageError("a field of the body is given twice")
    return fields


def _convert(value: Any, hint: Any, where: str) -> Any:
    origin, inner = typing.get_origin(hint), typing.get_args(hint)
    if origin in (types.UnionType, typing.Union):
        return None if value is None else _convert(value, inner[0], where)
    if origin is typing.Literal:
        if value not in inner:
            raise errors.UsageError(f"{where} must be one of: {', '.join(inner)}")
        return value
    kind: Any = dict if hasattr(hint, "_fields") else origin or hint
    if type(value) is not kind:
        raise errors.UsageError(f"{where} must be {_KINDS[kind]}")
    if hasattr(hint, "_fields"):
        return _record(value, hint, where)
    if origin is list:
        return [_convert(item, inner[0], f"{where}[{index}]") for index, item in enumerate(value)]
    if hint is int and not 0 <= value <= MAX_INTEGER:
        raise errors.UsageError(f"{where} must be from 0 to {MAX_INTEGER}")
    if hint is str:
        try:
            value.encode("utf-8", "surrogateescape")  # a name may have bytes that are not UTF-8
        except UnicodeEncodeError:
            raise errors.UsageError(f"{where} is not valid Unicode") from None
    return value


def _record(fields: dict[str, Any], record_type: Any, where: str) -> Any:
    hints = typing.get_type_hints(record_type)
    if unknown := fields.keys() - hints.keys():
        raise errors.UsageError(f"{min(unknown)[:40]!r} is no field of {where}; there are: {', '.join(hints)}")
    if missing := hints.keys() - fields.keys() - record_type._field_defaults.keys():
        raise errors.UsageError(f"{where} lacks {', '.join(sorted(missing))}")
    prefix = "" if where == "body" else f"{where}."
    return record_type(**{name: _convert(value, hints[name], prefix + name) for name, value in fields.items()})
