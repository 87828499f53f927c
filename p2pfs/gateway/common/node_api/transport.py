"""Sends requests over the connections of a `NodeClient`, within its timeout."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.net.client_connection import Connection, ResponseStream
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Streaming, Verb


class Transport:
    """The shapes of request that several parts share. `calls` has the others."""

    def __init__(self, calls: Calls, deadline: Callable[[], Deadline]) -> None:
        self.calls, self.deadline = calls, deadline

    def call[Request, Response](self, verb: Verb[Request, Response], request: Request) -> Response:
        """See `Calls.call`."""
        return self.calls.call(self.deadline(), verb, request)

    def connection(self) -> AbstractContextManager[Connection]:
        """Lend a connection, for a request whose content moves between buffers without a copy."""
        return self.calls.pool.connection(self.deadline())

    @contextmanager
    def stream[Request](self, verb: Streaming[Request, bytes, Any], request: Request) -> Iterator[ResponseStream]:
        """Send a streaming request, and hold its connection while the caller reads the response."""
        words, body = wire.encode_request(verb, request)
        with self.connection() as connection:
            yield connection.stream(verb.name, *words, body=body)
