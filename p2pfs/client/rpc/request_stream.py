"""Sends a streaming STORE or IMPORT request while reading progress or an early error from the node.

Neither direction is waited on alone for long, so the two ends cannot deadlock. Pending responses are read before each
send, while a source pipe is empty, and while the node accepts no data. In the last case (it may be reading a large
file), the client waits as long as the node reports progress.
"""

import contextlib
import select
import time
from collections.abc import Callable, Iterator
from typing import Any

from p2pfs import errors
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.routes import NodeLost, Route, Undecided
from p2pfs.net.client_connection import Connection
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Progress, Verb

KEEPALIVE_S = 15.0
"""A keepalive is sent after this long without data. The node gives up after 60 s of silence."""
BUFFER_BYTES = 64 * 1024
"""Small records are buffered up to this size."""


class RequestStream[Response]:
    """A streaming request whose records are being sent."""

    def __init__[Request](
        self, connection: Connection, deadline: Deadline, verb: Verb[Request, Response], request: Request,
        progress: OnProgress | None, is_local: bool, clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.is_local = is_local
        """Whether file descriptors can be passed to the node."""
        self.size: int | None = None
        """Total bytes for progress reports, if known in advance."""
        self.is_complete = False
        """Whether the node may have got the last record, and so may commit."""
        self._connection = connection
        self._deadline = deadline
        self._progress = progress
        self._verb = verb
        self._clock = clock
        self._buffer = bytearray()
        self._response = connection.stream(verb.name, body=wire.encode_request(verb, request)[1])
        self._sent_s = clock()

    def record(self, name: str, *args: Any, body: bytes | memoryview | None = None, fds: tuple[int, ...] = ()) -> None:
        """Send a record. If the node has already failed the request, raise its error."""
        self.flush()
        self._send(
            lambda: self._connection.send_record(name, *args, body=body, fds=fds, poll_peer=self._poll_responses)
        )

    def buffer_record(self, name: str, *args: Any, body: bytes | None = None) -> None:
        """Buffer a small record. The buffer is sent when full, before an unbuffered record, or as a keepalive."""
        self._buffer += wire.format_record(name, *args, body=body)
        if len(self._buffer) >= BUFFER_BYTES or self._clock() - self._sent_s >= KEEPALIVE_S:
            self.flush()

    def flush(self) -> None:
        """Send the buffered records."""
        if self._buffer:
            lines, self._buffer = bytes(self._buffer), bytearray()
            self._send(lambda: self._connection.send_records(lines, self._poll_responses))

    def _send(self, send: Callable[[], None]) -> None:
        self._poll_responses()
        try:
            send()
        except errors.Unreachable:
            # The node closes the connection when it fails a request midway, but its error can still be read.
            if (error := self._response.read_final_error()) is not None:
                raise error from None
            raise
        self._sent_s = self._clock()

    def wait_readable(self, fd: int) -> None:
        """Wait until a source is readable, sending keepalives meanwhile.

        Only sent data resets the keepalive timer, because the node's own progress reports prove nothing to the node.
        """
        while True:
            until_keepalive_s = self._sent_s + KEEPALIVE_S - self._clock()
            if until_keepalive_s <= 0:
                self.record("PART", body=b"")
                continue
            ready = self._wait(self._deadline.wait_s(until_keepalive_s), fd)
            if fd in ready:
                return
            if ready:
                self._poll_responses()

    def keepalive(self) -> None:
        """Send a keepalive if one is due. Call it during long work between records."""
        if self._clock() - self._sent_s >= KEEPALIVE_S:
            self.record("PART", body=b"")

    def _poll_responses(self) -> bool:
        """Read pending responses and return whether there were any. Raises on an error or a premature final result."""
        has_read = False
        while self._connection.can_read():
            part = next(self._response, None)
            if part is None:
                raise errors.ProtocolError("the node responded before the request was complete")
            self._on_progress(part)
            has_read = True
        return has_read

    def _wait(self, wait_s: float, *fds: int) -> set[int]:
        poll = select.poll()
        for fd in (self._connection.fileno(), *fds):
            poll.register(fd, select.POLLIN)
        return {fd for fd, _ in poll.poll(1000 * wait_s)}

    def end(self) -> Response:
        """Wait for the node's final result after the last record, and return it."""
        self.is_complete = True
        self.flush()
        for part in self._response:
            self._on_progress(part)
        return wire.decode_body(self._verb.response, self._response.result)

    def _on_progress(self, part: bytes) -> None:
        self._deadline.wait_s()
        done = self._parse_progress(part)
        if self._progress is not None:
            self._progress(Progress(done, self.size))

    def _parse_progress(self, part: bytes) -> int:
        return wire.decode_body(Progress, part).bytes


@contextlib.contextmanager
def open_request[Request, Response](
    calls: Calls, verb: Verb[Request, Response], request: Request, deadline: Deadline, progress: OnProgress | None,
    kind: Callable[..., RequestStream[Any]] = RequestStream, route: Route = Route.REPEATABLE,
) -> Iterator[RequestStream[Response]]:
    """Open a streaming request. On an exception the connection is closed, and nothing becomes visible.

    If the node is lost, this raises NodeLost, or after the last record Undecided. It is for the caller to repeat it.
    """
    out = None
    try:
        with calls.pool.connection(deadline, route) as connection:
            try:
                yield (out := kind(connection, deadline, verb, request, progress, calls.pool.is_local))
            except BaseException:
                connection.close()
                raise
    except NodeLost as lost:
        if out is not None and out.is_complete:
            raise Undecided.after(lost) from None
        raise
