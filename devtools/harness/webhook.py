"""A webhook on loopback that records the events that it gets."""

import contextlib
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote_plus

from devtools.harness.cluster import wait_until

Message = dict[str, Any]


class Receiver(ThreadingHTTPServer):
    """Records the messages that it accepts, in the order of their arrival."""

    request_queue_size = 64

    def __init__(self, context: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if context is not None:
            self.socket = context.wrap_socket(self.socket, server_side=True)
        self.url = f"{'https' if context else 'http'}://127.0.0.1:{self.server_port}/events"
        self.messages: list[Message] = []
        self.authorization: str | None = None
        """That of the last request."""
        self.status: Callable[[Message], int] = lambda message: 200
        """Decides the response. It may block."""

    def of(self, bucket: str) -> list[Message]:
        """Return the messages about a bucket."""
        return [it for it in list(self.messages) if it["Key"].startswith(f"{bucket}/")]

    def wait(self, bucket: str, count: int) -> list[Message]:
        """Like `of`, once there are at least `count`."""
        wait_until(lambda: len(self.of(bucket)) >= count, 60, f"{count} events of {bucket} have arrived")
        return self.of(bucket)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Stay quiet when a sender is killed or gives up."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        is_text = self.headers["Content-Type"] == "text/plain"
        message = {**dict(self.headers), "body": body.decode()} if is_text else json.loads(body)
        self.server.authorization = self.headers["Authorization"]
        status = self.server.status(message)
        if status == 200:
            self.server.messages.append(message)
        self.wfile.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status)


@contextlib.contextmanager
def receiving(context: ssl.SSLContext | None = None) -> Iterator[Receiver]:
    """Run a receiver, with TLS if there is a context."""
    with Receiver(context) as receiver:
        threading.Thread(target=receiver.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield receiver
        finally:
            receiver.shutdown()


def object_of(message: Message) -> dict[str, Any]:
    """Return the object of a message's record, with its key decoded."""
    found: dict[str, Any] = message["Records"][0]["s3"]["object"]
    return found | {"key": unquote_plus(found["key"])}


def names_by_key(messages: list[Message]) -> dict[str, list[str]]:
    """Return the names of each key's events in order, without `s3:`."""
    names: dict[str, list[str]] = {}
    for message in messages:
        names.setdefault(object_of(message)["key"], []).append(message["EventName"].removeprefix("s3:"))
    return names


def rules_document(*targets: str, partition: str = "p2pfs") -> bytes:
    """Return a NotificationConfiguration that sends creations and removals to these webhooks."""
    rules = "".join(
        f"<QueueConfiguration><Id>{target}</Id><Queue>arn:{partition}:sqs::{target}:webhook</Queue>"
        "<Event>s3:ObjectCreated:*</Event><Event>s3:ObjectRemoved:*</Event></QueueConfiguration>" for target in targets
    )
    return f"<NotificationConfiguration>{rules}</NotificationConfiguration>".encode()
