"""Handles the reads of encrypted objects. The node decrypts for its gateway, and other clients get the object's key."""

from __future__ import annotations

from contextlib import closing

from p2pfs import errors
from p2pfs.core.buckets import seals
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.crypt.encrypted_content import EncryptedContent, Headers
from p2pfs.net.server import Session
from p2pfs.node.buckets.encryption import content_of
from p2pfs.node.handlers.requests import find
from p2pfs.node.handlers.responses import plaintext, send_directly, send_parts
from p2pfs.node.services import Services
from p2pfs.node.transfer.reader import Chunks

_headers: Headers = {}


def object_key(services: Services, session: Session, line: Line) -> None:
    """OBJECTKEY: return an encrypted object's CID, key and part sizes, with which the caller reads its plaintext."""
    value = find(services, line).encrypted
    if value is None:
        raise errors.Refused(f"{line.args[0][:200]!r} is not an encrypted object; if it was just replaced, try again")
    if not seals.is_managed(value["seal"]):
        raise errors.Encrypted(f"{line.args[0][:200]!r} is encrypted with SSE-C; get it with an S3 client and its key")
    session.reply(wire.dump_json(content_of(services.master_keys, value).to_wire()))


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
