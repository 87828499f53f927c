"""Adds fields to response tuples without breaking programs that unpack them.

New fields are accessible only by name, like some fields of `os.stat_result`:

    class _Removed(NamedTuple):             # the original fields, which can be unpacked
        cid: CID
        name: str

    class Removed(Grown, _Removed):         # later fields, with defaults for nodes that omit them
        size: int | None = None
"""

from __future__ import annotations

import functools
import typing
from typing import Any, Self


class ExtraFields(tuple[Any, ...]):
    """A mixin for extra fields; list it before the NamedTuple base. Equality ignores the extra fields."""

    def __new__(cls, /, *values: Any, **kwargs: Any) -> Self:
        """Take the NamedTuple's arguments, and the extra fields as keywords."""
        fields = cls._fields  # type: ignore[attr-defined]  # the NamedTuple's
        extra = {name: kwargs.pop(name) for name in _field_names(cls) if name in kwargs and name not in fields}
        instance = super().__new__(cls, *values, **kwargs)
        vars(instance).update(extra)
        return instance

    def _asdict(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in _field_names(type(self))}

    def _replace(self, /, **changes: Any) -> Self:
        return type(self)(**{**self._asdict(), **changes})

    __replace__ = _replace  # `copy.replace` of Python 3.13

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in self._asdict().items())})"


@functools.cache
def _field_names(cls: type[ExtraFields]) -> list[str]:
    """Return the names of all fields, those of the tuple first."""
    return list(typing.get_type_hints(cls))
