"""Handles the verbs that send stored content, such as READ, FETCH and EXPORT.

The node decrypts an encrypted object for its gateway, and other clients get the object's key.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing, suppress
from functools import cache, partial
from typing import Any

from p2pfs import errors
from p2pfs.buckets.encryption import is_managed
from p2pfs.buckets.master_keys.object_keys import content_of
from p2pfs.content.progress import report_progress
from p2pfs.content.reading.file_download import FileDownload
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.content.reading.reader import CarExport, Chunks
from p2pfs.formats.crypt.encrypted_content import EncryptedContent, Headers
from p2pfs.formats.ipld.cid import CID
from p2pfs.net.server import Session
from p2pfs.node.handlers.requests import find, find_plain
from p2pfs.node.handlers.responses import Read, decode_head, plaintext, reply_paced, send_directly, send_parts
from p2pfs.node.services import Services
from p2pfs.protocol import block_batch, wire
from p2pfs.protocol.wire import Line

_headers: Headers = {}


def read(services: Services, session: Session, line: Line) -> None:
    """READ: stream a byte range of a file, block by block."""
    resolved = find_plain(services, line)
    _, offset, length = line.args
    stop = sys.maxsize if length is None else offset + length
    size = None if resolved.cid.is_leaf else services.reader.file_size(resolved.cid)

    def leaf(sent: int, ahead: ReadAhead) -> Chunks:
        nonlocal size  # only reading a leaf gives its size
        with closing(services.reader.in_order([resolved.cid], ahead)) as blocks:
            for _, data in blocks:
                size = len(data)
                yield data[offset + sent : stop]

    if size is None:
        sent = send_parts(services, session, leaf)
    else:
        start, stop = min(offset, size), min(stop, size)
        sent = send_parts(services, session, partial(_range, services, resolved.cid, start, stop), stop - start)
    session.reply(wire.dump_json({"cid": str(resolved.cid), "size": size, "sent": sent}))


def _range(services: Services, cid: CID, start: int, stop: int, sent: int, ahead: ReadAhead) -> Chunks:
    return services.reader.stream(cid, start + sent, stop, ahead)


def read_batch(services: Services, session: Session, line: Line) -> None:
    """READS: return single-block small files from any node, except those that `SmallReader.read` omits."""
    cids = block_batch.unpack_cids(session.body(), block_batch.MAX_BLOCKS_PER_BATCH)
    reply_paced(services, session, lambda scratch: block_batch.pack(services.small_reader.read(cids, scratch)))


def fetch(services: Services, session: Session, line: Line) -> None:
    """FETCH: make the file behind the passed descriptor equal to the stored file."""
    fd = session.take_descriptor()
    transfer = FileDownload()
    try:
        resolved = find_plain(services, line)
        with report_progress(session, lambda: {"bytes": transfer.bytes, "size": transfer.size}, transfer.fail):
            services.reader.fetch_into(resolved.cid, fd, transfer)
    finally:
        os.close(fd)
    session.reply(wire.dump_json({"cid": str(resolved.cid), "size": transfer.size, "kept_bytes": transfer.kept_bytes}))


def stream_to_socket(services: Services, session: Session, line: Line) -> None:
    """POUR: write a byte range of a file directly to an HTTP client's socket, bypassing the gateway process.

    The response is `{sent, is_gone}`. POURHEAD has the head of the HTTP response as its body.
    """
    _, offset, length = line.args
    head = b"" if line.verb.max_body is None else session.body()
    resolve = cache(lambda: find_plain(services, line).cid)  # it may raise only after the descriptor was taken

    def chunks(sent: int, ahead: ReadAhead) -> Chunks:
        return _range(services, resolve(), offset, offset + length, sent, ahead)

    send_directly(services, session, chunks, length, head)


def block(services: Services, session: Session, line: Line) -> None:
    """BLOCK: return a verified block from any node."""
    services.stripes.loader.reads.note_read(line.args[0])  # a mount begins with the root of a pinned directory
    reply_paced(services, session, lambda view: bytes(view[: services.reader.block(line.args[0], view)]))


def export(services: Services, session: Session, line: Line) -> None:
    """EXPORT: stream a DAG as a CAR file."""
    resolved = find_plain(services, line, allows_sse_c=True)
    car = CarExport(services.reader, resolved.cid)

    def chunks(sent: int, ahead: ReadAhead) -> Chunks:
        with closing(car.read(sent, ahead)) as pieces:
            for piece in pieces:
                yield piece
                car.release(session.sent_bytes)

    send_parts(services, session, chunks)
    end = {"cid": str(resolved.cid), "blocks": car.blocks, "encrypted": resolved.encrypted is not None}
    session.reply(wire.dump_json(end))


def object_key(services: Services, session: Session, line: Line) -> None:
    """OBJECTKEY: return an encrypted object's CID, key and part sizes, with which the caller reads its plaintext."""
    obj = find(services, line).encrypted
    if obj is None:
        raise errors.Refused(f"{line.args[0][:200]!r} is not an encrypted object; if it was just replaced, try again")
    if not is_managed(obj.encryption):
        raise errors.Encrypted(f"{line.args[0][:200]!r} is encrypted with SSE-C; get it with an S3 client and its key")
    session.reply(wire.dump_json(content_of(services.master_keys, obj).to_wire()))


def read_plain(services: Services, session: Session, line: Line) -> None:
    """READPLAIN: like READ, for the plaintext of encrypted content."""
    sent = send_parts(services, session, _plain_reader(services, session, line, session.body()), line.args[1])
    session.reply(wire.dump_json({"sent": sent}))


def send_plain_directly(services: Services, session: Session, line: Line) -> None:
    """POURPLAIN: like POUR, for the plaintext of encrypted content. With a `head`, it is like POURHEAD."""
    body, head = session.body(), b""
    with suppress(errors.ProtocolError):  # reading raises it, once the descriptor is taken
        head = _parse_plain_request(body)[1]
    send_directly(services, session, _plain_reader(services, session, line, body), line.args[1], head)


def _parse_plain_request(body: bytes) -> tuple[dict[str, Any], bytes]:
    fields = wire.parse_json(body, dict)
    return fields, decode_head(fields.get("head", ""))


def _plain_reader(services: Services, session: Session, line: Line, body: bytes) -> Read:
    offset, length = line.args

    @cache  # it may raise only after `send_directly` has taken the descriptor
    def parse() -> EncryptedContent:
        content = EncryptedContent.from_wire(_parse_plain_request(body)[0], _headers)
        session.title = str(content.cid)
        return content

    return lambda sent, ahead: plaintext(services, session, parse(), offset + sent, offset + length, ahead)
