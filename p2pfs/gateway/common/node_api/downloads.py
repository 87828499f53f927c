"""Reads blocks and ranges of files, or lets the node send them to a client's socket."""

import socket
from functools import partial
from itertools import accumulate, pairwise

from p2pfs import errors
from p2pfs.buckets.gateway_verbs import READLEAVES, SENDLEAVES, LeafRequest
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.gateway.http.streaming import ClientGone, NodeRange, NotSent
from p2pfs.pins.gateway_verbs import READPLAIN, SEND, Range
from p2pfs.pins.verbs import BLOCK, READ, READS, ByCid, ReadRange
from p2pfs.protocol import block_batch, wire


class Downloads:
    """Reads that bypass the caches of `NodeClient`."""

    def __init__(self, transport: Transport) -> None:
        self._calls, self._deadline, self._stream = transport.calls, transport.deadline, transport.stream
        self._connection = transport.connection

    def node_range(self, ref: str, offset: int, length: int) -> NodeRange:
        """Return a range of a file, which can be read or sent directly to a client."""
        request = partial(self._stream, READ, ReadRange(ref, offset, length))
        return NodeRange(request, partial(self.send_direct, Range(offset, length, ref)))

    def plain_range(self, content: EncryptedContent, offset: int, length: int) -> NodeRange:
        """Like `node_range` for encrypted content."""
        plain = Range(offset, length, encrypted=content.to_wire())
        return NodeRange(partial(self._stream, READPLAIN, plain), partial(self.send_direct, plain))

    def send_direct(self, request: Range, client: socket.socket, head: bytes = b"") -> int:
        """Let the node write to the client's socket. Return the bytes sent, which may be fewer than all."""
        request = request._replace(head=head.decode("latin-1"))
        end = self._calls.stream(self._deadline(), SEND, request, fds=(client.fileno(),)).end
        if end.is_gone:
            raise ClientGone(end.sent)
        if end.error:
            raise (errors.Unready if end.sent else NotSent)(end.error)
        return end.sent

    def send_leaves(self, ranges: list[tuple[LeafRequest, socket.socket]]) -> list[int]:
        """Let the node write each range to its client, as far as that takes no waiting. Return the bytes sent."""
        fds = tuple(client.fileno() for _, client in ranges)
        return self._calls.stream(self._deadline(), SENDLEAVES, [leaf for leaf, _ in ranges], fds).end

    def read_leaves(self, leaves: list[LeafRequest], buffer: memoryview) -> list[memoryview]:
        """Return the head and range of each leaf as one view of the buffer. It is empty for one that is left out."""
        def views_for(flags: bytes, total: int) -> list[memoryview]:
            sizes = [flag * (len(head) + length) for flag, (*_, length, head) in zip(flags, leaves, strict=False)]
            if len(sizes) < len(leaves) or sum(sizes) != total or total > len(buffer):
                raise errors.ProtocolError(f"{total} bytes do not match the leaves that were requested")
            views.extend(buffer[start:end] for start, end in pairwise(accumulate(sizes, initial=0)))
            return [buffer[:total]]

        views: list[memoryview] = []
        with self._connection() as connection:
            connection.request_scattered(
                READLEAVES.name, body=wire.encode_body(leaves), header_bytes=len(leaves), views_for=views_for
            )
        return views

    def small_blocks(self, cids: list[CID]) -> dict[CID, bytes]:
        """Fetch up to `block_batch.MAX_BLOCKS_PER_BATCH` verified raw blocks of at most 64 KiB each. The result may
        omit some.
        """
        body = self._calls.call(self._deadline(), READS, block_batch.pack_cids(dict.fromkeys(cids)))
        return {cid: bytes(data) for cid, data in block_batch.unpack(memoryview(body))}

    def block(self, cid: CID) -> bytes:
        """Fetch one verified block."""
        return self._calls.call(self._deadline(), BLOCK, ByCid(cid))
