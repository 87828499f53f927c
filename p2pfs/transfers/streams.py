"""Moves content and rows between the node and a client, at the client's pace."""

import socket
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from stat import S_ISSOCK

from xxhash import xxh3_64_intdigest

from p2pfs import errors, green
from p2pfs.content.ingest import Ingest
from p2pfs.content.progress import Work, report_progress
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.content.reading.reader import Reader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.disks.buffers import BufferPool
from p2pfs.formats.crypt.encrypted_content import Decryption, EncryptedContent
from p2pfs.net.handler_session import REPLIED, Replied
from p2pfs.net.pacing.sending import Chunks, Content, PacedSender
from p2pfs.net.pacing.spool import Spool
from p2pfs.net.server import Session
from p2pfs.net.socket_sink import SocketSink
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Progress
from p2pfs.transfers.intake import Intake
from p2pfs.transfers.verbs import Sent

FLUSH_INTERVAL_S = 0.5
"""How often a long-running request sends a part to show that it is making progress."""
FLUSH_BYTES = 64 * 1024
Read = Callable[[int, ReadAhead], Chunks]
"""Yields content from an offset. It is called again each time that a slow client has caught up."""


@dataclass
class Streams:
    """Gives requests their share of the buffers, and spools what a slow client is not ready for."""

    paced_buffers: BufferPool
    spool: Spool
    send_threads: green.NativePool
    stripes: StripeStore
    reader: Reader

    def plaintext(
        self, session: Session, content: EncryptedContent, start: int, stop: int,
        ahead: ReadAhead | None = None,
    ) -> Chunks:
        """Yield a range of the plaintext. Each chunk is authenticated, and valid until the next. Raises Corrupt."""
        ahead = ahead or self.reader.read_ahead(session.quota_key)
        self.stripes.loader.reads.note_read(content.cid)

        def read(offset: int, length: int) -> Chunks:
            return reads.enter_context(closing(self.reader.stream(content.cid, offset, offset + length, ahead)))

        def run(job: Decryption, out: memoryview) -> memoryview:
            # A small segment takes less time than starting a job.
            return job(out) if len(job.ciphertext) <= wire.MAX_SMALL else self.send_threads.run(job, out)

        with ExitStack() as reads:  # or a traceback would keep their buffers from the pool
            yield from content.decrypt(read, start, stop, run)

    def send_parts(self, session: Session, read: Read, length: int | None = None) -> int:
        """Send content as parts at the client's pace, and return its length. With `length`, the end takes no read."""
        sender = PacedSender(session, self.spool)
        with _stall_as_error(session):
            sender.send(_Blocks(self, session, read, length))
            if sender.has_waited:  # the final line would get less time than the content
                sender.await_room()
        return sender.sent

    def reply_paced(self, session: Session, make: Callable[[memoryview], bytes]) -> bytes | Replied:
        """Respond with a body that may be large. `make` builds it with the help of a buffer, which is then given back.

        It is called again if the spool could not keep the body for a slow client.
        """
        def build() -> bytes:
            with self.paced_buffers.share_for(session.quota_key).buffer() as scratch:
                return make(scratch)

        unsent = [build()]
        if (length := len(unsent[0])) <= wire.MAX_SMALL:
            return unsent.pop()
        checksum = xxh3_64_intdigest(unsent[0])

        def read(offset: int) -> Chunks:
            if unsent:
                yield unsent.pop()
            elif xxh3_64_intdigest(body := build()) == checksum:
                yield memoryview(body)[offset:]
            else:
                raise errors.Busy("the response could not be kept for a slow client; try again")

        session.begin_reply(length)
        with _stall_as_error(session):
            PacedSender(session, self.spool).send(Content(read, length))
        return REPLIED

    def send_directly(self, session: Session, read: Read, length: int, head: bytes = b"") -> Sent:
        """Write `length` bytes to the socket that came with the request.

        A `head` goes first, once content is at hand. An error is then part of the response, which says what was sent.
        """
        is_gone, failure, work = False, "", Work()
        # Close the socket before responding: the gateway can only reset the connection if it holds the last descriptor.
        with socket.socket(fileno=session.take_descriptor(S_ISSOCK, "a connection")) as client:
            sender = PacedSender(SocketSink(client, self.send_threads.run), self.spool, work.check)
            session.is_paused = lambda: sender.is_waiting
            with report_progress(session, lambda: Progress(max(0, sender.sent - len(head)), length), work.fail):
                try:
                    sender.send(_Blocks(self, session, read, length, head))
                except OSError:
                    is_gone = True
                except errors.P2pfsError as error:
                    if not head:
                        raise
                    failure = str(error) or error.token
        session.traffic.sent_bytes += max(0, sender.sent - len(head))
        return Sent(sender.sent, is_gone, failure)

    def new_intake(self, session: Session, ingest: Ingest | None = None) -> Intake:
        """Create the reading side of a client's upload. Raises Busy if the node is overloaded."""
        self.paced_buffers.refuse_overload()
        intake = Intake(self.paced_buffers.share_for(session.quota_key), self.spool, ingest)
        session.is_paused = lambda: intake.is_waiting
        return intake


def send_rows(session: Session, rows: Iterable[object]) -> None:
    """Send rows as JSON lines, batched into parts. A part is flushed when it is full or half a second old."""
    pending: list[bytes] = []
    size, last = 0, time.monotonic()
    for row in rows:
        pending.append(wire.encode_body(row) + b"\n")
        size += len(pending[-1])
        if size >= FLUSH_BYTES or time.monotonic() - last >= FLUSH_INTERVAL_S:
            session.part(b"".join(pending))
            pending, size, last = [], 0, time.monotonic()
            green.sleep(0)
    if pending:
        session.part(b"".join(pending))


class _Blocks(Content):
    """Content that is read from blocks."""

    def __init__(self, streams: Streams, session: Session, read: Read, length: int | None, head: bytes = b"") -> None:
        self._ahead = ahead = streams.reader.read_ahead(session.quota_key, streams.spool, length)
        super().__init__(partial(_after_head, head, read, ahead), None if length is None else len(head) + length)

    def is_contended(self) -> bool:
        """See `Content.is_contended`."""
        return self._ahead.buffers.is_contended()

    def stop_prefetch(self) -> bool:
        """See `Content.stop_prefetch`."""
        return self._ahead.stop()


@contextmanager
def _stall_as_error(session: Session) -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        session.stream.is_gone = True
        raise errors.DeadlinePassed(f"{session.stream.peer_name} did not read what was sent to it in time") from None


def _after_head(head: bytes, read: Read, ahead: ReadAhead, sent: int) -> Chunks:
    rest = head[sent:]
    with closing(read(max(0, sent - len(head)), ahead)) as chunks:
        for chunk in chunks:
            if rest:
                yield rest
                rest = b""
            yield chunk


def decode_head(text: str) -> bytes:
    """Return the bytes of a head that came in JSON, one for each character. Raises ProtocolError."""
    try:
        return text.encode("latin-1")
    except UnicodeEncodeError:
        raise errors.ProtocolError("the head of a response must be text in Latin-1") from None
