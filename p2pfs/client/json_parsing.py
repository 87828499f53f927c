"""Converts between the node's JSON and typed response tuples.

Unknown fields are ignored, so that newer nodes can add some. A field of the wrong type is a ProtocolError. So is a
missing one, unless it has a default, which marks fields that older nodes omit.
"""

from __future__ import annotations

import functools
import types
import typing
from collections.abc import Callable, Hashable
from typing import Any, TypeVar

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.protocol import wire

R = TypeVar("R", bound=tuple[Any, ...])


def parse(cls: type[R], row: object) -> R:
    """Convert a JSON object to a tuple from `answers` or `reports`. Raises ProtocolError if it does not match."""
    if not isinstance(row, dict):
        raise errors.ProtocolError(f"{cls.__name__}: expected an object, not {str(row)[:40]!r}")
    try:
        fields = ((name, convert) for name, convert in _converters(cls) if name in row or name in _required_fields(cls))
        return cls(**{name: convert(row[name]) for name, convert in fields})
    except KeyError as error:
        raise errors.ProtocolError(f"{cls.__name__}: {error} is missing; is the node of another version?") from None
    except (TypeError, errors.BadCid) as error:
        raise errors.ProtocolError(f"{cls.__name__}: {str(error)[:200]}") from None


def parse_line(cls: type[R], line: bytes) -> R:
    """Parse one line of JSON into a response tuple. Raises ProtocolError."""
    return parse(cls, wire.parse_json(line, dict))


def to_plain(value: Any) -> Any:
    """Convert a response to JSON-compatible data: named tuples become dicts, and CIDs become text."""
    if isinstance(value, CID):
        return str(value)
    if isinstance(value, list):
        return [to_plain(item) for item in value]
    if hasattr(value, "_asdict"):
        return {name: to_plain(item) for name, item in value._asdict().items()}
    return value


@functools.cache
def _required_fields(cls: Any) -> frozenset[str]:
    return frozenset(set(cls._fields) - set(cls._field_defaults))


@functools.cache
def _converters(cls: Hashable) -> list[tuple[str, Callable[[Any], Any]]]:
    return [(name, _converter(hint)) for name, hint in typing.get_type_hints(cls).items()]


def _converter(hint: Any) -> Callable[[Any], Any]:
    if hint is CID:
        return lambda value: CID.parse(_check_type(value, (str,)))
    if typing.get_origin(hint) is list:
        item = _converter(typing.get_args(hint)[0])
        return lambda value: [item(one) for one in _check_type(value, (list,))]
    if typing.get_origin(hint) is dict:
        convert_value = _converter(typing.get_args(hint)[1])
        return lambda value: {_text(key): convert_value(one) for key, one in _check_type(value, (dict,)).items()}
    if hasattr(hint, "_fields"):
        return lambda value: parse(hint, value)
    if typing.get_origin(hint) is types.UnionType:  # "... | None" is the only union in responses
        convert = _converter(typing.get_args(hint)[0])
        return lambda value: None if value is None else convert(value)
    if hint is str:
        return _text
    allowed = (float, int) if hint is float else (hint,)
    return lambda value: _check_type(value, allowed)


def _text(value: Any) -> Any:
    # JSON allows lone surrogates, which cannot be printed. Accept only those that escape the bytes of a file name.
    try:
        _check_type(value, (str,)).encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise TypeError(f"{value[:40]!r} is not valid Unicode: it contains a lone surrogate") from None
    return value


def _check_type(value: Any, allowed: tuple[type, ...]) -> Any:
    # Use type(), not isinstance(): a bool is an int in Python but not in JSON.
    if type(value) not in allowed:
        raise TypeError(f"{str(value)[:40]!r} is not {' or '.join(one.__name__ for one in allowed)}")
    return value
