"""HTTP clients on slow lines. One thread moves any number of them at a fixed rate."""

import contextlib
import http.client
import socket
import socketserver
import ssl
import threading
import time
from collections.abc import Iterator, Mapping

SEGMENT_BYTES = 1460
"""Loopback's own segments are 64 KiB, for which the kernel gives a connection megabytes of buffers."""
BUFFER_BYTES = 32 * 1024
TIMEOUT_S = 120.0
TICK_S = 0.1
TICKS_PER_S = 10


class Transfer:
    """One request, whose body or response is moved in steps."""

    def __init__(
        self, port: int, method: str, target: str, headers: Mapping[str, str], content: bytes | memoryview,
        tls: ssl.SSLContext | None = None, source: str = "127.0.0.1",
    ) -> None:
        """`content` is the body to send or, for a GET, the one to expect."""
        self.failure = ""
        self._is_download = method == "GET"
        self._rest = memoryview(content)
        self._lock = threading.Lock()
        self._response: http.client.HTTPResponse | None = None
        self._sock = socket.socket()
        self._sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        self._sock.settimeout(TIMEOUT_S)
        self._sock.bind((source, 0))
        self._sock.connect(("127.0.0.1", port))
        if tls is not None:
            self._sock = tls.wrap_socket(self._sock, server_hostname="127.0.0.1")
        fields = {"host": f"127.0.0.1:{port}", **headers}
        if not self._is_download:
            fields["content-length"] = str(len(content))
        lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
        self._sock.sendall(f"{method} {target} HTTP/1.1\r\n{lines}\r\n".encode())

    def move(self, size: int) -> None:
        """Send or receive `size` bytes, or the rest. An error goes to `failure`."""
        with self._lock:
            try:
                if not self.failure:
                    self._move(self._rest[:size])
            except (OSError, http.client.HTTPException) as error:
                self.failure = f"{error!r} with {len(self._rest)} bytes left"

    def _move(self, piece: memoryview) -> None:
        if not self._is_download:
            self._sock.sendall(piece)
        elif (received := self.response().read(len(piece))) != piece:
            raise http.client.HTTPException(f"status {self.response().status}, and wrong bytes: {received[:200]!r}")
        self._rest = self._rest[len(piece) :]

    def response(self) -> http.client.HTTPResponse:
        """Wait for the head of the response."""
        if self._response is None:
            self._response = http.client.HTTPResponse(self._sock)
            self._response.begin()
        return self._response

    def finish(self) -> http.client.HTTPResponse:
        """Move the rest at full speed. Raises RuntimeError if the transfer was cut or refused."""
        self.move(len(self._rest))
        if self.failure or self.response().status >= 300:
            raise RuntimeError(self.failure or f"{self.response().status}: {self.response().read(500)!r}")
        return self.response()

    def close(self) -> None:
        """Close the connection."""
        if self._response is not None:
            self._response.close()
        self._sock.close()


@contextlib.contextmanager
def trickling(transfers: list[Transfer], bytes_per_s: int) -> Iterator[None]:
    """During the `with` block, move each transfer in the list once a second. The list may change."""
    stop = threading.Event()

    def trickle() -> None:
        tick, due = 0, time.monotonic()
        while not stop.wait(max(0.0, due - time.monotonic())):
            for transfer in transfers[tick % TICKS_PER_S :: TICKS_PER_S]:
                transfer.move(bytes_per_s)
            tick, due = tick + 1, due + TICK_S

    thread = threading.Thread(target=trickle)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextlib.contextmanager
def slow_relay(address: str, bytes_per_s: int) -> Iterator[str]:
    """Yield an address whose connections are carried to `address` at this rate, each and in each direction."""
    host, port = address.rsplit(":", 1)

    def carry(source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(bytes_per_s // TICKS_PER_S):
                target.sendall(data)
                time.sleep(len(data) / bytes_per_s)
            target.shutdown(socket.SHUT_WR)

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.create_connection((host, int(port))) as target:
                (back := threading.Thread(target=carry, args=(target, self.request))).start()
                carry(self.request, target)
                back.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        server.daemon_threads = True
        server.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)  # or it would acknowledge all at once
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
