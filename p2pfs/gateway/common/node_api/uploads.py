"""Stores files, objects and CARs that arrive from clients."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from typing import Any

from p2pfs import errors
from p2pfs.buckets.gateway_verbs import NODE_SETTINGS, UPLOAD, Committed, UploadRequest, Written
from p2pfs.client.rpc.request_stream import RequestStream, open_request
from p2pfs.client.upload.receipts import Stored, parse_receipt
from p2pfs.formats.json_records import decode
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.gateway.http.body import RawBody
from p2pfs.ledger.rows import RowKey, Txn
from p2pfs.local.file_selection import FileSelection
from p2pfs.net.pacing.sending import Chunks
from p2pfs.pins.verbs import IMPORT, STORE, Imported, Receipt, StoreOptions
from p2pfs.protocol import wire

ChunkSource = Callable[[Callable[[], None]], Chunks]
"""Yields content as it arrives, each chunk valid until the next.

While it waits it calls the given keep-alive, since the node drops a silent upload.
"""


class UploadStream(RequestStream[Committed]):
    """An upload that is open on the node. After an error, it is closed."""

    is_committed = False

    def write(self, source: ChunkSource) -> Written:
        """Send the content, and wait until it is durable."""
        _send_chunks(self, source)
        return self.await_written()

    def write_connection(self, body: RawBody, algorithms: list[str]) -> Written:
        """Like `write`, but the node reads the client's connection itself, and computes these digests."""
        self.record("SOCKET", body.size, ",".join(algorithms), body=body.head, fds=(body.fd,))
        return self.await_written()

    def await_written(self) -> Written:
        """Wait until the content is durable."""
        for part in self._response:
            if "content" in (fields := wire.parse_json(part, dict)):  # the others report progress
                return decode(Written, fields)
        raise errors.ProtocolError("the node has ended an upload without describing its content")

    def commit(self, change: Txn) -> int | RowKey:
        """Like `LedgerClient.change`, for a transaction that names the content. It may be repeated until one succeeds.
        """
        self.record("COMMIT", body=wire.encode_body(change))
        if (conflict := next(self._response, None)) is not None:
            return wire.decode_body(Committed, conflict).outcome
        self.is_committed = True
        return wire.decode_body(Committed, self._response.result).outcome


class UploadClient:
    """The requests STORE, IMPORT and UPLOAD."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._leaf_cache: TtlCache[int] = TtlCache(1)

    def store_chunks(self, source: ChunkSource, options: StoreOptions) -> Stored:
        """Store a file that arrives in pieces. If `source` raises, nothing is pinned."""
        with self.open_store(options) as out:
            _send_chunks(out, source)
            return parse_receipt(out.end(), FileSelection())

    def open_store(self, options: StoreOptions) -> AbstractContextManager[RequestStream[Receipt]]:
        """Open a STORE request whose records the caller sends. If the `with` block raises, nothing is pinned."""
        return open_request(self._transport.calls, STORE, options, self._transport.deadline(), None)

    def import_chunks(self, source: ChunkSource, options: StoreOptions) -> Imported:
        """Import a CAR that arrives in pieces. If `source` raises, nothing is pinned."""
        with open_request(self._transport.calls, IMPORT, options, self._transport.deadline(), None) as out:
            _send_chunks(out, source, is_file=False)
            return out.end()

    @contextmanager
    def open_upload(self, request: UploadRequest) -> Iterator[UploadStream]:
        """Keep an upload open during the `with` block. Without a commit, the node may collect its blocks afterwards."""
        deadline, pool = self._transport.deadline(), self._transport.calls.pool
        with pool.connection(deadline) as connection:
            stream = None
            try:
                yield (stream := UploadStream(connection, deadline, UPLOAD, request, None, pool.is_local))
            finally:
                if stream is None or not stream.is_committed:
                    connection.close()

    def leaf_bytes(self) -> int:
        """Return the size up to which content may be sent with WRITEOBJECTS, as of at most a second ago."""
        return self._leaf_cache.get_or_fetch("", lambda: self._transport.call(NODE_SETTINGS, None).leaf_bytes, 1.0)


def _send_chunks(out: RequestStream[Any], source: ChunkSource, is_file: bool = True) -> None:
    if is_file:
        out.record("FILE", b"-")
    with closing(source(out.keepalive)) as chunks:
        for chunk in chunks:
            for start in range(0, len(chunk), wire.MAX_PART):
                out.record("PART", body=chunk[start : start + wire.MAX_PART])
            del chunk  # the next one may take long to arrive
    out.record("END")
