"""How an answer gets another field, while programs that unpack it go on: by name only, as `os.stat_result` has some.

    class _Removed(NamedTuple):             what there is to unpack: as it was
        cid: CID
        name: str

    class Removed(Grown, _Removed):         what came later: with a default, for nodes that do not say it
        size: int | None = None
"""

from __future__ import annotations

import functools
import typing
from typing import Any, Self


class Grown(tuple[Any, ...]):
    """Before a NamedTuple among the bases. Two are equal when their tuples are."""

    def __new__(cls, /, *values: Any, **named: Any) -> Self:
        """As the NamedTuple; later fields by their names."""
        fields = cls._fields  # type: ignore[attr-defined]  # the NamedTuple's
        later = {name: named.pop(name) for name in _names(cls) if name in named and name not in fields}
        made = super().__new__(cls, *values, **named)
        vars(made).update(later)
        return made

    def _asdict(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in _names(type(self))}

    def _replace(self, /, **changes: Any) -> Self:
        return type(self)(**{**self._asdict(), **changes})

    __replace__ = _replace  # `copy.replace` of Python 3.13

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{name}={value!r}' for name, value in self._asdict().items())})"


@functools.cache
def _names(shape: type[Grown]) -> list[str]:
    """Of all fields; those of the tuple are the first."""
    return list(typing.get_type_hints(shape))
