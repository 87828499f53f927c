"""A TCP relay on loopback that counts what crosses it, TLS included, and can cut the line."""

import contextlib
import math
import select
import socket
import threading
from typing import Self

from p2pfs.net.client_connection import split_address


class Relay:
    """Forwards the connections to `address` on to a server, during a `with` block."""

    def __init__(self, server: str) -> None:
        self.up_bytes = self.down_bytes = 0
        self.round_trips = 0
        """How often a server has answered, after its client had sent."""
        self.cut_after_bytes = math.inf
        """Once so many bytes have crossed, every connection is closed."""
        self.is_mute = False
        """Whether the server's answers are dropped."""
        self._server = split_address(server)
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._lock = threading.Lock()

    @property
    def bytes(self) -> int:
        """The bytes in both directions."""
        return self.up_bytes + self.down_bytes

    def reset(self) -> None:
        """Count from zero, and cut nothing."""
        with self._lock:
            self.up_bytes = self.down_bytes = self.round_trips = 0
            self.cut_after_bytes = math.inf

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._forward, args=(self._listener.accept()[0],), daemon=True).start()

    def _forward(self, client: socket.socket) -> None:
        with contextlib.suppress(OSError), client, socket.create_connection(self._server) as server:
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            last = server
            while True:
                for source in select.select([client, server], [], [])[0]:
                    if not (data := source.recv(1 << 18)) or self.bytes >= self.cut_after_bytes:
                        return
                    if self.is_mute and source is server:
                        continue
                    with self._lock:
                        self.up_bytes += len(data) * (source is client)
                        self.down_bytes += len(data) * (source is server)
                        self.round_trips += source is server and last is client
                    last = source
                    (server if source is client else client).sendall(data)
