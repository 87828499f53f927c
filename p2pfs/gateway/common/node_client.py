"""The gateway's client for the node's control socket, with the requests that only gateways make."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager, closing
from functools import partial
from typing import Any, NamedTuple

from p2pfs.client import Client
from p2pfs.client.answers import Imported, PinRow, Stored
from p2pfs.client.arguments import Ref
from p2pfs.client.parsing import parse, parse_line
from p2pfs.client.rpc.request_stream import RequestStream, outgoing
from p2pfs.core import stats
from p2pfs.core.ipld.cid import CID, begins_with_cid
from p2pfs.core.meta.cluster_time import prefer_own
from p2pfs.core.meta.ledger import Change, RowKey
from p2pfs.core.protocol import block_batch, wire
from p2pfs.gateway.common.ttl_cache import HOLDS_S, TtlCache
from p2pfs.gateway.http.streaming import Stretch

MAX_IDLE = 64
"""The maximum number of idle connections to the node that are kept between requests."""
MAX_WAYS = 4096
FILES_BYTES = 8 * 1024 * 1024
ENTRY_BYTES = 512
"""The memory overhead of a cached file, in addition to its content."""
CLOCK_S = 1.0
"""How long the node's time is extrapolated with the monotonic clock before it is fetched again."""


class Admitted(NamedTuple):
    """The ID, role and expiry of a valid token."""

    id: str
    role: str
    expires: int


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


class Poured(NamedTuple):
    """The result of a POUR request, in which the node writes directly to the client's socket."""

    sent: int
    is_gone: bool


class Page(NamedTuple):
    """One page of pins, newest first."""

    pins: list[PinRow]
    next: str | None
    """The value to pass as `after` to get the next page; null on the last page."""


Pieces = Callable[[Callable[[], None]], Generator[bytes, None, None]]
"""Yields content as it arrives. While it waits it calls the given keep-alive, since the node drops a silent upload."""


class NodeClient(Client):
    """A client that all greenlets can share. It raises only P2pfsError."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._calls.pool.most_idle = MAX_IDLE
        self._ways: TtlCache[Resolved] = TtlCache(MAX_WAYS)
        self._files: TtlCache[bytes] = TtlCache(FILES_BYTES)
        self._clock: TtlCache[float] = TtlCache(1)

    def admit(self, token: str) -> Admitted:
        """Validate a token with the node. Raises IdentityRefused or Forbidden."""
        return parse_line(Admitted, self._calls.body(self._deadline(), "ADMIT", wire.dump_json({"token": token})))

    def resolve(self, ref: str) -> Resolved:
        """Resolve a REF, reading only the blocks on its path. A REF that starts with a CID is cached briefly."""
        known = self._ways.await_answer(ref)
        if known is None and not begins_with_cid(ref):
            return self._resolve(ref)
        if known is None:
            with self._ways.asking(ref):
                known = self._resolve(ref)
                self._ways.keep(ref, known, holds_s=HOLDS_S / 2)  # the response cache may add the other half
        return known

    def _resolve(self, ref: str) -> Resolved:
        answer = self._calls.parts(self._deadline(), Resolved, "RESOLVE", ref)
        data = b"".join(answer)
        if len(data) == answer.end.size:
            self._files.keep(str(answer.end.cid), data, len(data) + ENTRY_BYTES)
        return answer.end

    def read(self, ref: Ref, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        """Like `Client.read`, but a small file that was just resolved is served from the cache."""
        data = self._files.find(str(ref))
        if data is None and length is not None:
            return Stretch(super().read(ref, offset, length), partial(self._pour, str(ref), offset, length))
        if data is None:
            return super().read(ref, offset, length)
        return iter([data[offset : None if length is None else offset + length]])

    def _pour(self, ref: str, offset: int, length: int, client: socket.socket) -> int:
        """Let the node write to the client's socket for as long as the client keeps up. Return the bytes sent."""
        end = self._calls.parts(self._deadline(), Poured, "POUR", ref, offset, length, fds=(client.fileno(),)).end
        if end.is_gone:
            raise ConnectionError("the client disconnected")
        return end.sent

    def may_show(self, name: str) -> bool:
        """Return whether a listing may contain this name and its CID. See `anonymous_access.GuardedNode`."""
        return True

    def shards(self) -> str:
        """Return the state of the cluster's shards, one character per shard (see `core/stats.py`)."""
        return stats.parse_shards(self._ask("SHARDS", "cluster"))

    def traffic(self) -> list[stats.Traffic]:
        """Return the cluster's traffic over the last hour."""
        return stats.parse_traffic(self._ask("TRAFFIC", "cluster"))

    def small(self, cids: list[CID]) -> dict[CID, bytes]:
        """Fetch up to `block_batch.MAX_BLOCKS_PER_BATCH` verified raw blocks of at most 64 KiB each. The result may
        omit some.
        """
        body = self._calls.body(self._deadline(), "READS", block_batch.pack_cids(dict.fromkeys(cids)))
        return {cid: bytes(data) for cid, data in block_batch.unpack(memoryview(body))}

    def block(self, cid: CID) -> bytes:
        """Fetch one verified block."""
        return self._ask("BLOCK", cid)

    def _ask(self, verb: str, *words: Any) -> bytes:
        with self._calls.pool.connection(self._deadline()) as connection:
            return connection.request(verb, *words)

    def page(self, limit: int, after: str | None = None, name: str | None = None) -> Page:
        """Return a page of pins, optionally only those with the given name."""
        wishes = wire.dump_json({"limit": limit, "after": after, "name": name})
        return parse_line(Page, self._calls.body(self._deadline(), "PAGE", wishes))

    def keep(self, pieces: Pieces, options: dict[str, Any]) -> Stored:
        """Store a file that arrives in pieces. If `pieces` raises, nothing is pinned."""
        with self.storing(options) as out:
            out.record("FILE", b"-")
            _send(out, pieces)
            return parse(Stored, out.end())

    def storing(self, options: dict[str, Any]) -> AbstractContextManager[RequestStream]:
        """Open a STORE request whose records the caller sends. If the `with` block raises, nothing is pinned."""
        return outgoing(self._calls, "STORE", options, self._deadline(), None)

    # --- requests of the S3 gateway ----------------------------------------------------------------------

    def rows(self, **wish: Any) -> dict[str, Any]:
        """Read ledger rows, linearizably by default. The keyword arguments are the fields of a ROWS request."""
        answer = rest = self._tell("ROWS", wish)
        while rest.pop("is_cut", False):
            found = answer["rows"]
            rest = self._tell("ROWS", wish | {"after": found[-1][:4], "limit": wish["limit"] - len(found)})
            found += rest["rows"]
        return answer

    def stamp_ms(self) -> int:
        """Return the cluster time to record as the start of an age or a retention period."""
        offset_ms = self._clock.await_answer("offset")
        if offset_ms is None:
            with self._clock.asking("offset"):
                offset_ms = self._tell("ROWS", {"clock": True})["stamp_ms"] - time.monotonic() * 1000
                self._clock.keep("offset", offset_ms, holds_s=CLOCK_S)
        return prefer_own(time.time_ns() // 1_000_000, int(offset_ms + time.monotonic() * 1000))

    def confirmed_ms(self) -> int | None:
        """Return the time against which retention expires, or None until a majority of members confirms it."""
        confirmed_ms: int | None = self._tell("ROWS", {"clock": True})["confirmed_ms"]
        return confirmed_ms

    def change(self, change: Change) -> int | RowKey:
        """Commit a ledger transaction. Return its sequence number, or the key of a row that changed since it was read.
        """
        outcome: Any = self._tell("CHANGE", change.to_wire()).get("outcome")
        return outcome if isinstance(outcome, int) else RowKey(*outcome)

    def compose(self, parts: list[tuple[str, int]]) -> dict[str, Any]:
        """Concatenate files, each given by its CID and size, into one file."""
        with self._calls.pool.connection(self._deadline()) as connection:
            answer = connection.stream("COMPOSE", body=wire.dump_json({"parts": parts}))
            for _ in answer:
                pass  # skip progress records
            return wire.parse_json(answer.result, dict)

    def signer(self, access_key: str) -> dict[str, Any]:
        """Return the permissions and the secret of an access key. Raises NotFound."""
        return self._tell("SIGNER", {"access_key": access_key})

    def _tell(self, verb: str, wish: dict[str, Any]) -> dict[str, Any]:
        return wire.parse_json(self.tell(verb, wire.dump_json(wish)), dict)

    def tell(self, verb: str, body: bytes) -> bytes:
        """Send a request to the node and return the response body."""
        return self._calls.body(self._deadline(), verb, body)

    def take_in(self, pieces: Pieces, options: dict[str, Any]) -> Imported:
        """Import a CAR that arrives in pieces. If `pieces` raises, nothing is pinned."""
        with outgoing(self._calls, "IMPORT", options, self._deadline(), None) as out:
            _send(out, pieces)
            return parse(Imported, out.end())


def _send(out: RequestStream, pieces: Pieces) -> None:
    with closing(pieces(out.stay)) as coming:
        for piece in coming:
            out.record("PART", body=piece)
    out.record("END")
