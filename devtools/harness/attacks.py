"""Denial-of-service attacks on a test node, for the tests and for `python -m devtools.bench attack`.

`python -m devtools.harness.attacks NAME ADDRESS < SECRET` prints `begun` once it is under way, and runs until it is
killed. Attacks by a member use a valid cluster certificate.
"""

import contextlib
import datetime
import itertools
import json
import os
import select
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import devtools.harness.all_verbs  # noqa: F401
from devtools.harness.cluster import ROOT
from p2pfs import errors
from p2pfs.catalog.pins import Pin
from p2pfs.cluster.hlc import MAX_AHEAD_MS, stamp_of
from p2pfs.cluster.swim.member import MAX_INCARNATION, Member
from p2pfs.cluster.verbs import Table
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.net import certificates, tls
from p2pfs.net.client_connection import Connection, connect, split_address
from p2pfs.protocol import wire

GHOSTS = 10_000
ROWS = 1000
PIN_BATCH_SIZE = 250
SLOW_CONNECTIONS = 300
"""The number of connections that a slow attacker tries to hold."""
THREADS = 4
PAUSE_S = 0.2
CLIENT_HELLO = b"\x16\x03\x01\x3f\xff\x01" + bytes(1000)
"""The start of a TLS handshake record that announces a large length."""


class Target:
    """The node under attack, and the credentials to reach it as a member."""

    def __init__(self, address: str, secret: str, folder: Path) -> None:
        self.address = address
        authority, key = certificates.derive_authority(secret), certificates.new_key()
        self.id = certificates.node_id_of(certificates.public_bytes(certificates.load_key(key)))
        now = datetime.datetime.now(datetime.UTC)
        contents = {
            "ca.pem": authority.pem, "key.pem": key,
            "cert.pem": certificates.issue(authority, certificates.load_key(key), self.id, now),
        }
        for name, data in contents.items():
            (folder / name).touch(0o600)
            (folder / name).write_bytes(data)
        self.context = tls.client_context_from_dir(str(folder))
        self.member = Member(self.id, "evil", ("127.0.0.1:9",), incarnation=int(time.time() * 1000))

    def plain(self) -> socket.socket:
        """Open a connection without TLS."""
        return socket.create_connection(split_address(self.address), timeout=10.0)

    def connect(self) -> Connection:
        """Open a connection as a member."""
        connection = connect(self.address, self.context, 10.0, None)
        try:
            connection.request("HELLO", wire.VERSION, self.id, "0" * 16, 0)
        except BaseException:
            connection.close()
            raise
        return connection

    def broadcasts(self, rows: list[Member]) -> bytes:
        """Encode a membership broadcast from this member."""
        return Table(self.member, rows).to_body()


# --- unauthenticated clients -------------------------------------------------------------------------

def trickle(target: Target) -> Iterator[None]:
    """Hold many connections that begin a handshake and occasionally send a byte."""
    return _slowly(target.plain, CLIENT_HELLO)


def _slowly(open_one: Callable[[], socket.socket], text: bytes) -> Iterator[None]:
    socks: dict[socket.socket, int] = {}
    while True:
        with contextlib.suppress(OSError, errors.P2pfsError):
            while len(socks) < SLOW_CONNECTIONS:
                socks[open_one()] = 0
        for sock, sent in list(socks.items()):
            try:
                sock.sendall(text[sent % len(text) : sent % len(text) + 1])
                socks[sock] += 1
                if select.select([sock], [], [], 0)[0] and not sock.recv(4096):
                    raise ConnectionResetError
            except OSError:
                sock.close()
                del socks[sock]
        yield
        time.sleep(PAUSE_S)


def handshakes(target: Target) -> Iterator[None]:
    """Repeat TLS handshakes without a cluster certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    while True:
        with contextlib.suppress(OSError), target.plain() as plain, context.wrap_socket(plain) as secure:
            secure.recv(1)
        yield


def knocks(target: Target) -> Iterator[None]:
    """Repeatedly open a connection and close it immediately."""
    while True:
        with contextlib.suppress(OSError):
            target.plain().close()
        yield


# --- members -----------------------------------------------------------------------------------------

def connections(target: Target) -> Iterator[None]:
    """Open as many connections as possible, and leave them idle."""
    kept = []
    while True:
        with contextlib.suppress(errors.P2pfsError):
            kept.append(target.connect())
        yield


def crawl(target: Target) -> Iterator[None]:
    """Open as many connections as possible, and send a request byte by byte on each."""
    context = target.context

    def open_one() -> socket.socket:
        return tls.connect(target.plain(), context, target.address, 10.0)

    return _slowly(open_one, b"STATUS")


def _repeat(target: Target, send: Callable[[Connection], object]) -> Iterator[None]:
    """Repeat a request forever, reconnecting when the connection is lost."""
    while True:
        with contextlib.suppress(errors.P2pfsError), contextlib.closing(target.connect()) as connection:
            while True:
                with contextlib.suppress(errors.NotFound, errors.Refused):
                    send(connection)
                yield
        yield


def ghosts(target: Target) -> Iterator[None]:
    """Repeatedly announce ten thousand nonexistent members, each with the maximum capacity."""
    numbers = itertools.count()

    def send(connection: Connection) -> None:
        start = next(numbers) * ROWS % GHOSTS
        rows = [
            Member(f"ghost-{number:040}", f"ghost-{number}", (f"127.0.0.1:{2 + number % 1000}",), capacity=10_000.0,
                   incarnation=target.member.incarnation)
            for number in range(start, start + ROWS)
        ]
        connection.request("MEMBERS", body=target.broadcasts(rows))

    return _repeat(target, send)


def clocks(target: Target) -> Iterator[None]:
    """Send extreme incarnations and timestamps: zero, near the limit of what is accepted, and the largest possible."""
    numbers = itertools.count()

    def send(connection: Connection) -> None:
        now_ms = int(time.time() * 1000)
        for incarnation in (MAX_INCARNATION, 0, now_ms + MAX_AHEAD_MS + 60_000):
            connection.request("PING", body=target.broadcasts([target.member._replace(
                id=f"late-{next(numbers)}", incarnation=incarnation, state="dead", dead_s=MAX_INCARNATION
            )]))
        stamps = [0, stamp_of(now_ms + MAX_AHEAD_MS - 100), 2**63 - 1]
        connection.request("PIN", body=wire.dump_json([
            _pin(next(numbers), stamp, target.id).to_wire() for stamp in stamps
        ]))

    return _repeat(target, send)


def pins(target: Target) -> Iterator[None]:
    """Send an endless stream of pins whose roots do not exist."""
    numbers = itertools.count()

    def send(connection: Connection) -> None:
        stamp = stamp_of(int(time.time() * 1000))
        connection.request("PIN", body=wire.dump_json([
            _pin(next(numbers), stamp, target.id).to_wire() for _ in range(PIN_BATCH_SIZE)
        ]))

    return _repeat(target, send)


def _pin(number: int, stamp: int, origin: str) -> Pin:
    cid = CID(RAW, multihash(SHA2_256, b"%d" % number))
    return Pin(cid, f"evil-{os.getpid()}-{number}", 1, None, 1, 1, 1, stamp, origin)


def questions(target: Target) -> Iterator[None]:
    """Repeatedly send HAVE for thousands of blocks, and request a whole catalog partition."""
    body = b"\n".join(str(CID(RAW, multihash(SHA2_256, b"%d" % number))).encode() for number in range(4096))

    def send(connection: Connection) -> None:
        connection.request("HAVE", "check", body=body)
        list(connection.stream("DIFFPINS", os.getpid() % 256, body=b""))

    return _repeat(target, send)


def readers(target: Target) -> Iterator[None]:
    """Start as many large reads as possible without consuming the responses."""
    with contextlib.closing(target.connect()) as connection:
        rows = [json.loads(line) for part in connection.stream("PINS") for line in part.splitlines()]
    largest = max(rows, key=lambda row: row["size"])["cid"]
    kept: list[Connection] = []
    while True:
        with contextlib.suppress(errors.P2pfsError):
            kept.append(target.connect())
            kept[-1].stream("READ", largest, 0, None)
        yield


ATTACKS: dict[str, Callable[[Target], Iterator[None]]] = {
    attack.__name__: attack for attack in (
        trickle, handshakes, knocks, connections, crawl, ghosts, clocks, pins, questions, readers,
    )
}
SINGLE_THREADED = {"trickle", "crawl"}
"""Attacks that run in a single thread."""


@contextlib.contextmanager
def under_attack(name: str, address: str, secret: str) -> Iterator[None]:
    """Run a process that attacks a node for the duration of the `with` block."""
    process = subprocess.Popen(
        [sys.executable, "-m", "devtools.harness.attacks", name, address],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    try:
        assert process.stdin is not None and process.stdout is not None
        process.stdin.write(secret)
        process.stdin.close()
        if process.stdout.readline().strip() != "begun":
            raise RuntimeError(f"the attack {name} did not begin")
        yield
        if process.poll() is not None:
            raise RuntimeError(f"the attack {name} ended with {process.returncode}")
    finally:
        process.kill()
        process.wait()
        if process.stdout is not None:
            process.stdout.close()


def main(name: str, address: str) -> None:
    """Run the attack until the process is killed."""
    with tempfile.TemporaryDirectory() as folder:
        target = Target(address, sys.stdin.read().strip(), Path(folder))
    begun = threading.Event()

    def work() -> None:
        for _ in ATTACKS[name](target):
            begun.set()
        os._exit(1)

    for _ in range(1 if name in SINGLE_THREADED else THREADS):
        threading.Thread(target=work, daemon=True).start()
    begun.wait()
    print("begun", flush=True)
    threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
