"""Sends requests to the node over pooled connections, with deadlines and streaming responses."""

import collections
import contextlib
from collections.abc import Callable, Generator, Iterable, Iterator
from types import TracebackType
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.base.batched import batched_by_weight
from p2pfs.client.rpc.connection_pool import Pool
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.resumption import Resumption, is_cid, resumption
from p2pfs.client.rpc.routes import Attempt, Route, route_of
from p2pfs.net import client_connection
from p2pfs.pins.verbs import PROVE, READ, ProofRequest, ReadRange
from p2pfs.protocol import wire
from p2pfs.protocol.arguments import CID_WORD
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import AnyVerb, Progress, Streaming, Verb

OnProgress = Callable[[Progress], None]

MAX_PIPELINED_BYTES = 64 * 1024
"""So much of requests is sent ahead. It fits into the sockets' buffers, so it is not held up by unread responses."""


class Ended[End](NamedTuple):
    """The final result of one of several requests."""

    result: End


class ResponseStream[Row, End](Iterator[Row]):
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
            self._error = error.without_traceback()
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


class Calls:
    """Sends requests, with a method for each shape of response. What may be repeated goes on at another node."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool

    def call[Request, Response](
        self, deadline: Deadline, verb: Verb[Request, Response], request: Request, content: bytes | None = None,
        route: Route | None = None,
    ) -> Response:
        """Send a request and return its response, without any parts. `content` is a body that is no message.

        `route` is for a request that may go further than others of its verb.
        """
        words, body = wire.encode_request(verb, request)
        attempt = _ProvingAttempt(route := route or route_of(verb), self, deadline)
        while True:
            with attempt, _as_unavailable(verb, words), self.pool.connection(deadline, route) as connection:
                if not isinstance(verb, Streaming):
                    return wire.decode_body(verb.response, connection.request(verb.name, *words, body=content or body))
                stream = connection.stream(verb.name, *words, body=body)
                for _ in stream:
                    deadline.wait_s()
                response: Response = wire.decode_body(verb.response, stream.result)
                return response

    def stream[Request, Response](
        self, deadline: Deadline, verb: Streaming[Request, Any, Response], request: Request, fds: tuple[int, ...] = ()
    ) -> ResponseStream[bytes, Response]:
        """Return the parts of the response as they come."""
        def source() -> Generator[bytes, None, Response]:
            attempt = _ProvingAttempt(route := route_of(verb), self, deadline)
            words = wire.encode_request(verb, request)[0]
            rest: Resumption[Request, Response] | None = None
            while True:
                with attempt, _as_unavailable(verb, words), self.pool.connection(deadline, route) as connection:
                    rest = rest or self._resumption(verb, self._resolved(connection, request))
                    args, body = wire.encode_request(verb, rest.begin())
                    stream = connection.stream(verb.name, *args, body=body, fds=fds)
                    try:
                        return (yield from _read(deadline, verb, stream, rest))
                    except errors.Unavailable as error:  # the node knows only the CID
                        raise (error if rest.request is request else error.about(str(words[0]))) from None

        return ResponseStream(source())

    def _resolved(self, connection: client_connection.Connection, request: Any) -> Any:
        """Replace the name in a READ by its CID. The name may mean another file by the time that the node fails."""
        if not (isinstance(request, ReadRange) and self.pool.has_others) or request.length == 0 or is_cid(request.ref):
            return request
        end = connection.call_streaming(READ, ReadRange(request.ref, 0, 0), lambda _: None)
        return request._replace(ref=str(end.cid))

    def _resumption[Request, Response](
        self, verb: Verb[Request, Response], request: Request
    ) -> Resumption[Request, Response]:
        return Resumption(request) if self.pool.is_local else resumption(verb, request)

    def pipeline[Request, Response](
        self, deadline: Deadline, verb: Verb[Request, Response], requests: Iterable[Request]
    ) -> Generator[bytes | Ended[Response]]:
        """Send many requests in each round trip, and yield the parts and then the result of each, in order.

        The first error ends it. Read it to its end, or close it.
        """
        attempt = _ProvingAttempt(route := route_of(verb), self, deadline)
        for group in batched_by_weight(requests, lambda it: len(_encoded(verb, it)), MAX_PIPELINED_BYTES):
            pending = collections.deque(self._resumption(verb, it) for it in group)
            while pending:
                with attempt, self.pool.connection(deadline, route) as connection:
                    unanswered = len(pending)
                    connection.send_records(b"".join(_encoded(verb, it.begin()) for it in pending))
                    try:
                        while pending:
                            unanswered -= 1
                            stream = client_connection.ResponseStream(connection, connection.parts[0], verb)
                            with _as_unavailable(verb, wire.encode_request(verb, pending[0].request)[0]):
                                result = yield from _read(deadline, verb, stream, pending[0])
                            pending.popleft()
                            yield Ended(result)
                    finally:
                        connection.is_broken |= bool(unanswered)

    def rows[Request, Part, Response](
        self, deadline: Deadline, verb: Streaming[Request, Part, Response], request: Request
    ) -> ResponseStream[Part, Response]:
        """Return the rows in the parts of the response."""
        def source() -> Generator[Part, None, Response]:
            parts = self.stream(deadline, verb, request)
            for part in parts:
                yield from wire.decode_rows(verb.part, part)
            return parts.end

        return ResponseStream(source())

    def run[Request, Part, Response](
        self, deadline: Deadline, verb: Streaming[Request, Part, Response], request: Request,
        progress: Callable[[Part], object] | None, fds: tuple[int, ...] = (),
    ) -> Response:
        """Like `call`, and pass each report of progress on."""
        parts = self.stream(deadline, verb, request, fds)
        for part in parts:
            update = wire.decode_body(verb.part, part)
            if progress is not None:
                progress(update)
        return parts.end


class _ProvingAttempt(Attempt):
    """Also repeats a request whose CID the node did not know to be within the limit, once that is proven."""

    def __init__(self, route: Route, calls: Calls, deadline: Deadline) -> None:
        super().__init__(route)
        self._calls, self._deadline = calls, deadline
        self._proven: set[tuple[str, str]] = set()

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> bool:
        if not isinstance(error, errors.Unproven):
            return super().__exit__(kind, error, trace)
        cid, pool = str(error).partition(" ")[0], self._calls.pool
        if (pool.address, cid) in self._proven:
            return False
        self._proven.add((pool.address, cid))
        return self._calls.call(self._deadline, PROVE, ProofRequest(CID_WORD.decode(cid), pool.roots.latest()))


def _encoded[Request](verb: Verb[Request, Any], request: Request) -> bytes:
    words, body = wire.encode_request(verb, request)
    return wire.format_line(verb, *words, length=len(body or b"")) + (body or b"")


def _read[Request, Response](
    deadline: Deadline, verb: Verb[Request, Response], stream: client_connection.ResponseStream,
    rest: Resumption[Request, Response],
) -> Generator[bytes, None, Response]:
    for part in stream:
        deadline.wait_s()
        if (new := rest.take(part)) is not None:
            yield new
    return rest.end(wire.decode_body(verb.response, stream.result))


class _Unanswerable(errors.Unavailable, errors.Unready):
    """The node is there, but lacks what it needs to look the data up, such as a majority. Another try may succeed."""


@contextlib.contextmanager
def _as_unavailable(verb: AnyVerb, args: tuple[Any, ...]) -> Iterator[None]:
    """To someone who reads, a node that is not ready means that the data is unavailable."""
    try:
        yield
    except errors.Unready as error:
        if verb.needs & Right.READ and "ref" in dict(verb.args[:1]):
            raise _Unanswerable(str(errors.Unavailable(str(error)).about(str(args[0])))) from None
        if verb.name in ("LISTOBJECTS", "FOLDER"):
            raise _Unanswerable(str(error)) from None
        raise
