"""Checks the arguments of client methods against their type annotations, and raises UsageError on a mismatch.

Any value is accepted for a bool, and numeric types of other libraries are accepted for numbers.
"""

import collections.abc
import functools
import math
import numbers
import os
import re
import types
import typing
from collections.abc import Callable
from typing import Any

from p2pfs import errors
from p2pfs.formats.ipld.cid import CID

Ref = str | CID | os.PathLike[str]

_TYPE_NAMES = {
    str: "text", bytes: "bytes", int: "a whole number", float: "a number", CID: "a CID",
    os.PathLike: "a path", typing.IO: "an open binary file", collections.abc.Callable: "a function",
    collections.abc.Sequence: "a list", collections.abc.Iterable: "an iterable of bytes",
}


def checks_arguments[C: type[Any]](cls: C) -> C:
    """Decorate a class so that its public methods check the types of their arguments."""
    for name, method in list(vars(cls).items()):
        if isinstance(method, types.FunctionType) and (name == "__init__" or not name.startswith("_")):
            setattr(cls, name, _checked(method))
    return cls


def _checked(method: types.FunctionType) -> Callable[..., Any]:
    names = method.__code__.co_varnames

    @functools.wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        allowed = _allowed_types(method)
        for name, value in (*zip(names, args, strict=False), *kwargs.items()):
            if name in allowed:
                _check(method, name, value, allowed[name])
        return method(*args, **kwargs)

    return call


@functools.cache
def _allowed_types(method: types.FunctionType) -> dict[str, list[Any]]:
    """Return the allowed types of each parameter."""
    hints = method.__annotations__
    return {name: [typing.get_origin(one) or one for one in _union_members(hint)] for name, hint in hints.items()}


def _union_members(hint: Any) -> tuple[Any, ...]:
    return typing.get_args(hint) if isinstance(hint, types.UnionType) else (hint,)


def _check(method: types.FunctionType, name: str, value: Any, allowed: list[Any]) -> None:
    if any(_is_instance(value, one) for one in allowed):
        return
    *others, last = [_TYPE_NAMES[one] for one in allowed if one in _TYPE_NAMES]
    expected = f"{', '.join(others)} or {last}" if others else last
    hint = "; wrap the bytes in io.BytesIO" if typing.IO in allowed and isinstance(value, bytes) else ""
    raise errors.UsageError(f"{method.__name__}: {name}: expected {expected}, not {type(value).__name__}{hint}")


def _is_instance(value: Any, expected: Any) -> bool:
    if expected is bool:
        return True
    if expected is typing.IO:  # accept any file-like object
        return hasattr(value, "read") or hasattr(value, "write")
    if expected is int:
        return isinstance(value, numbers.Integral) and not isinstance(value, bool)
    return isinstance(value, numbers.Real if expected is float else expected)


def ref_text(ref: Ref) -> str:
    """Normalize a REF for the node, stripping a byte-order mark copied from a file.

    A line of sha256sum output becomes `sha256:HEX`. Bare hex digits are left alone, because they may be a name.
    """
    text = str(ref).lstrip("\ufeff")
    if len(text) > 64:
        digits = "([0-9a-f]{64})"
        match = re.fullmatch(rf"\\?{digits} [ *].+|SHA(?:2-)?256 ?\(.+\) ?= ?{digits}", text, re.IGNORECASE)
        if match:
            return f"sha256:{(match[1] or match[2]).lower()}"
    return text


def check_finite(seconds: float) -> float:
    """Return a duration. Raises UsageError if it is infinite or not a number."""
    if not math.isfinite(seconds):
        raise errors.UsageError(f"{seconds} s is not a valid finite duration")
    return seconds
