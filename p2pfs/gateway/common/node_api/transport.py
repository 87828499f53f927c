"""Sends requests over the connections of a `NodeClient`, within its timeout."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.net.client_connection import ResponseStream
from p2pfs.protocol import wire


class Transport:
    """The shapes of request that several parts share. `calls` has the others."""

    def __init__(self, calls: Calls, deadline: Callable[[], Deadline]) -> None:
        self.calls, self.deadline = calls, deadline

    def call(self, verb: str, body: bytes) -> bytes:
        """Send a request to the node and return the response body."""
        return self.calls.request(self.deadline(), verb, body=body)

    def query(self, verb: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Like `call`, with a JSON object each way."""
        return self.calls.query(self.deadline(), verb, fields)

    def result_of(self, verb: str, fields: dict[str, Any]) -> bytes:
        """Send a streaming request and return only its final result."""
        return self.calls.stream(self.deadline(), verb, body=wire.dump_json(fields)).end

    @contextmanager
    def stream(self, verb: str, *args: Any, body: bytes | None = None) -> Iterator[ResponseStream]:
        """Send a streaming request, and hold its connection while the caller reads the response."""
        with self.calls.pool.connection(self.deadline()) as connection:
            yield connection.stream(verb, *args, body=body)
