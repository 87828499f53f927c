"""Converts between parsed JSON and records, which are named tuples. A record's annotations say what is valid.

A field is a `str`, `int`, `float`, `bool`, `CID` or `Literal`; a list, tuple or dictionary of fields; a record; a class
with `to_wire` and `from_wire`; `Any`; or one of these `| None`. It may be omitted if it has a default, as older
versions omit later fields. `Annotated` adds limits, which are functions that return the value or raise `Invalid`, and
the markers `Key`, `ParsedBy`, `REQUIRED` and `INLINE`.
A lambda in an annotation cannot see the names of its module: put it into an alias.
"""

import functools
import re
import typing
from collections.abc import Callable, Sized
from typing import Annotated, Any, NamedTuple, cast

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID

Check = Callable[[Any], Any]

MAX_EXACT_INTEGER = 2**53
"""Larger integers are not exact in JavaScript."""
REQUIRED = "required"
"""Marks a field that every version sends, so that its default never stands in for it."""
INLINE = "inline"
"""Marks a record whose fields are those of the enclosing object."""
_PLAIN = {str, int, float, bool, type(None)}
_KINDS = {
    str: "a string", int: "a whole number", float: "a number", bool: "true or false", list: "an array",
    dict: "an object",
}


class Key(NamedTuple):
    """Marks a field that has another name in JSON."""

    name: str


class ParsedBy(NamedTuple):
    """Marks a field that has a parser of its own. It comes first, and replaces all limits."""

    parse: Check


class Invalid(Exception):
    """A value breaks a rule. The message is a sentence without its subject, such as `must be a string`."""

    path = ""


def between(least: float, most: float) -> Check:
    """Limit a number."""
    return satisfies(lambda it: least <= it <= most, f"from {least} to {most}")


def at_most(length: int) -> Check:
    """Limit the length of a string, list or dictionary."""
    def is_short(value: Sized) -> bool:
        return len(value) <= length

    return satisfies(is_short, f"no longer than {length}")


def matches(pattern: re.Pattern[str], what: str) -> Check:
    """Limit a string to those that match the whole pattern. `what` describes them."""
    return satisfies(pattern.fullmatch, what)


def satisfies(predicate: Callable[[Any], object], what: str) -> Check:
    """Limit a value to those for which the predicate holds. `what` describes them."""
    def check(value: Any) -> Any:
        if not predicate(value):
            raise Invalid(f"must be {what}")
        return value

    return check


NOT_EMPTY = satisfies(len, "given, and not empty")
PRINTABLE = satisfies(str.isprintable, "printable")
Count = Annotated[int, between(0, 2**63 - 1), REQUIRED]


def decode[T](
    shape: type[T], value: object, *, strict: bool = False, error: type[errors.P2pfsError] = errors.ProtocolError
) -> T:
    """Convert parsed JSON to `shape`. Raises `error`, which names the field.

    Unknown fields are ignored, so that later versions can add some. With `strict` they are errors, because a request
    must not be taken for another, and integers without limits must be from 0 to MAX_EXACT_INTEGER.
    """
    try:
        result: T = _decoder(shape, strict)(value)  # type: ignore[arg-type]  # classes are hashable
    except Invalid as invalid:
        where = (invalid.path.removeprefix(".") or "body") if strict else shape.__name__ + invalid.path
        raise error(f"{where} {invalid}") from None
    return result


def encode(value: Any, *, is_sparse: bool = False) -> Any:
    """Convert a value to what JSON can hold: records become dictionaries, tuples lists, and CIDs text.

    With `is_sparse`, a field that has its default is left out, so that an older node is not asked about it.
    """
    return value if type(value) in _PLAIN else _encoder(value.__class__, is_sparse)(value)


@functools.cache
def _encoder(kind: Any, is_sparse: bool) -> Callable[[Any], Any]:
    """All that depends on the class is decided once, since a listing encodes a million rows."""
    def convert(item: Any) -> Any:
        return item if type(item) in _PLAIN else _encoder(item.__class__, is_sparse)(item)

    if kind is CID:
        return str
    if hasattr(kind, "to_wire"):
        return cast(Check, kind.to_wire)
    if issubclass(kind, dict):
        return lambda value: {key: convert(item) for key, item in value.items()}
    if not hasattr(kind, "_fields"):
        return (lambda value: list(map(convert, value))) if issubclass(kind, list | tuple) else lambda value: value
    keys = [_keys(kind).get(name, name) for name in kind._fields]
    omissible = _omissible(kind) if is_sparse else {}
    defaults = {key: omissible[name] for name, key in zip(kind._fields, keys, strict=True) if name in omissible}

    def convert_record(record: Any) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for key, item in zip(keys, record, strict=False):
            if defaults and key in defaults and item == defaults[key]:
                continue
            if type(item) in _PLAIN:
                result[key] = item
            elif key:
                result[key] = convert(item)
            else:
                result |= convert(item)
        return result

    return convert_record


@functools.cache
def _omissible(record: Any) -> dict[str, Any]:
    """Return the defaults that a decoder fills in."""
    return {name: it for name, it in record._field_defaults.items() if REQUIRED not in _marks(_hints(record)[name])}


@functools.cache
def _hints(record: type) -> dict[str, Any]:
    return typing.get_type_hints(record, include_extras=True)


def marks_of(shape: type) -> dict[str, tuple[Any, ...]]:
    """Return what `Annotated` adds to each field of a record. Other types have no fields."""
    return {name: _marks(hint) for name, hint in _hints(shape).items()} if hasattr(shape, "_fields") else {}


def hint_of(record: type, field: str) -> type[Any]:
    """Return the type of a record's field, without what `Annotated` adds."""
    hint = _hints(record)[field]
    return cast(type, hint.__origin__ if _marks(hint) else hint)


def _marks(hint: Any) -> tuple[Any, ...]:
    return getattr(hint, "__metadata__", ())


@functools.cache
def _keys(record: type) -> dict[str, str]:
    """Return each field's name in JSON, which is empty for an inline record."""
    return {
        name: "" if INLINE in _marks(hint) else next((it.name for it in _marks(hint) if isinstance(it, Key)), name)
        for name, hint in _hints(record).items()
    }


def _all_keys(record: type) -> list[str]:
    hints = _hints(record)
    return [it for name, key in _keys(record).items() for it in ([key] if key else _all_keys(hints[name].__origin__))]


@functools.cache
def _decoder(hint: Any, strict: bool) -> Check:
    origin, inner = typing.get_origin(hint), typing.get_args(hint)
    if origin is Annotated:
        if isinstance(inner[1], ParsedBy):
            return inner[1].parse
        first = _exactly(int) if inner[0] is int else _decoder(inner[0], strict)
        return _chain(first, *filter(callable, inner[1:]))
    if origin is typing.Union:
        present = _decoder(inner[0], strict)
        return lambda value: None if value is None else present(value)
    if origin is typing.Literal:
        return satisfies(lambda it: it in inner, f"one of: {', '.join(inner)}")
    if origin is dict:
        key, item = (_decoder(it, strict) for it in inner)
        return _chain(_exactly(dict), lambda value: {key(name): item(it) for name, it in value.items()})
    if origin in (list, tuple):
        items = [_decoder(it, strict) for it in inner if it is not ...]
        return _sequence(origin, items, is_repeated=origin is list or ... in inner)
    if hint is CID:
        return _cid
    if hasattr(hint, "from_wire"):
        return cast(Check, hint.from_wire)
    if hasattr(hint, "_fields"):
        return _record(hint, strict)
    if hint is int and strict:
        return _chain(_exactly(int), between(0, MAX_EXACT_INTEGER))
    return _text if hint is str else _chain() if hint is Any else _exactly(hint)


def _chain(*checks: Check) -> Check:
    def check_all(value: Any) -> Any:
        for check in checks:
            value = check(value)
        return value

    return check_all


def _exactly(kind: type) -> Check:
    allowed = (float, int) if kind is float else (kind,)  # not isinstance: a bool is an int in Python but not in JSON

    def check(value: Any) -> Any:
        if type(value) not in allowed:
            raise Invalid(f"must be {_KINDS.get(kind, 'absent')}")
        return value

    return check


def _text(value: Any) -> Any:
    if type(value) is not str:
        raise Invalid("must be a string")
    if value.isascii():
        return value
    try:  # JSON allows lone surrogates, which cannot be printed. Accept those that escape the bytes of a file name.
        value.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:
        raise Invalid("is not valid Unicode") from None
    return value


def _cid(value: Any) -> CID:
    try:
        return CID.parse(_text(value))
    except errors.BadCid as error:
        raise Invalid(f"is not a CID: {str(error)[:200]}") from None


def _sequence(kind: Any, items: list[Check], is_repeated: bool) -> Check:
    def convert(values: Any) -> Any:
        if type(values) is not list or not (is_repeated or len(values) == len(items)):
            raise Invalid("must be an array" if is_repeated else f"must be an array of {len(items)}")
        result: list[Any] = []
        try:
            for value in values:
                result.append(items[0 if is_repeated else len(result)](value))
        except Invalid as invalid:
            invalid.path = f"[{len(result)}]{invalid.path}"
            raise
        return kind(result)

    return convert


def _record(record: Any, strict: bool) -> Check:
    hints, keys = _hints(record), _keys(record)
    fields = [(name, keys[name], _decoder(hint, strict and bool(keys[name]))) for name, hint in hints.items()]
    known = _all_keys(record)
    required = {
        keys[name] for name, hint in hints.items() if REQUIRED in _marks(hint) or name not in record._field_defaults
    } - {""}

    def convert(value: Any) -> Any:
        if type(value) is not dict:
            raise Invalid("must be an object")
        if strict and (unknown := value.keys() - known):
            raise Invalid(f"has no field {min(unknown)[:40]!r}; there are: {', '.join(known)}")
        if missing := required - value.keys():
            raise Invalid(f"lacks {', '.join(sorted(missing))}")
        found = {}
        for name, key, check in fields:
            try:
                if not key or key in value:
                    found[name] = check(value[key] if key else value)
            except Invalid as invalid:
                invalid.path = f".{key}{invalid.path}" if key else invalid.path
                raise
        return record(**found)

    return convert
