"""A scriptable in-process member of a real cluster. It has the secret, and speaks TLS and the wire protocol."""

import collections
import contextlib
import io
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any

from devtools.harness.cluster import Cluster, wait_until
from p2pfs.catalog.pins import PARTITIONS
from p2pfs.catalog.verbs import Digests
from p2pfs.cluster.swim.member import Member
from p2pfs.cluster.verbs import Table
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.formats.json_records import encode
from p2pfs.net import tls
from p2pfs.net.client_connection import connect
from p2pfs.net.framed_socket import Stream
from p2pfs.net.server import Session
from p2pfs.protocol import wire
from p2pfs.protocol.block_verbs import LENGTH, Listing
from p2pfs.protocol.wire import Line
from p2pfs.repair.audit.audit_counts import AuditCounts
from p2pfs.version import VERSION
from tests import sockets

SMALL_READ = "GETBLOCKS small"
"""This mode has a behaviour and a counter of its own."""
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
        handlers = {name: self._handler(name) for name in _HONEST.keys() - {SMALL_READ}}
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
            name = SMALL_READ if (verb, *line.args) == ("GETBLOCKS", "small") else verb
            self.requests[name] += 1
            self.overrides.get(name, _HONEST[name])(self, session, line)

        return handle

    def refute_suspicion(self, body: bytes) -> None:
        """Refute reports that it is suspect or dead, since it sometimes responds late on a busy machine."""
        for row in Table.from_body(body).rows:
            if row.id == self.member.id and row.state != "alive" and row.incarnation >= self.member.incarnation:
                self.member = self.member._replace(incarnation=row.incarnation + 1)

    def broadcasts(self) -> bytes:
        """Return its gossip message, which only says that it is alive."""
        return Table(self.member, []).to_body()


def stream_of(session: Session) -> Stream:
    """Return the session's underlying stream, for violating the protocol."""
    return session._stream


# --- correct behaviour ---------------------------------------------------------------------------------

def _hello(fake: FakeMember, session: Session, line: Line) -> None:
    session.reply(wire.dump_json({
        "version": wire.VERSION, "id": fake.member.id, "instance": "0" * 16, "time_ms": int(time.time() * 1000),
        "name": "fake", "runs": True, "release": VERSION,
    }))


def _gossip(fake: FakeMember, session: Session, line: Line) -> None:
    fake.refute_suspicion(session.body())
    session.reply(fake.broadcasts())


def _have(fake: FakeMember, session: Session, line: Line) -> None:
    cids = [CID.parse(word) for word in session.body().decode().split("\n")]
    session.reply(b"".join(b"1" if cid.multihash in fake.blocks else b"0" for cid in cids))


def _received(session: Session, line: Line) -> list[tuple[CID, bytes]]:
    body = io.BytesIO(session.body())
    return [(it.cid, body.read(it.size)) for it in Listing.from_body(body.read(line.args[0]))]


def _put(fake: FakeMember, session: Session, line: Line) -> None:
    lines = []
    for cid, data in _received(session, line):
        lines.append(b"- old" if cid.multihash in fake.blocks else b"- new 1")
        fake.blocks[cid.multihash] = data
    session.reply(b"\n".join(lines))


def _content(fake: FakeMember, session: Session, change: Callable[[bytes], bytes] = bytes) -> bytes:
    """Return the body of the response to GETBLOCKS, with each block changed."""
    found = [(fake.blocks.get(it.cid.multihash, b""), it.size) for it in Listing.from_body(session.body())]
    blocks = [change(data) if 0 < len(data) <= limit else b"" for data, limit in found]
    return b"".join([*(LENGTH.pack(len(it)) for it in blocks), *blocks])


def _get(fake: FakeMember, session: Session, line: Line) -> None:
    data = _content(fake, session)
    if line.args[0] in ("search", "verify") and data == LENGTH.pack(0):
        not_found(fake, session, line)
    else:
        session.reply(data)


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


def _differences(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond that it has none of the caller's records, and no others."""
    session.reply(session.body())


_HONEST: dict[str, Behaviour] = {
    "HELLO": _hello, "PING": _gossip, "MEMBERS": _gossip, "PINGREQ": _text(b""), "HAVE": _have,
    "PUTBLOCKS": _put, "GETBLOCKS": _get, SMALL_READ: _get,
    "DISCARD": _text(b"0"), "PIN": _json({"changed": 0}), "DIGESTS": _text(Digests([0] * PARTITIONS, 0).to_body()),
    "DIFFPINS": _differences, "HEALTH": _json({
        **encode(AuditCounts()), "is_current": True, "is_running": False, "oldest_scrub_s": None,
        "lacks_records": False, "missing_shards": "0", "lost_shards": "0",
    }),
}


# --- faulty behaviour ----------------------------------------------------------------------------------

def not_found(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond with NOT_FOUND."""
    session.skip_body()
    session.has_replied = True
    stream_of(session).send(b"ERR NOT_FOUND it is not here\r\n")


def stall(fake: FakeMember, session: Session, line: Line) -> None:
    """Read the request, and never respond."""
    session.body()
    fake.closed.wait()


def stall_in_body(fake: FakeMember, session: Session, line: Line) -> None:
    """Send half of the response to GETBLOCKS, then stall."""
    _send_half(fake, session, line)
    fake.closed.wait()


def close_in_body(fake: FakeMember, session: Session, line: Line) -> None:
    """Send half of the response to GETBLOCKS, then close the connection."""
    _send_half(fake, session, line)
    stream_of(session).close()


def _send_half(fake: FakeMember, session: Session, line: Line) -> None:
    data = _content(fake, session)
    session.has_replied = True
    stream_of(session).send(wire.format_ok(len(data)), data[: len(data) // 2])


def wrong_bytes(fake: FakeMember, session: Session, line: Line) -> None:
    """Answer GETBLOCKS with blocks of the right length, and one bit of each flipped."""
    session.reply(_content(fake, session, lambda data: data[:-1] + bytes([data[-1] ^ 1])))


def garbage(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond with lines that are not valid in the protocol."""
    session.body()
    session.has_replied = True
    stream_of(session).send(b"\xff\x00 HTTP/1.1 418 teapot\r\n" * 40)


def claim_all(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond to HAVE that it has every block."""
    session.reply(b"1" * len(session.body().split(b"\n")))


def fake_put(fake: FakeMember, session: Session, line: Line) -> None:
    """Respond to PUTBLOCKS that it already had all blocks, and store none."""
    session.reply(b"\n".join(b"- old" for _ in _received(session, line)))
