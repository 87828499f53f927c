"""Sends the kinds of responses that several verbs have in common: rows, content and the audit's progress."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from stat import S_ISSOCK
from typing import Any

from xxhash import xxh3_64_intdigest

from p2pfs import errors, green
from p2pfs.content.progress import Work, report_progress
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.formats.crypt.encrypted_content import Decryption, EncryptedContent
from p2pfs.net.pacing.sending import Chunks, Content, PacedSender
from p2pfs.net.server import Session
from p2pfs.net.socket_sink import SocketSink
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.repair.audit.audit_report import AuditRequest

AUDIT_POLL_S = 0.2
FLUSH_INTERVAL_S = 0.5
"""How often a long-running request sends a part to show that it is making progress."""
FLUSH_BYTES = 64 * 1024

Read = Callable[[int, ReadAhead], Chunks]
"""Yields content from an offset. It is called again each time that a slow client has caught up."""


class AuditWaiter(Work):
    """Waits for the audit on behalf of a client. A disconnect ends the wait, but not the audit."""

    def __init__(self, services: Services) -> None:
        super().__init__()
        self._audit = services.audit

    def wait_for_pass(self, request: AuditRequest) -> None:
        """Block until the requested audit pass has finished."""
        while not request.done.wait(AUDIT_POLL_S):
            self.check()

    def wait_for_repair(self) -> None:
        """Block until resync has fetched everything it currently can."""
        while not self._audit.resync.is_idle:
            green.sleep(AUDIT_POLL_S)
            self.check()

    def progress(self) -> dict[str, Any]:
        """Return the body of a progress PART."""
        audit = self._audit
        return {
            "phase": audit.passes.phase or "repair", "done": audit.passes.done, "total": audit.passes.total,
            "fetched_bytes": audit.resync.fetched_bytes, "left_bytes": audit.diff.counts.missing_bytes,
        }


def plaintext(
    services: Services, session: Session, content: EncryptedContent, start: int, stop: int,
    ahead: ReadAhead | None = None,
) -> Chunks:
    """Yield a range of the plaintext. Each chunk is authenticated, and valid until the next. Raises Corrupt."""
    ahead = ahead or services.reader.read_ahead(session.quota_key)
    services.stripes.loader.reads.note_read(content.cid)

    def read(offset: int, length: int) -> Chunks:
        return reads.enter_context(closing(services.reader.stream(content.cid, offset, offset + length, ahead)))

    def run(job: Decryption, out: memoryview) -> memoryview:
        # A small segment takes less time than starting a job.
        return job(out) if len(job.ciphertext) <= wire.MAX_SMALL else services.send_threads.run(job, out)

    with ExitStack() as reads:  # or a traceback would keep their buffers from the pool
        yield from content.decrypt(read, start, stop, run)


def send_rows(session: Session, rows: Iterable[dict[str, Any]]) -> None:
    """Send rows as JSON lines, batched into parts. A part is flushed when it is full or half a second old."""
    pending: list[bytes] = []
    size, last = 0, time.monotonic()
    for row in rows:
        pending.append(wire.dump_json(row) + b"\n")
        size += len(pending[-1])
        if size >= FLUSH_BYTES or time.monotonic() - last >= FLUSH_INTERVAL_S:
            session.part(b"".join(pending))
            pending, size, last = [], 0, time.monotonic()
            green.sleep(0)
    if pending:
        session.part(b"".join(pending))


class _Blocks(Content):
    """Content that is read from blocks."""

    def __init__(self, services: Services, session: Session, read: Read, length: int | None, head: bytes = b"") -> None:
        self._ahead = ahead = services.reader.read_ahead(session.quota_key, services.spool, length)
        super().__init__(partial(_after_head, head, read, ahead), None if length is None else len(head) + length)

    def is_contended(self) -> bool:
        """See `Content.is_contended`."""
        return self._ahead.buffers.is_contended()

    def stop_prefetch(self) -> bool:
        """See `Content.stop_prefetch`."""
        return self._ahead.stop()


def send_parts(services: Services, session: Session, read: Read, length: int | None = None) -> int:
    """Send content as parts at the client's pace, and return its length. With `length`, the end takes no read."""
    sender = PacedSender(session, services.spool)
    with _stall_as_error(session):
        sender.send(_Blocks(services, session, read, length))
        if sender.has_waited:  # the final line would get less time than the content
            sender.await_room()
    return sender.sent


def reply_paced(services: Services, session: Session, make: Callable[[memoryview], bytes]) -> None:
    """Respond with a body that may be large. `make` builds it with the help of a buffer, which is then given back.

    It is called again if the spool could not keep the body for a slow client.
    """
    def build() -> bytes:
        with services.paced_buffers.share_for(session.quota_key).buffer() as scratch:
            return make(scratch)

    unsent = [build()]
    if (length := len(unsent[0])) <= wire.MAX_SMALL:
        session.reply(unsent.pop())
        return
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
        PacedSender(session, services.spool).send(Content(read, length))


@contextmanager
def _stall_as_error(session: Session) -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        session.stream.is_gone = True
        raise errors.DeadlinePassed(f"{session.stream.peer_name} did not read what was sent to it in time") from None


def decode_head(text: object) -> bytes:
    """Return the bytes of a head that came in JSON, one for each character. Raises ProtocolError."""
    if not isinstance(text, str) or (not text.isascii() and max(text) > "\xff"):
        raise errors.ProtocolError("the head of a response must be text in Latin-1")
    return text.encode("latin-1")


def _after_head(head: bytes, read: Read, ahead: ReadAhead, sent: int) -> Chunks:
    rest = head[sent:]
    with closing(read(max(0, sent - len(head)), ahead)) as chunks:
        for chunk in chunks:
            if rest:
                yield rest
                rest = b""
            yield chunk


def send_directly(services: Services, session: Session, read: Read, length: int, head: bytes = b"") -> None:
    """Write `length` bytes to the socket that came with the request, and respond as POUR does.

    A `head` goes first, once content is at hand. An error is then part of the response, which says what was sent.
    """
    end: dict[str, Any] = {"is_gone": False}
    work = Work()
    # Close the socket before responding: the gateway can only reset the connection if it holds the last descriptor.
    with socket.socket(fileno=session.take_descriptor(S_ISSOCK, "a connection")) as client:
        sender = PacedSender(SocketSink(client, services.send_threads.run), services.spool, work.check)
        session.is_paused = lambda: sender.is_waiting
        with report_progress(session, lambda: {"bytes": max(0, sender.sent - len(head)), "size": length}, work.fail):
            try:
                sender.send(_Blocks(services, session, read, length, head))
            except OSError:
                end["is_gone"] = True
            except errors.P2pfsError as error:
                if not head:
                    raise
                end["error"] = str(error) or error.token
    session.traffic.sent_bytes += max(0, sender.sent - len(head))
    session.reply(wire.dump_json({"sent": sender.sent, **end}))
