"""Handles the verbs that send stored content, such as READ, FETCH and EXPORT.

The node decrypts an encrypted object for its gateway, and other clients get the object's key.
"""

from __future__ import annotations

import os
import sys
from contextlib import closing

from p2pfs import errors
from p2pfs.core.buckets.encryption import is_managed
from p2pfs.core.protocol import block_batch, wire
from p2pfs.core.protocol.wire import Line
from p2pfs.crypt.encrypted_content import EncryptedContent, Headers
from p2pfs.net.server import Session
from p2pfs.node.buckets.encryption import content_of
from p2pfs.node.handlers.requests import find, find_plain
from p2pfs.node.handlers.responses import plaintext, send_directly, send_parts
from p2pfs.node.services import Services
from p2pfs.node.transfer.progress import report_progress
from p2pfs.node.transfer.reader import Chunks, FileDownload

_headers: Headers = {}


def read(services: Services, session: Session, line: Line) -> None:
    """READ: stream a byte range of a file, block by block."""
    resolved = find_plain(services, line)
    _, offset, length = line.args
    stop = sys.maxsize if length is None else offset + length
    if resolved.cid.is_leaf:  # only reading it gives its size
        with services.paced_buffers.share_for(session.quota_key).buffer() as view:
            size = services.reader.block(resolved.cid, view)
            sent = send_parts(session, [view[:size][offset:stop]])
    else:
        size = services.reader.file_size(resolved.cid)
        chunks = services.reader.stream(resolved.cid, min(offset, size), min(stop, size), session.quota_key)
        sent = send_parts(session, chunks)
    session.reply(wire.dump_json({"cid": str(resolved.cid), "size": size, "sent": sent}))


def read_batch(services: Services, session: Session, line: Line) -> None:
    """READS: return single-block small files from any node, except those that `SmallReader.read` omits."""
    cids = block_batch.unpack_cids(session.body(), block_batch.MAX_BLOCKS_PER_BATCH)
    # The buffer is scratch space for disk reads, and also accounts for the memory that a slow reader ties up.
    with services.paced_buffers.share_for(session.quota_key).buffer() as scratch:
        session.reply(block_batch.pack(services.small_reader.read(cids, scratch)))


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
    """POUR: write a byte range of a file directly to an HTTP client's socket, for as long as the client keeps up.

    The data bypasses the gateway process, which requests again whatever a slow client has not accepted. The response is
    `{sent, is_gone}`; `sent` is less than requested if the client was slow or disconnected.
    """
    _, offset, length = line.args

    def chunks() -> Chunks:
        yield from services.reader.stream(find_plain(services, line).cid, offset, offset + length, session.quota_key)

    send_directly(services, session, chunks(), length)


def block(services: Services, session: Session, line: Line) -> None:
    """BLOCK: return a verified block from any node."""
    with services.paced_buffers.share_for(session.quota_key).buffer() as view:
        length = services.reader.block(line.args[0], view)
        with view[:length] as data:
            session.reply(data)


def export(services: Services, session: Session, line: Line) -> None:
    """EXPORT: stream a DAG as a CAR file."""
    resolved = find_plain(services, line, allows_sse_c=True)
    pending: list[bytes] = []
    blocks = -1
    for chunk in services.reader.export(resolved.cid, session.quota_key):
        # Send a header or frame prefix in the same part as the block that follows it.
        if isinstance(chunk, bytes):
            pending.append(chunk)
            blocks += 1
            continue
        for start in range(0, max(1, len(chunk)), wire.MAX_PART - 256):
            session.part(b"".join(pending), chunk[start : start + wire.MAX_PART - 256])
            pending = []
    if pending:
        session.part(b"".join(pending))
    end = {"cid": str(resolved.cid), "blocks": max(blocks, 0), "encrypted": resolved.encrypted is not None}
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
