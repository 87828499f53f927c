"""Sends requests to the node over pooled connections, with deadlines and streaming responses."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Any, Generic, NamedTuple, TypeVar

from p2pfs import errors
from p2pfs.client.answers import Explanation, Placement
from p2pfs.client.rpc.connection_pool import Pool
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import READ, VERBS

Row = TypeVar("Row")
End = TypeVar("End")
Shape = TypeVar("Shape", bound=tuple[Any, ...])
Step = TypeVar("Step", bound=tuple[Any, ...])


class ResponseStream(Iterator[Row], Generic[Row, End]):
    """A streaming response. Iterate over its items; `end` is the node's final result.

    The request is sent on the first iteration. Abandoning the stream only closes its connection. After a failure, every
    further call raises the same error, so a partial result cannot be mistaken for a complete one.
    """

    def __init__(self, source: Generator[Row, None, End]) -> None:
        self._source = source
        self._end: list[End] = []
        self._error: errors.P2pfsError | None = None
        self._is_closed = False

    def __next__(self) -> Row:
        if self._error is not None:
            raise self._error
        try:
            return next(self._source)
        except StopIteration as stop:
            if not self._end and not self._is_closed:
                self._end.append(stop.value)
            raise StopIteration from None
        except errors.P2pfsError as error:
            self._error = error
            raise

    @property
    def end(self) -> End:
        """The node's final result. Any remaining items are skipped. Raises P2pfsError."""
        for _ in self:
            pass
        if not self._end:
            raise errors.UsageError("the response was closed before its final result arrived")
        return self._end[0]

    def close(self) -> None:
        """Stop reading the response."""
        self._is_closed = True
        self._source.close()


class Tick(NamedTuple):
    """A progress report that only shows that the node is still working."""


class Calls:
    """Sends requests to one node, with a method for each shape of response."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        self.knows_notes = False
        """Whether the node has shown that it keeps the notes of versions."""

    def request(self, deadline: Deadline, verb: str, *args: Any, body: bytes | None = None) -> bytes:
        """Send a non-streaming request and return the response's bytes."""
        with _as_unavailable(verb, args), self.pool.connection(deadline) as connection:
            return connection.request(verb, *args, body=body)

    def object(self, deadline: Deadline, verb: str, *args: Any) -> dict[str, Any]:
        """Like `request`, but return the JSON object in the response."""
        return wire.parse_json(self.request(deadline, verb, *args), dict)

    def query(self, deadline: Deadline, verb: str, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Like `object`, for a request whose body is a JSON object with these fields."""
        return wire.parse_json(self.request(deadline, verb, body=wire.dump_json(fields)), dict)

    def stream(
        self, deadline: Deadline, verb: str, *args: Any, body: bytes | None = None, fds: tuple[int, ...] = ()
    ) -> ResponseStream[bytes, bytes]:
        """Send a streaming request and return its raw parts and final result."""
        def source() -> Generator[bytes, None, bytes]:
            with _as_unavailable(verb, args), self.pool.connection(deadline) as connection:
                stream = connection.stream(verb, *args, body=body, fds=fds)
                for part in stream:
                    deadline.wait_s()
                    yield part
                return stream.result

        return ResponseStream(source())

    def parts(
        self, deadline: Deadline, result_type: type[Shape], verb: str, *args: Any, fds: tuple[int, ...] = ()
    ) -> ResponseStream[bytes, Shape]:
        """Like `stream`, but parse the final result as `result_type`."""
        return ResponseStream(_decoding_end(self.stream(deadline, verb, *args, fds=fds), result_type))

    def rows(
        self, deadline: Deadline, result_type: type[Shape], verb: str, *args: Any, body: bytes | None = None
    ) -> ResponseStream[Shape, bytes]:
        """Like `stream`, but parse each JSON line of the parts as `result_type`."""
        def source() -> Generator[Shape, None, bytes]:
            parts = self.stream(deadline, verb, *args, body=body)
            for part in parts:
                yield from (wire.decode_body(result_type, line) for line in part.splitlines())
            return parts.end

        return ResponseStream(source())

    def run_task(
        self, deadline: Deadline, verb: str, options: Mapping[str, Any], step_type: type[Step],
        progress: Callable[[Step], None] | None, result_type: type[Shape],
    ) -> Shape:
        """Send a long-running request with JSON options, pass each part to `progress`, and return the final result."""
        parts = self.stream(deadline, verb, body=wire.dump_json(options))
        for part in parts:
            update = wire.decode_body(step_type, part)
            if progress is not None:
                progress(update)
        return wire.decode_body(result_type, parts.end)

    def explain(self, deadline: Deadline, ref: str) -> ResponseStream[Placement, Explanation]:
        """Send EXPLAIN, and return one row per block followed by the summary."""
        return ResponseStream(_decoding_end(self.rows(deadline, Placement, "EXPLAIN", ref), Explanation))


class _Unanswerable(errors.Unavailable, errors.Unready):
    """The node is there, but lacks what it needs to look the data up, such as a majority. Another try may succeed."""


@contextlib.contextmanager
def _as_unavailable(verb: str, args: tuple[Any, ...]) -> Iterator[None]:
    """To someone who reads, a node that is not ready means that the data is unavailable."""
    try:
        yield
    except errors.Unready as error:
        if VERBS[verb].needs & READ and "ref" in dict(VERBS[verb].args[:1]):
            raise _Unanswerable(str(errors.Unavailable(str(error)).about(str(args[0])))) from None
        if verb in ("LISTOBJECTS", "FOLDER"):
            raise _Unanswerable(str(error)) from None
        raise


def _decoding_end(items: ResponseStream[Row, bytes], result_type: type[Shape]) -> Generator[Row, None, Shape]:
    yield from items
    return wire.decode_body(result_type, items.end)
