"""The gateway's client for the node's control socket, with the requests that only gateways make."""

from __future__ import annotations

import itertools
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.client import Client
from p2pfs.client.answers import Imported, PinRow, Restored
from p2pfs.client.argument_checks import Ref
from p2pfs.client.rpc.request_stream import RequestStream, open_request
from p2pfs.client.upload.receipts import Stored
from p2pfs.core.auth.tokens import Token
from p2pfs.core.buckets.names import is_bucket_name
from p2pfs.core.buckets.rows import BucketInfo, WireRow, bucket_row_key, to_bucket
from p2pfs.core.features import Feature
from p2pfs.core.ipld.cid import CID, begins_with_cid
from p2pfs.core.json_records import decode
from p2pfs.core.meta.cluster_time import prefer_own
from p2pfs.core.meta.folder_scan import Scan
from p2pfs.core.meta.ledger import Origin, RowKey, Txn
from p2pfs.core.protocol import block_batch, wire
from p2pfs.core.redundancy import Coding, Redundancy
from p2pfs.core.status import dashboard_stats
from p2pfs.core.status.capacity_trend import ClusterUsage
from p2pfs.crypt.encrypted_content import EncryptedContent
from p2pfs.gateway.common.master_keys import MasterKeyCache
from p2pfs.gateway.common.ttl_cache import MAX_STALE_S, TtlCache
from p2pfs.gateway.http.body import RawBody
from p2pfs.gateway.http.streaming import ClientGone, NodeRange, NotSent, Read
from p2pfs.net.bulk_tls import BodyThreads
from p2pfs.net.client_connection import ResponseStream
from p2pfs.pacing.sending import Chunks

MAX_IDLE = 64
"""The maximum number of idle connections to the node that are kept between requests."""
MAX_CACHED_PATHS = 4096
BUCKETS_PER_READ = 200
FILE_CACHE_BYTES = 8 * 1024 * 1024
ENTRY_OVERHEAD_BYTES = 512
"""The memory overhead of a cached file, in addition to its content."""
CLOCK_TTL_S = 1.0
"""How long the node's time is extrapolated with the monotonic clock before it is fetched again."""
OLDER_NODE = "the node is older than its gateway; restart it to finish the upgrade"


class Resolved(NamedTuple):
    """The result of resolving a REF."""

    cid: CID
    type: str
    size: int | None
    """The size in bytes of a file, or of a symlink's target path."""
    trail: list[CID]
    """The root CID, followed by the CID of each path segment."""
    is_object: bool = False
    """Whether the REF names an object in a bucket."""
    encrypted: EncryptedContent | None = None
    """Set if `cid` is ciphertext. `size` is then that of the plaintext."""


class DirectSendResult(NamedTuple):
    """The result of a POUR request, in which the node writes directly to the client's socket."""

    sent: int
    is_gone: bool
    error: str = ""
    """Why no more was sent, if the request had a head."""


class ObjectContent(NamedTuple):
    """Stored content, as the fields of the row that will reference it."""

    cid: str
    size: int
    blocks: int
    replicas: int
    coding: str = ""


class Page(NamedTuple):
    """One page of pins, newest first."""

    pins: list[PinRow]
    next: str | None
    """The value to pass as `after` to get the next page; null on the last page."""


LeafRange = tuple[str, int, int, int] | tuple[str, int, int, int, str]
"""The CID and size of a raw leaf, an offset and a length within it, and any head to send with it."""
ChunkSource = Callable[[Callable[[], None]], Chunks]
"""Yields content as it arrives, each chunk valid until the next.

While it waits it calls the given keep-alive, since the node drops a silent upload.
"""


class NodeClient(Client):
    """A client that all greenlets can share. It raises only P2pfsError."""

    origin: Origin | None = None
    """What events say about its changes. `CallerNode` sets this, and has the checks of what a caller may do."""

    def __init__(self, address: str, threads: BodyThreads | None = None) -> None:
        super().__init__(address)
        self._calls.pool.threads = threads
        self._calls.pool.max_idle = MAX_IDLE
        self._path_cache: TtlCache[Resolved] = TtlCache(MAX_CACHED_PATHS)
        self._file_cache: TtlCache[bytes] = TtlCache(FILE_CACHE_BYTES)
        self._clock_cache: TtlCache[float] = TtlCache(1)
        self._leaf_cache: TtlCache[int] = TtlCache(1)
        self._features: set[Feature] | None = None
        self.master_keys = MasterKeyCache(lambda **request: self._ask_kms(self._deadline(), **request))

    def admit(self, token: str) -> Token:
        """Validate a token with the node. Raises IdentityRefused or Forbidden."""
        return decode(Token, self._call_json("ADMIT", {"token": token}))

    def personal_token(self, role: str, seconds: int, user: str, subject: str) -> tuple[str, int]:
        """Return a token for a person whom a provider has logged in, and its expiry."""
        issued = self._call_json("TOKEN", {"role": role, "seconds": seconds, "user": user, "subject": subject})
        return issued["token"], issued["expires"]

    def resolve(self, ref: str) -> Resolved:
        """Resolve a REF, reading only the blocks on its path. A REF that starts with a CID is cached briefly."""
        if self._path_cache.get(ref) is None and not begins_with_cid(ref):  # a hit saves parsing the CID
            return self._resolve(ref)
        ttl_s = MAX_STALE_S / 2  # the response cache may add the other half
        return self._path_cache.get_or_fetch(ref, partial(self._resolve, ref), ttl_s)

    def _resolve(self, ref: str) -> Resolved:
        response = self._calls.parts(self._deadline(), Resolved, "RESOLVE", ref)
        try:
            data = b"".join(response)
        except errors.Encrypted:
            content = self._encrypted_object(ref)
            return Resolved(content.cid, "file", content.size, [content.cid], True, content)
        if len(data) == response.end.size:
            self._file_cache.put(str(response.end.cid), data, len(data) + ENTRY_OVERHEAD_BYTES)
        return response.end

    def read(self, ref: Ref, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Like `Client.read`, but a small file that was just resolved is served from the cache."""
        data = self._file_cache.get(str(ref))
        if data is None and length is not None:
            return self.node_range(str(ref), offset, length)
        if data is None:
            return super().read(ref, offset, length)
        return iter([data[offset : None if length is None else offset + length]])

    def node_range(self, ref: str, offset: int, length: int) -> NodeRange:
        """Like `read`, but always from the node."""
        request = partial(self._stream, "READ", ref, offset, length)
        return NodeRange(request, partial(self.send_direct, ref, offset, length), self.supports(Feature.DEFERRED_HEADS))

    @contextmanager
    def _stream(self, verb: str, *args: Any, body: bytes | None = None) -> Iterator[ResponseStream]:
        with self._calls.pool.connection(self._deadline()) as connection:
            yield connection.stream(verb, *args, body=body)

    def reader(self, resolved: Resolved) -> Read:
        """Return a function that reads ranges of a file's plaintext."""
        if resolved.encrypted is None:
            return partial(self.read, resolved.cid)
        return partial(self.read_plain, resolved.encrypted)

    def read_plain(self, content: EncryptedContent, offset: int, length: int) -> Iterator[bytes]:
        """Like `read` for encrypted content, which the node decrypts unless it is too old. Raises Corrupt."""
        if not self.supports(Feature.DECRYPTION):
            return map(bytes, content.decrypt(partial(self.read, content.cid), offset, offset + length))
        fields = content.to_wire()

        def send_to(client: socket.socket, head: bytes) -> int:
            body = wire.dump_json(fields | {"head": head.decode("latin-1")})
            parts = self._calls.stream(self._deadline(), "POURPLAIN", offset, length, body=body, fds=(client.fileno(),))
            return _sent(wire.decode_body(DirectSendResult, parts.end))

        request = partial(self._stream, "READPLAIN", offset, length, body=wire.dump_json(fields))
        return NodeRange(request, send_to, self.supports(Feature.DEFERRED_HEADS))

    def supports(self, feature: Feature) -> bool:
        """Return False if the node lacks a feature of this process, as between an upgrade and the node's restart."""
        if self._features is None:
            try:
                version = next(it.version for it in self.peers() if it.self)
            except errors.P2pfsError:  # PEERS fails with the node's disk, while objects are still served
                return feature in self._try_features("")
            self._features = {it for it in Feature if it.is_in(version)}.union(self._try_features(version))
        return feature in self._features

    def _try_features(self, version: str) -> Iterator[Feature]:
        """Yield the features that a node shows although its version does not promise them."""
        if not Feature.DECRYPTION.is_in(version):
            shown = self.rows(verbs=True, records=True, policy="", allow_stale=True)
            yield from itertools.compress(
                (Feature.DECRYPTION, Feature.SOCKET_UPLOADS, Feature.PARITY),
                ("READPLAIN" in shown.get("verbs", ()), "SOCKET" in shown.get("records", ()), "policy" in shown),
            )

    def send_direct(self, ref: str, offset: int, length: int, client: socket.socket, head: bytes = b"") -> int:
        """Let the node write to the client's socket. Return the bytes sent, which may be fewer with an old node."""
        verb, body = ("POURHEAD", head) if head else ("POUR", None)
        parts = self._calls.stream(self._deadline(), verb, ref, offset, length, body=body, fds=(client.fileno(),))
        return _sent(wire.decode_body(DirectSendResult, parts.end))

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

    def shards(self) -> str:
        """Return the state of the cluster's shards, one character per shard (see `core/status/dashboard_stats.py`)."""
        return dashboard_stats.parse_shards(self._calls.request(self._deadline(), "SHARDS", "cluster"))

    def traffic(self) -> list[dashboard_stats.TrafficSample]:
        """Return the cluster's traffic over the last hour."""
        return dashboard_stats.parse_traffic(self._calls.request(self._deadline(), "TRAFFIC", "cluster"))

    def cluster_usage(self) -> ClusterUsage:
        """Return the cluster's totals, its space over time, and the forecast."""
        try:
            return decode(ClusterUsage, self._calls.object(self._deadline(), "ROOM", "usage"))
        except errors.UsageError:
            raise errors.Unready(OLDER_NODE) from None

    def small_blocks(self, cids: list[CID]) -> dict[CID, bytes]:
        """Fetch up to `block_batch.MAX_BLOCKS_PER_BATCH` verified raw blocks of at most 64 KiB each. The result may
        omit some.
        """
        body = self._calls.request(self._deadline(), "READS", body=block_batch.pack_cids(dict.fromkeys(cids)))
        return {cid: bytes(data) for cid, data in block_batch.unpack(memoryview(body))}

    def block(self, cid: CID) -> bytes:
        """Fetch one verified block."""
        return self._calls.request(self._deadline(), "BLOCK", cid)

    def pin_page(self, limit: int, after: str | None = None, name: str | None = None) -> Page:
        """Return a page of pins, optionally only those with the given name."""
        return decode(Page, self._call_json("PAGE", {"limit": limit, "after": after, "name": name}))

    def versions_page(
        self, name: str, limit: int, after: str | None, is_removed: bool
    ) -> tuple[list[dict[str, Any]], str | None]:
        """Return a page of a name's live or restorable versions, and the next `after`."""
        page = self._call_json("PAGE", {"limit": limit, "after": after, "name": name, "removed": is_removed})
        return page["pins"], page["next"]

    def browse(self, scan: Scan, bucket: str = "", state: str = "live") -> tuple[list[dict[str, Any]], str | None]:
        """Return a page of a folder of pins, or of a bucket's objects, and the start of the next page."""
        try:
            page = self._call_json("BROWSE", {**scan._asdict(), "bucket": bucket, "state": state})
        except errors.UnknownVerb:
            raise errors.Unready(OLDER_NODE) from None
        return page["entries"], page["next"]

    def one_pin(self, name: str, cid: CID) -> dict[str, Any] | None:
        """Return the pin with exactly this name and root, if it is live or can be restored."""
        pin: dict[str, Any] | None = self._call_json("BROWSE", {"name": name, "cid": str(cid)})["pin"]
        return pin

    def files_stamp(self) -> str:
        """Return a value that changes with every pin and object, or an empty one if the node is too old for that."""
        try:
            return str(self._call_json("BROWSE", {})["stamp"])
        except errors.UnknownVerb:
            return ""

    def repin(self, name: str, role: str, **fields: Any) -> Restored:
        """Give a name a new current version. The keyword argument is `version` or `changes` of a REPIN request."""
        return wire.decode_body(Restored, self._result_of("REPIN", {"name": name, "role": role, **fields}))

    def unpin_exactly(self, pins: list[tuple[str, str | None]], is_dry_run: bool) -> float:
        """Remove pins by name and CID, or all of a name. Return the time until which they can be restored."""
        return float(self._call_json("UNPINS", {"pins": pins, "dry_run": is_dry_run})["until"])

    def store_chunks(self, source: ChunkSource, options: dict[str, Any]) -> Stored:
        """Store a file that arrives in pieces. If `source` raises, nothing is pinned."""
        with self.open_store(options) as out:
            return decode(Stored, _send(out, source))

    def open_store(self, options: dict[str, Any]) -> AbstractContextManager[RequestStream]:
        """Open a STORE request whose records the caller sends. If the `with` block raises, nothing is pinned."""
        return open_request(self._calls, "STORE", options, self._deadline(), None)

    # --- requests of the S3 gateway ----------------------------------------------------------------------

    def rows(self, allow_stale: bool = False, **fields: Any) -> dict[str, Any]:
        """Send a ROWS request with these fields. It is linearizable, unless `allow_stale` lets this node's replica do.
        """
        if allow_stale:
            fields["is_old_enough"] = True
        response = rest = self._call_json("ROWS", fields)
        while rest.pop("is_cut", False):
            rows = response["rows"]
            rest = self._call_json("ROWS", fields | {"after": rows[-1][:4], "limit": fields["limit"] - len(rows)})
            rows += rest["rows"]
        return response

    def rows_at(self, row_keys: Sequence[RowKey], allow_stale: bool = False) -> list[WireRow | None]:
        """Read rows from one snapshot. A missing one is None."""
        found: list[WireRow | None] = self.rows(allow_stale, places=row_keys)["places"]
        return found

    def rows_after(
        self, after: RowKey, limit: int, until: str | None = None, allow_stale: bool = True
    ) -> list[WireRow]:
        """Read the next rows of a kind and bucket, up to the key `until`.

        By default this reads the node's replica, which an earlier linearizable read has brought up to date.
        """
        bounds = {} if until is None else {"until": until}
        page: list[WireRow] = self.rows(allow_stale, after=after, limit=limit, **bounds)["rows"]
        return page

    def pages(self, after: RowKey, size: int, until: str | None = None) -> Iterator[list[WireRow]]:
        """Yield all rows of `rows_after`, a page at a time."""
        while page := self.rows_after(after, size, until):
            yield page
            after = RowKey(*page[-1][:4])

    def find_bucket(self, name: str, allow_stale: bool = False) -> BucketInfo | None:
        """Read a bucket's settings, or return None if there is no such bucket."""
        row = self.rows_at([bucket_row_key(name)], allow_stale)[0] if is_bucket_name(name) else None
        return None if row is None else to_bucket(row)

    def local_buckets(self, after: str = "") -> Iterator[BucketInfo]:
        """Yield the buckets after a name from this node's replica, which needs no Raft leader."""
        for page in self.pages(bucket_row_key(after), BUCKETS_PER_READ):
            yield from map(to_bucket, page)

    def row_usage(self, kind: str, bucket: str) -> tuple[int, int]:
        """Return the number and the total bytes of a bucket's rows of one kind, from this node's replica."""
        count, size = self.rows(allow_stale=True, usage=[kind, bucket])["usage"]
        return count, size

    def stamp_ms(self) -> int:
        """Return the cluster time to record as the start of an age or a retention period."""
        offset_ms = self._clock_cache.get_or_fetch(
            "", lambda: self._call_json("ROWS", {"clock": True})["stamp_ms"] - time.monotonic() * 1000, CLOCK_TTL_S
        )
        return prefer_own(time.time_ns() // 1_000_000, int(offset_ms + time.monotonic() * 1000))

    def confirmed_ms(self) -> int | None:
        """Return the time against which retention expires, or None until a majority of members confirms it."""
        confirmed_ms: int | None = self._call_json("ROWS", {"clock": True})["confirmed_ms"]
        return confirmed_ms

    def change(self, change: Txn) -> int | RowKey:
        """Commit a ledger transaction. Return its sequence number, or the key of a row that changed since it was read.
        """
        outcome: Any = self._call_json("CHANGE", change.to_wire()).get("outcome")
        return outcome if isinstance(outcome, int) else RowKey(*outcome)

    def store_object(self, source: ChunkSource, bucket: str, **options: Any) -> ObjectContent:
        """Store content with the bucket's policy, without a pin. The keyword arguments are options of STORE."""
        with self._open_object(bucket, options) as out:
            return _content(_send(out, source))

    def store_connection(
        self, body: RawBody, bucket: str, algorithms: list[str]
    ) -> tuple[ObjectContent, dict[str, bytes]]:
        """Like `store_object`, but the node reads the client's connection itself. Also returns the content's digests.

        This requires SOCKET_UPLOADS.
        """
        with self._open_object(bucket, {}) as out:
            out.record("SOCKET", body.size, ",".join(algorithms), body=body.head, fds=(body.fd,))
            receipt = out.end()
        return _content(receipt), {name: bytes.fromhex(receipt["checksums"][name]) for name in algorithms}

    def _open_object(self, bucket: str, options: dict[str, Any]) -> AbstractContextManager[RequestStream]:
        options |= {"bucket": bucket} if self.supports(Feature.PARITY) else {}
        return self.open_store({"pinned": False, "sha256": False, **options})

    def bucket_policy(self, bucket: str) -> Redundancy | None:
        """Return the redundancy policy for new objects of a bucket, or None if the node is too old to have one."""
        policy = self.rows(policy=bucket, allow_stale=True).get("policy")
        return None if policy is None else Redundancy(*policy)

    def leaf_bytes(self) -> int:
        """Return the size up to which content may be sent with WRITE. It follows the node's chunker within a second."""
        return self._leaf_cache.get_or_fetch(
            "", lambda: self.rows(leaf_bytes=True, allow_stale=True).get("leaf_bytes", wire.MAX_SMALL), ttl_s=1.0
        )

    def compose(self, parts: list[tuple[str, int]], codings: list[str], bucket: str) -> ObjectContent:
        """Concatenate files, each given by its CID and size and by its coding, into one file for a bucket."""
        request = {"parts": parts, "codings": [it or None for it in codings], "bucket": bucket}
        return wire.decode_body(ObjectContent, self._result_of("COMPOSE", request))

    def signer(self, access_key: str) -> dict[str, Any]:
        """Return the permissions and the secret of an access key. Raises NotFound."""
        return self._call_json("SIGNER", {"access_key": access_key, "restricted": True})

    def record_key_use(self, access_key: str) -> None:
        """Record that an access key has signed a request."""
        self._call_json("KEYS", {"do": "used", "access_key": access_key})

    def _result_of(self, verb: str, fields: dict[str, Any]) -> bytes:
        return self._calls.stream(self._deadline(), verb, body=wire.dump_json(fields)).end

    def _call_json(self, verb: str, fields: dict[str, Any]) -> dict[str, Any]:
        return self._calls.query(self._deadline(), verb, fields)

    def call(self, verb: str, body: bytes) -> bytes:
        """Send a request to the node and return the response body."""
        return self._calls.request(self._deadline(), verb, body=body)

    def import_chunks(self, source: ChunkSource, options: dict[str, Any]) -> Imported:
        """Import a CAR that arrives in pieces. If `source` raises, nothing is pinned."""
        with open_request(self._calls, "IMPORT", options, self._deadline(), None) as out:
            return decode(Imported, _send(out, source, is_file=False))


def _sent(end: DirectSendResult) -> int:
    if end.is_gone:
        raise ClientGone(end.sent)
    if end.error:
        raise (errors.Unready if end.sent else NotSent)(end.error)
    return end.sent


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
