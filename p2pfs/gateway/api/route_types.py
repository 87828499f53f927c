"""The types that make up the API's route table, and how a route's parameters and JSON body are parsed."""

import json
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.formats.json_records import decode
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http.body import gather_document
from p2pfs.protocol.rights import Right

REST_PLACEHOLDERS = ("{ref}", "{name}", "{path}")
"""These end a path and match all that remains of it, including slashes. Any other matches one segment."""
MAX_BYTES = 1024 * 1024


class Parameter(NamedTuple):
    """A query parameter, such as `?limit=10`."""

    name: str
    kind: type
    """`str`, `int` or `bool`."""
    summary: str
    minimum: int = 0
    """The minimum value of an `int` parameter."""
    maximum: int | None = None
    pattern: str | None = None
    choices: tuple[str, ...] = ()
    is_required: bool = False

    def parse(self, text: str) -> Any:
        """Convert and validate the parameter's value. Raises UsageError."""
        if self.kind is bool:
            if text not in ("true", "false"):
                raise errors.UsageError(f"{self.name} must be true or false")
            return text == "true"
        if self.kind is int:
            is_number = text.isascii() and text.isdigit() and len(text) < 20
            if not is_number or not self.minimum <= int(text) <= (self.maximum or int(text)):
                upper = "on" if self.maximum is None else f"to {self.maximum}"
                raise errors.UsageError(f"{self.name} must be a number from {self.minimum} {upper}")
            return int(text)
        if self.pattern is not None and not re.fullmatch(self.pattern, text):
            raise errors.UsageError(f"{self.name}: {text[:80]!r} is invalid")
        if self.choices and text not in self.choices:
            raise errors.UsageError(f"{self.name}: {text[:80]!r} is invalid; choices: {', '.join(self.choices)}")
        return text


DRY_RUN = Parameter("dry_run", bool, "change nothing, and answer with what would be lost")


class StreamedRows(NamedTuple):
    """A streamed response: a JSON array of rows, or an object with that array followed by summary fields."""

    row_type: type
    rows_key: str = ""
    summary_type: type | None = None


class ApiCall(NamedTuple):
    """The argument passed to a route's handler."""

    ctx: RequestContext
    path_arg: str
    """The decoded value of the path's placeholder, such as a REF or a name."""
    query: dict[str, Any]
    """The parsed query parameters that the request contains."""
    body: Any = None
    """The parsed request body, if the route has a `json_body`."""

    @property
    def is_dry_run(self) -> bool:
        """Whether the request has `?dry_run=true`."""
        return bool(self.query.get(DRY_RUN.name))


class Route(NamedTuple):
    """One API endpoint."""

    method: str
    path: str
    """The path under /api/v1/. It may have one placeholder in braces; see REST_PLACEHOLDERS."""
    required: Right
    handler: Callable[[ApiCall], Any]
    """The handler. It returns a named tuple from `client/answers.py` or `reports.py`, a list of them, or a Response."""
    summary: str
    returns: Any
    """The handler's result type, a `StreamedRows`, or a media type."""
    parameters: tuple[Parameter, ...] = ()
    body_types: tuple[str, ...] = ()
    """The documented media types of the request body. Other types are accepted too."""
    status: int = 200
    other_statuses: tuple[int, ...] = ()
    """Other status codes that have the same kind of response body."""
    headers: tuple[tuple[str, str], ...] = ()
    """The supported request headers, each with its description."""
    json_body: type[NamedTuple] | None = None
    """The named tuple that the request body is parsed into. Unlike in a response, an unknown field is an error."""
    admits_keys: bool = False
    """Whether the handler authorizes access keys as S3 does, in place of `required`. Other routes refuse limited keys.
    """
    admits_limited: bool = False
    """See `RequestContext.require`. Other routes refuse limited tokens."""

    def match(self, segments: list[str]) -> str | None:
        """Return the placeholder's value ("" without one) if these segments are the route's path, or else None."""
        pattern = self.path.split("/")
        if pattern[-1] in REST_PLACEHOLDERS and len(segments) > len(pattern):
            segments = [*segments[: len(pattern) - 1], "/".join(segments[len(pattern) - 1 :])]
        if len(segments) != len(pattern):
            return None
        pairs = list(zip(pattern, segments, strict=True))
        if any(expected != given for expected, given in pairs if not expected.startswith("{")):
            return None
        return next((given for expected, given in pairs if expected.startswith("{")), "")

    @property
    def placeholder(self) -> str:
        """The name of the path's placeholder, or an empty string if it has none."""
        return self.path.partition("{")[2].partition("}")[0]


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
