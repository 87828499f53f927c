"""Handles the reads of encrypted objects. The node decrypts for its gateway, and other clients get the object's key."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import Any

from p2pfs import errors
from p2pfs.core.buckets import seals
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.crypt.encrypted_content import Decryption, EncryptedContent, Headers
from p2pfs.net.server import Session
from p2pfs.node.handlers.read_requests import describe, find, send_directly, send_parts
from p2pfs.node.handlers.services import Services
from p2pfs.node.transfer.reader import Chunks

_headers: Headers = {}


def content_of(services: Services, value: dict[str, Any]) -> EncryptedContent:
    """Return the content of a row whose key the cluster holds. Raises what `MasterKeys.unwrap` raises."""
    return EncryptedContent.of_row(value, services.master_keys.unwrap(value["seal"]))


def object_key(services: Services, session: Session, line: Line) -> None:
    """OBJECTKEY: return an encrypted object's CID, key and part sizes, with which the caller reads its plaintext."""
    value = find(services, line).encrypted
    if value is None:
        raise errors.Refused(f"{line.args[0][:200]!r} is not an encrypted object; if it was just replaced, try again")
    if not seals.is_managed(value["seal"]):
        raise errors.Encrypted(f"{line.args[0][:200]!r} is encrypted with SSE-C; get it with an S3 client and its key")
    session.reply(wire.dump_json(content_of(services, value).to_wire()))


def stat_object(services: Services, session: Session, line: Line) -> None:
    """STATOBJECT: like STAT, for a caller who knows that the CID of an encrypted object gives ciphertext."""
    resolved = find(services, line)
    row = describe(services, resolved)
    if (value := resolved.encrypted) is not None:
        size = seals.plain_size(value)
        row |= {"size": size, "total_size": size, "encryption": seals.mode(value["seal"])}
    session.reply(wire.dump_json(row))


def read_plain(services: Services, session: Session, line: Line) -> None:
    """READPLAIN: like READ, for the plaintext of encrypted content."""
    with closing(_requested(services, session, line, session.body())) as chunks:
        sent = send_parts(session, chunks)
    session.reply(wire.dump_json({"sent": sent}))


def send_plain_directly(services: Services, session: Session, line: Line) -> None:
    """POURPLAIN: like POUR, for the plaintext of encrypted content."""
    send_directly(services, session, _requested(services, session, line, session.body()), line.args[1])


def _requested(services: Services, session: Session, line: Line, body: bytes) -> Chunks:
    # As a generator, it raises only after `send_directly` has taken the descriptor.
    content, (offset, length) = EncryptedContent.from_wire(wire.parse_json(body, dict), _headers), line.args
    session.title = str(content.cid)
    yield from plaintext(services, session, content, offset, offset + length)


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
