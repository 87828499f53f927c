"""What a row of the API's table is made of."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.common.request_context import RequestContext


class Parameter(NamedTuple):
    """A word of the query: `?limit=10`."""

    name: str
    kind: type
    """`str`, `int` or `bool`."""
    summary: str
    least: int = 0
    """Of a number."""
    most: int | None = None
    pattern: str | None = None
    choices: tuple[str, ...] = ()

    def parse(self, text: str) -> Any:
        """The value. Raises UsageError."""
        if self.kind is bool:
            if text not in ("true", "false"):
                raise errors.UsageError(f"{self.name} is true or false")
            return text == "true"
        if self.kind is int:
            is_number = text.isascii() and text.isdigit() and len(text) < 20
            if not is_number or not self.least <= int(text) <= (self.most or int(text)):
                most = "on" if self.most is None else f"to {self.most}"
                raise errors.UsageError(f"{self.name} is a number from {self.least} {most}")
            return int(text)
        if self.pattern is not None and not re.fullmatch(self.pattern, text):
            raise errors.UsageError(f"{self.name}: {text[:80]!r} is none")
        if self.choices and text not in self.choices:
            raise errors.UsageError(f"{self.name}: {text[:80]!r} is none; there are {', '.join(self.choices)}")
        return text


class Stream(NamedTuple):
    """An answer as long as it takes: a JSON array, or an object with one and, behind it, what its rows add up to."""

    row: type
    rows: str = ""
    end: type | None = None


class Question(NamedTuple):
    """What a route's function is given."""

    visit: RequestContext
    word: str
    """The rest of the path, decoded: a REF or name."""
    query: dict[str, Any]
    """The parameters that were given."""


class Route(NamedTuple):
    """One thing that can be asked."""

    method: str
    path: str
    """Below /api/v1/. What stands in braces is all the rest, slashes too."""
    needs: Right
    run: Callable[[Question], Any]
    """Gives a tuple of `client/answers.py` or `reports.py`, a list of them, or a Response."""
    summary: str
    gives: Any
    """The type of that, a `Stream`, or a media type."""
    parameters: tuple[Parameter, ...] = ()
    takes: tuple[str, ...] = ()
    """Media types of the request's body; others are taken, too."""
    status: int = 200
    also: tuple[int, ...] = ()
    """Other statuses that come with such an answer."""
    headers: tuple[tuple[str, str], ...] = ()
    """Of the request, with what they do."""

    @property
    def first(self) -> str:
        """The path's first word, which with the method is all that tells routes apart."""
        return self.path.partition("/")[0]

    @property
    def word(self) -> str:
        """What the rest of the path is called; empty: there is none."""
        return self.path.partition("{")[2].rstrip("}")
