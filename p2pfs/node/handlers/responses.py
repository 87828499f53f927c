"""Sends the kinds of responses that several verbs have in common: rows, content and the audit's progress."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable
from contextlib import ExitStack, closing
from stat import S_ISSOCK
from typing import Any

from p2pfs import green
from p2pfs.core.protocol import wire
from p2pfs.crypt.encrypted_content import Decryption, EncryptedContent
from p2pfs.net.partial_send import send_partial_in
from p2pfs.net.server import Session
from p2pfs.node.repair.audit_report import AuditRequest
from p2pfs.node.services import Services
from p2pfs.node.transfer.progress import Work, report_progress
from p2pfs.node.transfer.reader import Chunks

AUDIT_POLL_S = 0.2
FLUSH_INTERVAL_S = 0.5
"""How often a long-running request sends a part to show that it is making progress."""
FLUSH_BYTES = 64 * 1024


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
            "phase": audit.phase or "repair", "done": audit.done, "total": audit.total,
            "fetched_bytes": audit.resync.fetched_bytes, "left_bytes": audit.counts.missing_bytes,
        }


def plaintext(services: Services, session: Session, content: EncryptedContent, start: int, stop: int) -> Chunks:
    """Yield a range of the plaintext. Each chunk is authenticated, and valid until the next. Raises Corrupt."""
    def read(offset: int, length: int) -> Chunks:
        chunks = services.reader.stream(content.cid, offset, offset + length, session.quota_key)
        return reads.enter_context(closing(chunks))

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


def send_parts(session: Session, chunks: Iterable[memoryview]) -> int:
    """Send chunks as parts, and return their total length."""
    sent = 0
    for chunk in chunks:
        for start in range(0, len(chunk), wire.MAX_PART):
            session.part(chunk[start : start + wire.MAX_PART])
        sent += len(chunk)
    return sent


def send_directly(services: Services, session: Session, chunks: Chunks, length: int) -> None:
    """Write `length` bytes to the socket that came with the request, and respond as POUR does."""
    sent, is_gone, work = 0, False, Work()
    # Close the socket before responding: the gateway can only reset the connection if it holds the last descriptor.
    with socket.socket(fileno=session.take_descriptor(S_ISSOCK, "a connection")) as client, closing(chunks), \
            report_progress(session, lambda: {"bytes": sent, "size": length}, work.fail):
        for chunk in chunks:
            work.check()
            try:
                accepted = send_partial_in(services.send_threads.run, client, chunk)
            except OSError:
                is_gone = True
                break
            sent += accepted
            if accepted < len(chunk):
                break
    session.traffic.sent_bytes += sent
    session.reply(wire.dump_json({"sent": sent, "is_gone": is_gone}))
