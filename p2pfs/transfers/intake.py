"""Reads what a client uploads, and holds nothing scarce while it waits for that client."""

import _socket
import contextlib
import functools
import socket
import time
from collections.abc import Collection, Iterator
from typing import Protocol

from p2pfs import errors
from p2pfs.content.ingest import Ingest
from p2pfs.disks.buffers import Buffers
from p2pfs.formats.checksums import HASHES, Hash
from p2pfs.net.pacing.hold_timeout import CHECK_S, HoldTimeout, coalesced
from p2pfs.net.pacing.receiving import WAKE_BYTES, Inflow
from p2pfs.net.pacing.spool import Backlog, Spool

SCRATCH_BYTES = 256 * 1024


class Source(Protocol):
    """A stream from a client."""

    @property
    def is_eof(self) -> bool:
        """Whether all of it was read."""

    def read_arrived(self, view: memoryview) -> int:
        """Read what has arrived, without waiting for the client, and return its length."""

    def wait(self, size: int, seconds: float) -> bool:
        """Wait until more has arrived, ideally `size` bytes. Return False after `seconds`. Raises after a stall."""


class BytesSource:
    """A stream that has arrived completely."""

    def __init__(self, data: bytes) -> None:
        self._rest = memoryview(data)
        self.is_eof = False

    def read_arrived(self, view: memoryview) -> int:
        """See `Source.read_arrived`."""
        count = min(len(view), len(self._rest))
        view[:count], self._rest = self._rest[:count], self._rest[count:]
        self.is_eof = not self._rest
        return count

    def wait(self, size: int, seconds: float) -> bool:
        """See `Source.wait`."""
        return True


class PiecesSource:
    """A stream of stored content, which no client can hold up. Each piece is valid until the next."""

    def __init__(self, pieces: Iterator[memoryview]) -> None:
        self._pieces, self._rest = pieces, memoryview(b"")
        self.is_eof = False

    def read_arrived(self, view: memoryview) -> int:
        """See `Source.read_arrived`."""
        done = 0
        while done < len(view) and not self.is_eof:
            count = min(len(view) - done, len(self._rest))
            view[done : done + count], self._rest = self._rest[:count], self._rest[count:]
            done += count
            if not self._rest:
                piece = next(self._pieces, None)
                self._rest, self.is_eof = piece or memoryview(b""), piece is None
        return done

    def wait(self, size: int, seconds: float) -> bool:
        """See `Source.wait`."""
        return True


class Intake:
    """The reading side of one upload. Its methods raise the errors of the source and the ingest, and Busy."""

    def __init__(self, buffers: Buffers, spool: Spool, ingest: Ingest | None = None) -> None:
        self.buffers = buffers
        self.ingest = ingest
        """Is parked while the client pauses."""
        self.is_waiting = False
        self._spool = spool
        self._hold_timeout = HoldTimeout()

    @contextlib.contextmanager
    def backlog(self) -> Iterator[Backlog]:
        """Provide a place for the start of a leaf, whose rest has not arrived."""
        with contextlib.closing(Backlog(self._spool)) as backlog:
            yield backlog

    def fill(self, source: Source, view: memoryview) -> int:
        """Read into a buffer for as long as the client keeps up, and return the count."""
        done = 0
        self._hold_timeout.renew()
        while (done := done + source.read_arrived(view[done:])) < len(view) and not source.is_eof:
            await_rest = functools.partial(source.wait, len(view) - done)
            if not self._hold_timeout.wait(await_rest, self.buffers.is_contended):
                break
        return done

    def wait(self, source: Source, size: int) -> None:
        """Wait until more has arrived, ideally `size` bytes. The caller must hold no buffer."""
        start, self.is_waiting = time.monotonic(), True
        try:
            while not source.wait(size, (self.ingest and self.ingest.park(self._spool)) or coalesced(CHECK_S)):
                if self.ingest is not None:
                    self.ingest.check()
        finally:
            self.is_waiting = False
        self._hold_timeout.record_wait(time.monotonic() - start)

    def read(self, source: Source, size: int) -> bytes:
        """Read up to a block's size. The result is shorter than `size` only at the end."""
        with self.backlog() as arrived:
            while wanted := min(size - len(arrived), SCRATCH_BYTES):
                scratch = memoryview(bytearray(wanted))
                count = source.read_arrived(scratch)
                arrived.append(scratch[:count])
                del scratch
                if source.is_eof:
                    break
                if count < wanted:
                    self.wait(source, wanted - count)
            return arrived.take(size)


# --- a client's socket --------------------------------------------------------------------------------
# Reads the body of an upload from the HTTP client's own connection, which the gateway has passed to the node.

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
