"""A resolver that asks no server."""

import _socket
import socket
import threading
from collections.abc import Callable
from typing import Any

WAIT_S = 60.0
KNOWN = {"one": ["127.0.0.1"], "two": ["127.0.0.2", "127.0.0.1"]}


class FakeResolver:
    """Knows some names, and hangs for all others until `release`."""

    def __init__(self) -> None:
        self.queried: list[str] = []
        self._getaddrinfo: Callable[..., Any] = _socket.getaddrinfo
        self._released = threading.Event()

    def __call__(self, host: Any, port: Any, family: int = 0, kind: int = 0, proto: int = 0, flags: int = 0) -> Any:
        host = host if isinstance(host, str) else host.decode()
        if flags & socket.AI_NUMERICHOST or host[0].isdigit():
            return self._getaddrinfo(host, port, family, kind, proto, flags)
        self.queried.append(host)
        if host not in KNOWN:
            self._released.wait(WAIT_S)
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [row for known in KNOWN[host] for row in self._getaddrinfo(known, port, family, kind, proto, flags)]

    def release(self) -> None:
        self._released.set()
