"""Handles the reads of encrypted objects. The node decrypts for its gateway, and other clients get the object's key."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from p2pfs import errors
from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta import seals
from p2pfs.core.protocol import wire
from p2pfs.core.protocol.wire import Line
from p2pfs.crypt.encrypted_content import Decryption, EncryptedContent, Headers
from p2pfs.net.server import Session
from p2pfs.node.handlers.read_requests import describe, find, pour, send_parts
from p2pfs.node.handlers.services import Services

_headers: Headers = {}


def content_of(services: Services, value: dict[str, Any]) -> EncryptedContent:
    """Return the content of a row whose key the cluster holds. Raises what `MasterKeys.unwrap` raises."""
    parts = value.get("parts") or [seals.plain_size(value)]
    return EncryptedContent.of(CID.parse(value["cid"]), parts, services.master_keys.unwrap(value["seal"]))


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
    session.reply(wire.dump_json({"sent": send_parts(session, _plaintext(services, session, line, session.body()))}))


def pour_plain(services: Services, session: Session, line: Line) -> None:
    """POURPLAIN: like POUR, for the plaintext of encrypted content."""
    pour(services, session, _plaintext(services, session, line, session.body()), line.args[1])


def _plaintext(services: Services, session: Session, line: Line, body: bytes) -> Iterator[memoryview]:
    # As a generator, it raises only after `pour` has taken the descriptor.
    content, (offset, length) = EncryptedContent.from_wire(wire.parse_json(body, dict), _headers), line.args
    session.title = str(content.cid)

    def read(start: int, count: int) -> Iterator[memoryview]:
        return services.reader.stream(content.cid, start, start + count, session.quota_key)

    def run(job: Decryption, out: memoryview) -> memoryview:
        # A small segment takes less time than starting a job.
        return job(out) if len(job.ciphertext) <= wire.MAX_SMALL else services.send_threads.run(job, out)

    yield from content.decrypt(read, offset, offset + length, run)
