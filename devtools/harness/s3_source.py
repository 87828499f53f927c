"""S3 servers as the sources of mirrors, and a proxy on loopback that gives them faults."""

import collections
import contextlib
import itertools
import re
import threading
import time
from collections.abc import Callable, Iterator
from http.client import HTTPMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from devtools.harness.cluster import wait_until
from devtools.harness.mirror import NAME, Site
from devtools.harness.s3 import ACCESS, SECRET, S3Response, send

Fault = Callable[[S3Response], S3Response]


def follow_s3(
    site: Site, url: str, access: str = ACCESS, secret: str = SECRET, wait_s: float = 60, **settings: Any
) -> None:
    """Add the mirror NAME, and wait until its first round has ended or something has failed."""
    (path := site.cluster.folder / "source.env").write_text(f"MINIO_ROOT_USER={access}\nMINIO_ROOT_PASSWORD={secret}\n")
    site.client.add_mirror(NAME, url, credentials=path, **settings)
    wait_until(lambda: any(it.complete or it.failed or it.error for it in site.client.mirrors()), wait_s, "a round")


def answer(status: int, body: str, **fields: str) -> Fault:
    """Return a fault that replaces the whole response."""
    headers = HTTPMessage()
    for name, value in {"Content-Length": str(len(body)), **fields}.items():
        headers[name] = value
    return lambda _: S3Response(status, headers, body.encode())


def with_headers(**fields: str | None) -> Fault:
    """Return a fault that replaces headers, or with None removes them. `_` in a name stands for `-`."""
    def fault(response: S3Response) -> S3Response:
        for name, value in fields.items():
            del response.headers[name.replace("_", "-")]
            if value is not None:
                response.headers[name.replace("_", "-")] = value
        return response

    return fault


def chunked(response: S3Response) -> S3Response:
    """A fault that sends the body in chunks, without a length."""
    body = b"%x\r\n%b\r\n" % (len(response.body), response.body) if response.body else b""
    return with_headers(content_length=None, transfer_encoding="chunked")(response._replace(body=body + b"0\r\n\r\n"))


class Throttling:
    """A fault that allows some requests in each second, and answers the others as Amazon S3 does."""

    def __init__(self, per_second: int) -> None:
        self._per_second = per_second
        self._counts = collections.defaultdict[int, Iterator[int]](itertools.count)
        self.refused = 0

    def __call__(self, response: S3Response) -> S3Response:
        """Count a request."""
        if next(self._counts[int(time.monotonic())]) < self._per_second:
            return response
        self.refused += 1
        return answer(503, "<Error><Code>SlowDown</Code></Error>", **{"Retry-After": "1"})(response)


@contextlib.contextmanager
def faulty_proxy(port: int, faults: dict[str, Fault]) -> Iterator[str]:
    """Yield the URL of a proxy that applies each fault whose pattern is found in `METHOD TARGET`."""
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            response = send(port, self.command, self.path, headers=dict(self.headers))
            for pattern, fault in list(faults.items()):
                if re.search(pattern, f"{self.command} {self.path}"):
                    response = fault(response)
            self.send_response_only(response.status)
            for name, value in response.headers.items():
                self.send_header(name, value)
            with contextlib.suppress(ConnectionError):  # the mirror may have seen enough
                self.end_headers()
                self.wfile.write(response.body)

        def do_HEAD(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
