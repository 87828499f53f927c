"""Reads the body of an upload from the HTTP client's own connection, which the gateway has passed to the node."""

from __future__ import annotations

import _socket
import contextlib
import socket
from collections.abc import Collection, Iterator

from p2pfs import errors
from p2pfs.core.checksums import HASHES, Hash
from p2pfs.node.transfer.ingest import Ingest
from p2pfs.pacing.receiving import WAKE_BYTES, Inflow


class SocketSource:
    """A stream of known size, and its checksums. Threads read and hash what has arrived; only the hub waits."""

    def __init__(self, ingest: Ingest, fd: int, head: bytes, size: int, algorithms: Collection[str]) -> None:
        """The stream is `head`, and then what arrives at `fd`, which the caller closes. Raises ProtocolError."""
        if len(head) > size or not HASHES.keys() >= set(algorithms):
            raise errors.ProtocolError(f"SOCKET needs a size of at least its body's, and some of {', '.join(HASHES)}")
        self._ingest = ingest
        self._head = memoryview(head)
        self._remaining = size
        # On first use, an algorithm may import its library, which would stall the hub.
        self._hashes: dict[str, Hash] = ingest.local.run(lambda: {name: HASHES[name]() for name in algorithms})
        self._sock = _socket.socket(fileno=fd)  # not gevent's, which belongs to the hub
        self._inflow = Inflow(self._sock)

    @property
    def checksums(self) -> dict[str, str]:
        """The digests of the bytes so far, in hexadecimal."""
        return {name: it.digest().hex() for name, it in self._hashes.items()}

    @property
    def is_eof(self) -> bool:
        """See `Source.is_eof`."""
        return not self._remaining

    def read_arrived(self, view: memoryview) -> int:
        """See `Source.read_arrived`. Raises Interrupted, and the ingest's errors."""
        self._ingest.check()
        with view[: self._remaining] as wanted, _as_interrupted():
            count = self._ingest.local.run(self._receive, wanted)
        if count:
            self._remaining -= count
            self._inflow.count(count)
        return count

    def wait(self, size: int, seconds: float) -> bool:
        """See `Source.wait`. Raises Interrupted."""
        with _as_interrupted():
            return self._inflow.wait(min(size, self._remaining, WAKE_BYTES), seconds)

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
        """Leave the connection open, for the gateway's next request."""
        self._sock.detach()


@contextlib.contextmanager
def _as_interrupted() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise errors.Interrupted(f"the body ended early, nothing was stored: {error}") from None
