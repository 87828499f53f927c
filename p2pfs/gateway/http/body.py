"""Reads the body of an HTTP request.

Only the hub waits for the client. Decoders never do, so one job in a thread can decrypt, unframe and hash all that has
arrived, straight into the buffer from which it goes to the node.
"""

import contextlib
import re
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple, Protocol
from wsgiref.types import WSGIEnvironment

from p2pfs.gateway.http import memory_admission
from p2pfs.gateway.http.parser import MAX_FIELDS, READ_BYTES, Head, RequestReader
from p2pfs.gateway.http.threads_and_buffers import SPOOL, compute, scratch
from p2pfs.net.framed_socket import RECORD_BYTES
from p2pfs.net.pacing.spool import Backlog

MAX_DRAIN_BYTES = 64 * 1024
"""Up to this much of an unread body is drained to keep the connection alive. With more, the connection is closed."""
FRAMING_BYTES = 64 * 1024
"""This much more than a piece is gathered, so that the piece is complete without its TLS records and chunk lines."""
STEP_BYTES = 256 * 1024
"""This much is still in the processor's cache when it is hashed."""
LINGER_SHARE, MAX_LINGER_S = 0.05, 2.0
"""A body of unknown length is gathered for this share of its age, by which its end may be noticed late."""
MAX_STEPS = 1024
"""Bounds the time that a job spends on a body of tiny chunks."""
_CHUNK = re.compile(rb"0*([0-9a-fA-F]{1,15})[ \t]*(?:;[\t -~\x80-\xff]*)?")
_TRAILER = re.compile(rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+:[\t -~\x80-\xff]*")


class Decoder(Protocol):
    """A body, or the content that is encoded in one."""

    @property
    def expected_bytes(self) -> int:
        """How many more bytes the client has announced."""

    def read_arrived(self, view: memoryview, /) -> int:
        """Fill the start of a view, and return the count: 0 at the end. Any thread may call this.

        Raises BlockingIOError if more has to arrive first. The call can then be repeated.
        """


class RawBody(NamedTuple):
    """A body of `size` bytes, which begins with `head` and continues on a socket."""

    head: bytes
    fd: int
    size: int


class Body:
    """A request body, used as `wsgi.input`."""

    def __init__(self, reader: RequestReader, head: Head) -> None:
        self._reader = reader
        self._is_chunked = "transfer-encoding" in head.fields
        self._remaining = int(head.fields.get("content-length") or 0)
        """The bytes remaining in the body, or in the current chunk."""
        self._is_in_chunk = False
        """Whether the next line is the empty one that ends a chunk."""
        self._trailer_fields: int | None = None
        """How many were read, once the last chunk has been."""
        self._started = time.monotonic()
        self._is_drained = False
        """Whether the last piece was all that had arrived."""
        self._ran_out_of_steps = False
        self.received = 0
        """The bytes read so far. Of a handover that failed, only those count that had arrived before it."""
        self.is_eof = not self._is_chunked and not self._remaining
        # HTTP/1.0 has no interim responses (RFC 9110, 10.1.1).
        self._expects_continue = head.version == "1.1" and head.fields.get("expect", "").lower() == "100-continue"
        self._is_abandoned = False
        self.confirm_sender: Callable[[], object] = bool
        """Raises if the sender has lost its rights. It can take as long as it likes, so uploads call this."""
        if self.is_eof:  # botocore 1.43 misreads its next response unless it gets 100 Continue for an empty body, too
            self._send_continue()

    def _send_continue(self) -> None:
        if self._expects_continue:
            self._expects_continue = False
            self._reader.send_continue()

    def read(self, size: int = -1, content: Decoder | None = None) -> bytes:
        """Like `piece`, but return a copy. A negative size reads everything."""
        if size < 0:
            return b"".join(iter(lambda: self.read(READ_BYTES, content), b""))
        if not size:
            return b""
        if self._remaining <= RECORD_BYTES and not self._is_chunked and not self._expects_continue:
            view = memoryview(bytearray(min(size, RECORD_BYTES)))  # a small body usually arrives with its head
            if (count := self._fill(content or self, view)) is not None:
                return bytes(view[:count])
            del view
        with self.piece(size, content or self) as data:
            return bytes(data)

    @contextlib.contextmanager
    def piece(self, size: int, content: Decoder) -> Iterator[memoryview]:
        """Wait for up to `size` bytes of this body's content, and lend them to the `with` block. The end is empty.

        Raises OSError for a truncated body, ValueError for malformed chunked encoding, and the errors of `content`.
        """
        self._send_continue()
        while True:
            arrived = 0 if self.is_eof else self._gather(size, content)
            with scratch(min(size, arrived + RECORD_BYTES)) as view:
                if (count := compute(len(view), self._fill, content, view)) is not None:
                    yield view[:count]
                    return
            del view
            self._reader.await_bytes(1)

    def _gather(self, size: int, content: Decoder) -> int:
        if self._ran_out_of_steps:  # more is queued already
            return self._reader.gather(0, 0)
        expected = max(self._remaining, content.expected_bytes) if self._is_chunked else self._remaining
        if self._is_chunked and self._is_drained and expected == self._remaining:  # any chunk may be the last
            self._reader.linger(size, min(MAX_LINGER_S, LINGER_SHARE * (time.monotonic() - self._started)))
        return self._reader.gather(min(self._remaining, size), min(expected, size + FRAMING_BYTES))

    def _fill(self, content: Decoder, view: memoryview) -> int | None:
        """Decode all that has arrived and fits. Return None if more has to arrive first."""
        done, self._is_drained, self._ran_out_of_steps = 0, False, False
        try:
            for _ in range(MAX_STEPS):
                done += (count := content.read_arrived(view[done : done + STEP_BYTES]))
                if not count or done == len(view):
                    break
            else:
                self._ran_out_of_steps = True
        except BlockingIOError:
            self._is_drained = bool(done)
            return done or None
        return done

    @property
    def expected_bytes(self) -> int:
        """See `Decoder.expected_bytes`."""
        return self._remaining

    def read_arrived(self, view: memoryview) -> int:
        """See `Decoder.read_arrived`."""
        while not self._remaining:
            if self.is_eof:
                return 0
            self._parse_line(self._reader.line())
        count = self._reader.read_arrived(view[: self._remaining])
        self._remaining -= count
        self.received += count
        self.is_eof = not self._remaining and not self._is_chunked
        return count

    def _parse_line(self, line: bytes) -> None:
        if self._trailer_fields is not None:
            if line and not _TRAILER.fullmatch(line):
                raise ValueError("invalid trailer field after the last chunk")
            if line and self._trailer_fields == MAX_FIELDS:
                raise ValueError(f"over {MAX_FIELDS} trailer fields")
            self._trailer_fields += 1
            self.is_eof = not line
        elif self._is_in_chunk:
            if line:
                raise ValueError("a chunk of the body exceeds its declared size")
            self._is_in_chunk = False
        elif match := _CHUNK.fullmatch(line):
            self._remaining, self._is_in_chunk = int(match[1], 16), True
            self._trailer_fields = None if self._remaining else 0
        else:
            raise ValueError("invalid chunked encoding")

    @contextlib.contextmanager
    def calling_while_idle(self, on_idle: Callable[[], object]) -> Iterator[None]:
        """In the `with` block, a read that waits for the client calls `on_idle` periodically."""
        def call() -> None:
            self._is_abandoned = True  # if it raises, the read ends at an unknown position
            on_idle()
            self._is_abandoned = False

        self._reader.on_idle = call
        try:
            yield
        finally:
            self._reader.on_idle = bool

    @property
    def can_hand_over(self) -> bool:
        """Whether another process can read the rest of the body from the socket."""
        return not self.is_eof and not self._is_chunked and self._reader.plain_fd is not None

    @contextlib.contextmanager
    def handed_over(self) -> Iterator[RawBody]:
        """Yield the rest of the body. The `with` block must have it read completely, or raise."""
        fd = self._reader.plain_fd
        assert fd is not None
        self._is_abandoned = True
        self._send_continue()
        head = self._reader.take_buffered(self._remaining)
        self.received += len(head)
        yield RawBody(head, fd, self._remaining)
        self.received += self._remaining - len(head)
        self._remaining, self.is_eof, self._is_abandoned = 0, True, False

    @property
    def can_drain(self) -> bool:
        """Whether the unread remainder is small enough to drain."""
        if self._is_abandoned or self._expects_continue or self._is_chunked:
            return self.is_eof and not self._is_abandoned
        return self._remaining <= MAX_DRAIN_BYTES

    def abandon(self) -> None:
        """Record that a read was interrupted. The end of the body is then unknown, so the connection must be closed."""
        self._is_abandoned = True


# --- bodies that are needed as a whole ------------------------------------------------------------------

SMALL_BYTES = 16 * 1024
"""A body up to this size is not worth a backlog."""


def gather(read: Callable[[int], bytes], size: int, on_arrival: Callable[[], object] = bool) -> bytes:
    """Call `read` until it returns nothing, or `size` bytes have arrived. Raises its errors, and Busy.

    What a slow client has sent so far waits in the spool.
    `on_arrival` may wait for memory. It is called before a body that is not small leaves the spool.
    """
    start = b""
    while len(start) < min(size, SMALL_BYTES):
        if not (piece := read(size - len(start))):
            return start
        start += piece
        del piece
    with contextlib.closing(Backlog(SPOOL)) as backlog:
        backlog.append(start)
        del start
        while len(backlog) < size and (piece := read(size - len(backlog))):
            backlog.append(piece)
            del piece
        on_arrival()
        return backlog.take(size)


def gather_document(environ: WSGIEnvironment, read: Callable[[int], bytes], size: int) -> bytes:
    """Like `gather`, for a request's body that will be parsed. It stays in the spool until it is the request's turn."""
    def take_turn() -> None:
        memory_admission.take_for_document(environ, environ["wsgi.input"].received)

    document = gather(read, size, take_turn)
    take_turn()
    return document
