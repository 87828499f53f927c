"""Reads the body of an upload from the HTTP client's own connection, which the gateway has passed to the node."""

from __future__ import annotations

import _socket
import contextlib
import socket
import time
from collections.abc import Sequence

from p2pfs import errors, green
from p2pfs.core.checksums import HASHES, Hash
from p2pfs.node.transfer.ingest import Ingest

STALL_S = 60.0
"""A client that sends nothing for this long has failed, as in the gateway."""
CHECK_S = 1.0
WAKE_BYTES = 256 * 1024
"""The hub waits until this much has arrived, so that a slow client costs few jobs."""


class SocketSource:
    """A stream of known size, and its checksums. Threads read and hash what has arrived; only the hub waits."""

    def __init__(self, ingest: Ingest, fd: int, head: bytes, size: int, algorithms: Sequence[str]) -> None:
        """The stream is `head`, and then what arrives at `fd`, which the caller closes. Raises ProtocolError."""
        if len(head) > size or not HASHES.keys() >= set(algorithms):
            raise errors.ProtocolError(f"SOCKET needs a size of at least its body's, and some of {', '.join(HASHES)}")
        self._ingest = ingest
        self._head = memoryview(head)
        self._remaining = size
        # On first use, an algorithm may import its library, which would stall the hub.
        self._hashes: dict[str, Hash] = ingest.local.run(lambda: {name: HASHES[name]() for name in algorithms})
        self._sock = _socket.socket(fileno=fd)  # not gevent's, which belongs to the hub
        self._is_drained = False

    @property
    def checksums(self) -> dict[str, str]:
        """The digests of the bytes so far, in hexadecimal."""
        return {name: it.digest().hex() for name, it in self._hashes.items()}

    def read_into(self, view: memoryview) -> int:
        """Read into `view` and return the count, or 0 at the end. Raises Interrupted, and the ingest's errors."""
        deadline = time.monotonic() + STALL_S
        try:
            while self._remaining:
                with view[: self._remaining] as wanted:
                    if self._is_drained:
                        self._await_data(len(wanted))
                    self._ingest.check()
                    count = self._ingest.local.run(self._receive, wanted)
                    self._is_drained = count < len(wanted)
                if count:
                    self._remaining -= count
                    return count
                if time.monotonic() > deadline:
                    raise TimeoutError("timed out")
        except OSError as error:
            raise errors.Interrupted(f"the body ended early, nothing was stored: {error}") from None
        return 0

    def _await_data(self, size: int) -> None:
        self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(size, WAKE_BYTES))
        green.await_readable(self._sock.fileno(), CHECK_S)

    def _receive(self, view: memoryview) -> int:
        """Read and hash what is available. Runs in a native thread."""
        done = min(len(view), len(self._head))
        view[:done], self._head = self._head[:done], self._head[done:]
        hashed = 0
        while True:
            with contextlib.suppress(BlockingIOError):
                if done < len(view):
                    if not (count := self._sock.recv_into(view[done:], 0, socket.MSG_DONTWAIT)):
                        raise ConnectionError("the client disconnected while sending the body")
                    done += count
            if done == hashed:
                return done
            for it in self._hashes.values():
                it.update(view[hashed:done])
            hashed = done

    def close(self) -> None:
        """Leave the connection as it was, for the gateway's next request."""
        with contextlib.suppress(OSError):
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
        self._sock.detach()
