"""The node behind the doors: a client of its control socket, with the questions that only doors have."""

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
"""Connections to the node that are kept between requests."""
MAX_WAYS = 4096
FILES_BYTES = 8 * 1024 * 1024
ENTRY_BYTES = 512
"""What a file on the shelf takes beside its bytes."""
CLOCK_S = 1.0
"""For so long the node's time is carried on by the monotonic clock."""


class Admitted(NamedTuple):
    """What a token allows."""

    id: str
    role: str
    expires: int


class Resolved(NamedTuple):
    """What a REF means."""

    cid: CID
    type: str
    size: int | None
    """Bytes of a file, or of a link's target."""
    trail: list[CID]
    """The root, and what each name on the path led to."""
    is_object: bool = False
    """The REF names an object in a bucket."""


class Poured(NamedTuple):
    """The end of a POUR."""

    sent: int
    is_gone: bool


class Page(NamedTuple):
    """Some pins, newest first."""

    pins: list[PinRow]
    next: str | None
    """What gives the next ones as `after`; null when these were the last."""


Pieces = Callable[[Callable[[], None]], Generator[bytes, None, None]]
"""Gives content as it comes, and calls what it is given while none does: the node takes silence for an end."""


class NodeClient(Client):
    """Safe to use from all greenlets at once. Raises P2pfsError only."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self._calls.pool.most_idle = MAX_IDLE
        self._ways: TtlCache[Resolved] = TtlCache(MAX_WAYS)
        self._files: TtlCache[bytes] = TtlCache(FILES_BYTES)
        self._clock: TtlCache[float] = TtlCache(1)

    def admit(self, token: str) -> Admitted:
        """What somebody may who shows this. Raises IdentityRefused, Forbidden."""
        return parse_line(Admitted, self._calls.body(self._deadline(), "ADMIT", wire.dump_json({"token": token})))

    def resolve(self, ref: str) -> Resolved:
        """What a REF means; no more is read than the way there. What begins with a CID is remembered for a moment."""
        known = self._ways.await_answer(ref)
        if known is None and not begins_with_cid(ref):
            return self._resolve(ref)
        if known is None:
            with self._ways.asking(ref):
                known = self._resolve(ref)
                self._ways.keep(ref, known, holds_s=HOLDS_S / 2)  # answers made of it may be kept as long again
        return known

    def _resolve(self, ref: str) -> Resolved:
        answer = self._calls.parts(self._deadline(), Resolved, "RESOLVE", ref)
        data = b"".join(answer)
        if len(data) == answer.end.size:
            self._files.keep(str(answer.end.cid), data, len(data) + ENTRY_BYTES)
        return answer.end

    def read(self, ref: Ref, offset: int = 0, length: int | None = None) -> Iterator[bytes]:
        """As of any client; a small file that was resolved just now is here already."""
        data = self._files.find(str(ref))
        if data is None and length is not None:
            return Stretch(super().read(ref, offset, length), partial(self._pour, str(ref), offset, length))
        if data is None:
            return super().read(ref, offset, length)
        return iter([data[offset : None if length is None else offset + length]])

    def _pour(self, ref: str, offset: int, length: int, client: socket.socket) -> int:
        """Have the node send to a client, while he is quick; how many bytes he took."""
        end = self._calls.parts(self._deadline(), Poured, "POUR", ref, offset, length, fds=(client.fileno(),)).end
        if end.is_gone:
            raise ConnectionError("the client went away")
        return end.sent

    def may_show(self, name: str) -> bool:
        """May a listing contain this name and its CID? See `anonymous.GuardedNode`."""
        return True

    def shards(self) -> str:
        """The cluster's, a character each (`core/stats.py`)."""
        return stats.parse_shards(self._ask("SHARDS", "cluster"))

    def traffic(self) -> list[stats.Traffic]:
        """The cluster's of the last hour."""
        return stats.parse_traffic(self._ask("TRAFFIC", "cluster"))

    def small(self, cids: list[CID]) -> dict[CID, bytes]:
        """Raw blocks of at most 64 KiB, verified, up to `block_batch.MOST` of them; some may be left out."""
        body = self._calls.body(self._deadline(), "READS", block_batch.pack_cids(dict.fromkeys(cids)))
        return {cid: bytes(data) for cid, data in block_batch.unpack(memoryview(body))}

    def block(self, cid: CID) -> bytes:
        """A block, verified."""
        return self._ask("BLOCK", cid)

    def _ask(self, verb: str, *words: Any) -> bytes:
        with self._calls.pool.connection(self._deadline()) as connection:
            return connection.request(verb, *words)

    def page(self, limit: int, after: str | None = None, name: str | None = None) -> Page:
        """Some pins, of all names or of one."""
        wishes = wire.dump_json({"limit": limit, "after": after, "name": name})
        return parse_line(Page, self._calls.body(self._deadline(), "PAGE", wishes))

    def keep(self, pieces: Pieces, options: dict[str, Any]) -> Stored:
        """Store a file that comes in pieces. What `pieces` raises leaves no pin."""
        with self.storing(options) as out:
            out.record("FILE", b"-")
            _send(out, pieces)
            return parse(Stored, out.end())

    def storing(self, options: dict[str, Any]) -> AbstractContextManager[RequestStream]:
        """A store whose records the caller sends; left by an exception it leaves no pin."""
        return outgoing(self._calls, "STORE", options, self._deadline(), None)

    # --- what the S3 door keeps its buckets with -----------------------------------------------------

    def rows(self, **wish: Any) -> dict[str, Any]:
        """Rows of the ledger, as new as anybody's; the questions are those of ROWS."""
        answer = rest = self._tell("ROWS", wish)
        while rest.pop("is_cut", False):
            found = answer["rows"]
            rest = self._tell("ROWS", wish | {"after": found[-1][:4], "limit": wish["limit"] - len(found)})
            found += rest["rows"]
        return answer

    def stamp_ms(self) -> int:
        """The cluster's time, to write down where an age or a retention begins."""
        offset_ms = self._clock.await_answer("offset")
        if offset_ms is None:
            with self._clock.asking("offset"):
                offset_ms = self._tell("ROWS", {"clock": True})["stamp_ms"] - time.monotonic() * 1000
                self._clock.keep("offset", offset_ms, holds_s=CLOCK_S)
        return prefer_own(time.time_ns() // 1_000_000, int(offset_ms + time.monotonic() * 1000))

    def confirmed_ms(self) -> int | None:
        """The time by which a retention may end; None while no majority of the members confirms one."""
        confirmed_ms: int | None = self._tell("ROWS", {"clock": True})["confirmed_ms"]
        return confirmed_ms

    def change(self, change: Change) -> int | RowKey:
        """Change rows; the number that the change got, or the place that was not as it was seen."""
        outcome: Any = self._tell("CHANGE", change.to_wire()).get("outcome")
        return outcome if isinstance(outcome, int) else RowKey(*outcome)

    def compose(self, parts: list[tuple[str, int]]) -> dict[str, Any]:
        """One file of several, each with its CID and size."""
        with self._calls.pool.connection(self._deadline()) as connection:
            answer = connection.stream("COMPOSE", body=wire.dump_json({"parts": parts}))
            for _ in answer:
                pass  # progress
            return wire.parse_json(answer.result, dict)

    def signer(self, access_key: str) -> dict[str, Any]:
        """What an access key may, and its secret. Raises NotFound."""
        return self._tell("SIGNER", {"access_key": access_key})

    def _tell(self, verb: str, wish: dict[str, Any]) -> dict[str, Any]:
        return wire.parse_json(self.tell(verb, wire.dump_json(wish)), dict)

    def tell(self, verb: str, body: bytes) -> bytes:
        """What the node answers to a message."""
        return self._calls.body(self._deadline(), verb, body)

    def take_in(self, pieces: Pieces, options: dict[str, Any]) -> Imported:
        """As `keep`, of a CAR."""
        with outgoing(self._calls, "IMPORT", options, self._deadline(), None) as out:
            _send(out, pieces)
            return parse(Imported, out.end())


def _send(out: RequestStream, pieces: Pieces) -> None:
    with closing(pieces(out.stay)) as coming:
        for piece in coming:
            out.record("PART", body=piece)
    out.record("END")
