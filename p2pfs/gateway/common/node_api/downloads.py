"""Reads blocks and ranges of files, or lets the node send them to a client's socket."""

from __future__ import annotations

import socket
from functools import partial
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.gateway.http.streaming import ClientGone, NodeRange, NotSent
from p2pfs.protocol import block_batch, wire

LeafRange = tuple[str, int, int, int] | tuple[str, int, int, int, str]
"""The CID and size of a raw leaf, an offset and a length within it, and any head to send with it."""


class DirectSendResult(NamedTuple):
    """The result of a POUR request, in which the node writes directly to the client's socket."""

    sent: int
    is_gone: bool
    error: str = ""
    """Why no more was sent, if the request had a head."""


class Downloads:
    """Reads that bypass the caches of `NodeClient`."""

    def __init__(self, transport: Transport) -> None:
        self._calls, self._deadline, self._stream = transport.calls, transport.deadline, transport.stream

    def node_range(self, ref: str, offset: int, length: int) -> NodeRange:
        """Return a range of a file, which can be read or sent directly to a client."""
        request = partial(self._stream, "READ", ref, offset, length)
        return NodeRange(request, partial(self.send_direct, ref, offset, length))

    def plain_range(self, content: EncryptedContent, offset: int, length: int) -> NodeRange:
        """Like `node_range` for encrypted content."""
        fields = content.to_wire()

        def send_to(client: socket.socket, head: bytes) -> int:
            body = wire.dump_json(fields | {"head": head.decode("latin-1")})
            return self._pour(client, body, "POURPLAIN", offset, length)

        request = partial(self._stream, "READPLAIN", offset, length, body=wire.dump_json(fields))
        return NodeRange(request, send_to)

    def send_direct(self, ref: str, offset: int, length: int, client: socket.socket, head: bytes = b"") -> int:
        """Let the node write to the client's socket. Return the bytes sent, which may be fewer than all."""
        verb, body = ("POURHEAD", head) if head else ("POUR", None)
        return self._pour(client, body, verb, ref, offset, length)

    def _pour(self, client: socket.socket, body: bytes | None, verb: str, *args: Any) -> int:
        parts = self._calls.stream(self._deadline(), verb, *args, body=body, fds=(client.fileno(),))
        end = wire.decode_body(DirectSendResult, parts.end)
        if end.is_gone:
            raise ClientGone(end.sent)
        if end.error:
            raise (errors.Unready if end.sent else NotSent)(end.error)
        return end.sent

    def send_leaves(self, ranges: list[tuple[LeafRange, socket.socket]]) -> list[int]:
        """Let the node write each range to its client, as far as that takes no waiting. Return the bytes sent."""
        body = wire.dump_json([leaf for leaf, _ in ranges])
        with self._calls.pool.connection(self._deadline()) as connection:
            try:
                response = connection.stream("LEAVES", body=body, fds=tuple(client.fileno() for _, client in ranges))
                for _ in response:
                    pass
            except errors.P2pfsError:
                connection.close()  # or its next request could claim sockets that this one left unclaimed
                raise
        return wire.parse_json(response.result, list)

    def small_blocks(self, cids: list[CID]) -> dict[CID, bytes]:
        """Fetch up to `block_batch.MAX_BLOCKS_PER_BATCH` verified raw blocks of at most 64 KiB each. The result may
        omit some.
        """
        body = self._calls.request(self._deadline(), "READS", body=block_batch.pack_cids(dict.fromkeys(cids)))
        return {cid: bytes(data) for cid, data in block_batch.unpack(memoryview(body))}

    def block(self, cid: CID) -> bytes:
        """Fetch one verified block."""
        return self._calls.request(self._deadline(), "BLOCK", cid)
