"""A scriptable in-process member of a real cluster. It has the secret, and speaks TLS and the wire protocol."""

from __future__ import annotations

import collections
import contextlib
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any

from devtools.harness.cluster import Cluster, wait_until
from p2pfs.catalog.pins import PARTITIONS
from p2pfs.cluster.swim.member import Member, gossip_from_wire, gossip_to_wire
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.json_records import encode
from p2pfs.net import tls
from p2pfs.net.client_connection import connect
from p2pfs.net.framed_socket import Stream
from p2pfs.net.server import Session
from p2pfs.protocol import block_batch, stripe_messages, wire
from p2pfs.protocol.wire import Line
from p2pfs.repair.audit.audit_counts import AuditCounts
from tests import sockets

Behaviour = Callable[["FakeMember", Session, Line], None]


class FakeMember:
    """A member that keeps its blocks in memory, and behaves correctly unless `overrides` overrides a verb."""

    def __init__(self, folder: Path, cluster: Cluster) -> None:
        self._cluster = cluster
        self._secret = cluster[0].options["cluster.secret"]
        self._folder = folder / "fake"
        self._stack = contextlib.ExitStack()
        self.overrides: dict[str, Behaviour] = {}
        self.requests: collections.Counter[str] = collections.Counter()
        """Requests so far, by verb."""
        self.blocks: dict[Multihash, bytes] = {}
        self.closed = threading.Event()
        """Set on exit; stalling handlers wait for it."""

    def __enter__(self) -> FakeMember:
        material = sockets.issue_tls_files(self._folder, self._secret)
        handlers = {name: self._handler(name) for name in _HONEST}
        server = self._stack.enter_context(sockets.running(self._folder, handlers, node=material))
        self._stack.callback(self.closed.set)
        self.member = Member(
            id=material.id, name="fake", addresses=(server.address,), incarnation=int(time.time() * 1000)
        )
        address = self._cluster[0].address
        connection = connect(address, tls.client_context(*material.files), 10.0, None)
        with contextlib.closing(connection):
            connection.request("HELLO", wire.VERSION, self.member.id, "0" * 16, int(time.time() * 1000))
            connection.request("MEMBERS", body=self.broadcasts())
        for node in self._cluster:
            wait_until(lambda node=node: node.states().get("fake") == "alive", 60, f"{node.name} takes it for alive")
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.closed.set()
        self._stack.close()

    def _handler(self, verb: str) -> Callable[[Session, Line], None]:
        def handle(session: Session, line: Line) -> None:
            name = "GET" if verb in ("TAKE", "TAKES") else verb  # they share the behaviour and the counter of GET
            self.requests[name] += 1
            self.overrides.get(name, _HONEST[name])(self, session, line)

        return handle

    def refute_suspicion(self, body: bytes) -> None:
        """Refute reports that it is suspect or dead, since it sometimes responds late on a busy machine."""
        for row in gossip_from_wire(wire.parse_json(body, dict))[1]:
            if row.id == self.member.id and row.state != "alive" and row.incarnation >= self.member.incarnation:
                self.member = self.member._replace(incarnation=row.incarnation + 1)

    def broadcasts(self) -> bytes:
        """Return its gossip message, which only says that it is alive."""
        return wire.dump_json(gossip_to_wire(self.member, []))


def stream_of(session: Session) -> Stream:
    """Return the session's underlying stream, for violating the protocol."""
    return session._stream


# --- correct behaviour ---------------------------------------------------------------------------------

def _hello(fake: FakeMember, session: Session, line: Line) -> None:
    session.reply(wire.dump_json({
        "version": wire.VERSION, "id": fake.member.id, "instance": "0" * 16, "time_ms": int(time.time() * 1000),
        "name": "fake", "runs": True,
    }))


def _gossip(fake: FakeMember, session: Session, line: Line) -> None:
    fake.refute_suspicion(session.body())
    session.reply(fake.broadcasts())


def _have(fake: FakeMember, session: Session, line: Line) -> None:
    cids = [CID.parse(word) for word in session.body().decode().split("\n")]
    session.reply(b"".join(b"1" if cid.multihash in fake.blocks else b"0" for cid in cids))


def _put(fake: FakeMember, session: Session, line: Line) -> None:
    data = bytearray(line.length)
    session.body_into(memoryview(data))
    is_new = line.args[0].multihash not in fake.blocks
    fake.blocks[line.args[0].multihash] = bytes(data)
    session.reply(b"new 1" if is_new else b"old")


def _content(fake: FakeMember, line: Line, change: Callable[[bytes], bytes] = bytes) -> bytes | None:
    """Return the body of the response to GET, TAKE or TAKES, with each block changed."""
    if line.verb.name != "TAKES":
        return change(data) if (data := fake.blocks.get(line.args[0].multihash)) is not None else None
    blocks = [change(fake.blocks.get(cid.multihash, b"")) for cid, _ in stripe_messages.parse_blocks(line.args[0])]
    return b"".join([*(stripe_messages.LENGTH.pack(len(it)) for it in blocks), *blocks])


def _get(fake: FakeMember, session: Session, line: Line) -> None:
    data = _content(fake, line)
    if data is None:
        not_found(fake, session, line)
    else:
        session.reply(data)


def _puts(fake: FakeMember, session: Session, line: Line) -> None:
    lines = []
    for cid, data in block_batch.unpack(memoryview(session.body())):
        lines.append(b"old" if cid.multihash in fake.blocks else b"new 1")
        fake.blocks[cid.multihash] = bytes(data)
    session.reply(b"\n".join(lines))


def _gets(fake: FakeMember, session: Session, line: Line) -> None:
    cids = block_batch.unpack_cids(session.body(), block_batch.MAX_BLOCKS_PER_BATCH)
    session.reply(block_batch.pack((cid, fake.blocks[cid.multihash]) for cid in cids if cid.multihash in fake.blocks))


def _json(value: Any) -> Behaviour:
    def answer(fake: FakeMember, session: Session, line: Line) -> None:
        session.body()
        session.reply(wire.dump_json(value))

    return answer


def _text(data: bytes) -> Behaviour:
    def answer(fake: FakeMember, session: Session, line: Line) -> None:
        session.body()
        session.reply(data)

    return answer


def _bucket(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond that it has none of the caller's records, and no others."""
    session.reply(session.body())


_HONEST: dict[str, Behaviour] = {
    "HELLO": _hello, "PING": _gossip, "MEMBERS": _gossip, "PINGREQ": _text(b""), "HAVE": _have, "PUT": _put,
    "GET": _get, "TAKE": _get, "TAKES": _get,
    "PUTS": _puts, "GETS": _gets,
    "DISCARD": _text(b"0"), "PIN": _json({"changed": 0}), "DIGESTS": _text(b"\n".join([b"0" * 32] * PARTITIONS)),
    "BUCKET": _bucket, "HEALTH": _json({**encode(AuditCounts()), "is_current": True, "is_running": False,
                                          "oldest_scrub_s": None, "missing_shards": "0", "lost_shards": "0"}),
}


# --- faulty behaviour ----------------------------------------------------------------------------------

def not_found(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond with NOT_FOUND."""
    session.has_replied = True
    stream_of(session).send(b"ERR NOT_FOUND it is not here\r\n")


def stall(fake: FakeMember, session: Session, line: Line) -> None:
    """Read the request, and never respond."""
    session.body()
    fake.closed.wait()


def stall_in_body(fake: FakeMember, session: Session, line: Line) -> None:
    """Send half of the response to GET, then stall."""
    _send_half(fake, session, line)
    fake.closed.wait()


def close_in_body(fake: FakeMember, session: Session, line: Line) -> None:
    """Send half of the response to GET, then close the connection."""
    _send_half(fake, session, line)
    stream_of(session).close()


def _send_half(fake: FakeMember, session: Session, line: Line) -> None:
    data = _content(fake, line)
    session.has_replied = True
    stream_of(session).send(wire.format_ok(len(data)), data[: len(data) // 2])


def wrong_bytes(fake: FakeMember, session: Session, line: Line) -> None:
    """Answer GET with a block of the right length, and one bit of it flipped."""
    session.reply(_content(fake, line, lambda data: data and data[:-1] + bytes([data[-1] ^ 1])))


def wrong_small_bytes(fake: FakeMember, session: Session, line: Line) -> None:
    """Answer GETS with blocks of the right length and with other bytes."""
    cids = [
        cid
        for cid in block_batch.unpack_cids(session.body(), block_batch.MAX_BLOCKS_PER_BATCH)
        if cid.multihash in fake.blocks
    ]
    session.reply(block_batch.pack((cid, bytes(len(fake.blocks[cid.multihash]))) for cid in cids))


def garbage(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond with lines that are not valid in the protocol."""
    session.body()
    session.has_replied = True
    stream_of(session).send(b"\xff\x00 HTTP/1.1 418 teapot\r\n" * 40)


def claim_all(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond to HAVE that it has every block."""
    session.reply(b"1" * len(session.body().split(b"\n")))


def fake_puts(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond to PUTS that it already had all blocks, and store none."""
    session.reply(b"\n".join(b"old" for _ in block_batch.unpack(memoryview(session.body()))))


def fake_put(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond to PUT that it already had the block, and do not store it."""
    data = bytearray(line.length)
    session.body_into(memoryview(data))
    session.reply(b"old")
