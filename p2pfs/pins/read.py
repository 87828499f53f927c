"""Handles the verbs that send stored content, such as READ, FETCH and EXPORT.

The node decrypts an encrypted object for its gateway, and other clients get the object's key.
"""

import collections
import contextlib
import os
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import cache, partial

from p2pfs import errors
from p2pfs.buckets.encryption import is_managed
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.object_keys import content_of
from p2pfs.buckets.verbs import WireContent
from p2pfs.content.progress import keeping_alive, report_progress
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.content.reading.reader import Chunks, Reader
from p2pfs.content.reading.small_reads import SmallReader
from p2pfs.content.stripes.components import StripeStore
from p2pfs.formats.crypt.encrypted_content import EncryptedContent, Headers
from p2pfs.formats.ipld import car
from p2pfs.formats.ipld.cid import CID
from p2pfs.net.handler_session import Replied, handles
from p2pfs.net.server import Session
from p2pfs.pins import verbs
from p2pfs.pins.gateway_verbs import READPLAIN, SEND, Range
from p2pfs.pins.reach import EVERYWHERE, Reach
from p2pfs.pins.resolve_ref import Resolver
from p2pfs.pins.verbs import ByCid, ByRef, ExportEnd, FetchEnd, ProofRequest, ReadEnd, ReadRange
from p2pfs.protocol import block_batch
from p2pfs.protocol.verbs import Progress
from p2pfs.protocol.wire import MAX_SMALL
from p2pfs.transfers.file_download import FileDownload, fetch_into
from p2pfs.transfers.streams import Read, Streams, decode_head
from p2pfs.transfers.verbs import Sent

_headers: Headers = {}


@dataclass
class ReadHandlers:
    """Sends stored content to clients."""

    master_keys: MasterKeys
    stripes: StripeStore
    reader: Reader
    resolver: Resolver
    small_reader: SmallReader
    streams: Streams
    reach: Reach = EVERYWHERE

    @handles(verbs.READ, admits_limited=True)
    def read(self, session: Session, request: ReadRange) -> ReadEnd:
        """Stream a byte range of a file, block by block."""
        resolved = self.resolver.find_plain(request.ref)
        _, offset, length = request
        stop = sys.maxsize if length is None else offset + length
        size = None if resolved.cid.is_leaf else self.reader.file_size(resolved.cid)

        def leaf(sent: int, ahead: ReadAhead) -> Chunks:
            nonlocal size  # only reading a leaf gives its size
            with closing(self.reader.in_order([resolved.cid], ahead)) as blocks:
                for _, data in blocks:
                    size = len(data)
                    yield data[offset + sent : stop]

        if size is None:
            sent = self.streams.send_parts(session, leaf)
        else:
            start, stop = min(offset, size), min(stop, size)
            sent = self.streams.send_parts(session, partial(self._range, resolved.cid, start, stop), stop - start)
        return ReadEnd(resolved.cid, size or 0, sent)

    def _range(self, cid: CID, start: int, stop: int, sent: int, ahead: ReadAhead) -> Chunks:
        return self.reader.stream(cid, start + sent, stop, ahead)

    @handles(verbs.READS, admits_limited=True)
    def read_batch(self, session: Session, request: bytes) -> bytes | Replied:
        """Return single-block small files from any node, except those that `SmallReader.read` omits."""
        def read(scratch: memoryview) -> bytes:
            self.reach.follow_links(blocks := self.small_reader.read(cids, scratch))
            return block_batch.pack(blocks)

        self.reach.open_blocks(cids := block_batch.unpack_cids(request, block_batch.MAX_BLOCKS_PER_BATCH))
        return self.streams.reply_paced(session, read)

    @handles(verbs.FETCH)
    def fetch(self, session: Session, request: ByRef) -> FetchEnd:
        """Make the file behind the passed descriptor equal to the stored file."""
        fd = session.take_descriptor()
        transfer = FileDownload()
        try:
            resolved = self.resolver.find_plain(request.ref)
            with report_progress(session, lambda: Progress(transfer.bytes, transfer.size), transfer.fail):
                fetch_into(self.reader, resolved.cid, fd, transfer)
        finally:
            os.close(fd)
        return FetchEnd(resolved.cid, transfer.size or 0, transfer.kept_bytes)

    @handles(verbs.BLOCK, admits_limited=True)
    def block(self, session: Session, request: ByCid) -> bytes | Replied:
        """Return a verified block from any node."""
        def read(view: memoryview) -> bytes:
            block = bytes(view[: self.reader.block(request.cid, view)])
            self.reach.follow_links([(request.cid, block)])
            return block

        self.reach.open_blocks([request.cid])
        self.stripes.loader.reads.note_read(request.cid)  # a mount begins with the root of a pinned directory
        return self.streams.reply_paced(session, read)

    @handles(verbs.PROVE, admits_limited=True)
    def prove(self, session: Session, request: ProofRequest) -> bool:
        """Return whether a CID is within the caller's limit. If so, this node serves it from now on."""
        with keeping_alive(session):
            if self.reach.search(*request):
                return True
            known = set(self.reach.readable(request.roots))
            self.resolver.anti_entropy.catch_up()  # its pin may have just been stored on another node
            return self.reach.search(request.cid, [it for it in request.roots if it not in known])

    @handles(verbs.EXPORT, admits_limited=True)
    def export(self, session: Session, request: ByRef) -> ExportEnd:
        """Stream a DAG as a CAR file."""
        resolved = self.resolver.find_plain(request.ref, allows_sse_c=True)
        car = CarExport(self.reader, resolved.cid)

        def chunks(sent: int, ahead: ReadAhead) -> Chunks:
            with closing(car.read(sent, ahead)) as pieces:
                for piece in pieces:
                    yield piece
                    car.release(session.sent_bytes)

        self.streams.send_parts(session, chunks)
        return ExportEnd(resolved.cid, car.blocks, encrypted=resolved.encrypted is not None)

    @handles(verbs.OBJECTKEY)
    def object_key(self, session: Session, request: ByRef) -> WireContent:
        """Return an encrypted object's CID, key and part sizes, with which the caller reads its plaintext."""
        resolved = self.resolver.find_to_read(request.ref)
        self.resolver.refuse_encrypted_name(request.ref, resolved)
        obj = resolved.encrypted
        if obj is None:
            raise errors.Refused(
                f"{request.ref[:200]!r} is not an encrypted object; if it was just replaced, try again"
            )
        if not is_managed(obj.encryption):
            raise errors.Encrypted(
                f"{request.ref[:200]!r} is encrypted with SSE-C; get it with an S3 client and its key"
            )
        return content_of(self.master_keys, obj).to_wire()

    @handles(READPLAIN)
    def read_plain(self, session: Session, request: Range) -> None:
        """Like `read`, for the plaintext of encrypted content."""
        self.streams.send_parts(session, self._reader_of(session, request), request.length)

    @handles(SEND, admits_limited=True)
    def send(self, session: Session, request: Range) -> Sent:
        """Write a range directly to an HTTP client's socket, bypassing the gateway process."""
        read = self._reader_of(session, request)
        return self.streams.send_directly(session, read, request.length, decode_head(request.head))

    def _reader_of(self, session: Session, request: Range) -> Read:
        start, stop = request.offset, request.offset + request.length
        if request.encrypted is None:
            session.title = request.ref
            resolve = cache(lambda: self.resolver.find_plain(request.ref).cid)  # late, so its error is like a read's
            return lambda sent, ahead: self._range(resolve(), start, stop, sent, ahead)
        content = EncryptedContent.from_wire(request.encrypted, _headers)
        self.reach.require(content.cid)
        session.title = str(content.cid)
        return lambda sent, ahead: self.streams.plaintext(session, content, start + sent, stop, ahead)


# --- car export ----------------------------------------------------------------------------------------
# Reads a DAG as a CARv1 that has every block once, depth first.

class CarExport:
    """A CAR whose reading can be stopped, and resumed at any offset that has not been released."""

    def __init__(self, reader: Reader, root: CID) -> None:
        self.blocks = 0
        """The number of blocks that were read."""
        self._reader = reader
        self._header = car.header([root])
        self._walk = reader.block_cids(root)
        self._read: collections.deque[tuple[CID, int]] = collections.deque()
        """The blocks that may be needed again, with the offsets of their ends."""
        self._unread: collections.deque[CID] = collections.deque()
        self._start = len(self._header)
        """The offset of the first block that may be needed again."""

    def release(self, offset: int) -> None:
        """Promise not to read before this offset again."""
        while self._read and self._read[0][1] <= offset:
            self._start = self._read.popleft()[1]

    def read(self, offset: int, ahead: ReadAhead) -> Chunks:
        """Yield the CAR from an offset that an earlier read has reached."""
        self.release(offset)
        while self._read:
            self._unread.appendleft(self._read.pop()[0])
            self.blocks -= 1
        if offset < len(self._header):
            yield memoryview(self._header)[offset:]
        position = self._start
        with contextlib.closing(self._reader.in_order(self._cids(), ahead)) as blocks:
            for cid, block in blocks:
                frame = car.frame(cid, block)
                self._read.append((self._unread.popleft(), position + len(frame) + len(block)))
                self.blocks += 1
                is_small = len(block) <= MAX_SMALL  # it then shares a part with its frame
                for piece in [memoryview(frame + block)] if is_small else [memoryview(frame), block]:
                    if position + len(piece) > offset:
                        yield piece[max(0, offset - position) :]
                    position += len(piece)

    def _cids(self) -> Iterator[CID]:
        yield from list(self._unread)
        for cid in self._walk:
            self._unread.append(cid)
            yield cid
