"""Stores files, objects and CARs that arrive from clients."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, closing
from typing import Any, NamedTuple

from p2pfs.client.answers import Imported
from p2pfs.client.rpc.request_stream import RequestStream, open_request
from p2pfs.client.upload.receipts import Stored
from p2pfs.core.json_records import decode
from p2pfs.core.protocol import wire
from p2pfs.core.redundancy import Coding
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.gateway.common.node_api.transport import Transport
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.gateway.http.body import RawBody
from p2pfs.pacing.sending import Chunks

ChunkSource = Callable[[Callable[[], None]], Chunks]
"""Yields content as it arrives, each chunk valid until the next.

While it waits it calls the given keep-alive, since the node drops a silent upload.
"""


class ObjectContent(NamedTuple):
    """Stored content, as the fields of the row that will reference it."""

    cid: str
    size: int
    blocks: int
    replicas: int
    coding: str = ""


class Uploads:
    """The requests STORE, IMPORT and COMPOSE."""

    def __init__(self, transport: Transport, ledger: LedgerClient) -> None:
        self._transport, self._ledger = transport, ledger
        self._leaf_cache: TtlCache[int] = TtlCache(1)

    def store_chunks(self, source: ChunkSource, options: dict[str, Any]) -> Stored:
        """Store a file that arrives in pieces. If `source` raises, nothing is pinned."""
        with self.open_store(options) as out:
            return decode(Stored, _send(out, source))

    def open_store(self, options: dict[str, Any]) -> AbstractContextManager[RequestStream]:
        """Open a STORE request whose records the caller sends. If the `with` block raises, nothing is pinned."""
        return open_request(self._transport.calls, "STORE", options, self._transport.deadline(), None)

    def import_chunks(self, source: ChunkSource, options: dict[str, Any]) -> Imported:
        """Import a CAR that arrives in pieces. If `source` raises, nothing is pinned."""
        with open_request(self._transport.calls, "IMPORT", options, self._transport.deadline(), None) as out:
            return decode(Imported, _send(out, source, is_file=False))

    def store_object(self, source: ChunkSource, bucket: str, **options: Any) -> ObjectContent:
        """Store content with the bucket's policy, without a pin. The keyword arguments are options of STORE."""
        with self._open_object(bucket, options) as out:
            return _content(_send(out, source))

    def store_with_md5(self, source: ChunkSource, bucket: str) -> tuple[ObjectContent, bytes]:
        """Like `store_object`, and also return the content's MD5."""
        with self._open_object(bucket, {"md5": True}) as out:
            receipt = _send(out, source)
        return _content(receipt), bytes.fromhex(receipt["checksums"]["MD5"])

    def store_connection(
        self, body: RawBody, bucket: str, algorithms: list[str]
    ) -> tuple[ObjectContent, dict[str, bytes]]:
        """Like `store_object`, but the node reads the client's connection itself. Also returns the content's digests.
        """
        with self._open_object(bucket, {}) as out:
            out.record("SOCKET", body.size, ",".join(algorithms), body=body.head, fds=(body.fd,))
            receipt = out.end()
        return _content(receipt), {name: bytes.fromhex(receipt["checksums"][name]) for name in algorithms}

    def _open_object(self, bucket: str, options: dict[str, Any]) -> AbstractContextManager[RequestStream]:
        return self.open_store({"pinned": False, "sha256": False, "bucket": bucket, **options})

    def leaf_bytes(self) -> int:
        """Return the size up to which content may be sent with WRITE. It follows the node's chunker within a second."""
        return self._leaf_cache.get_or_fetch(
            "", lambda: self._ledger.rows(leaf_bytes=True, allow_stale=True)["leaf_bytes"], ttl_s=1.0
        )

    def compose(self, parts: list[tuple[str, int]], codings: list[str], bucket: str) -> ObjectContent:
        """Concatenate files, each given by its CID and size and by its coding, into one file for a bucket."""
        request = {"parts": parts, "codings": [it or None for it in codings], "bucket": bucket}
        return wire.decode_body(ObjectContent, self._transport.result_of("COMPOSE", request))


def _content(receipt: dict[str, Any]) -> ObjectContent:
    content = decode(ObjectContent, receipt)
    return content._replace(replicas=Coding.parse(content.coding).policy.replicas) if content.coding else content


def _send(out: RequestStream, source: ChunkSource, is_file: bool = True) -> dict[str, Any]:
    if is_file:
        out.record("FILE", b"-")
    with closing(source(out.keepalive)) as chunks:
        for chunk in chunks:
            for start in range(0, len(chunk), wire.MAX_PART):
                out.record("PART", body=chunk[start : start + wire.MAX_PART])
            del chunk  # the next one may take long to arrive
    out.record("END")
    return out.end()
