"""Tests when the S3 gateway falls back from a batch of leaves to a request for one file, and batches with TLS."""

import contextlib
import random
import socket
import ssl
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from devtools.harness.certificates import self_signed
from p2pfs import errors, green
from p2pfs.buckets.gateway_verbs import SENDLEAVES
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.gateway.buckets.read_batching import ObjectReads
from p2pfs.gateway.http import streaming
from p2pfs.gateway.http.server import tls_context
from p2pfs.gateway.http.streaming import NodeRange, NotSent, RangeBody
from p2pfs.net.socket_sink import SocketSink
from p2pfs.protocol import wire

REF = str(CID(RAW, multihash(SHA2_256, b"leaf")))
SIZE = 100_000


@pytest.mark.parametrize(("case", "expected"), [
    ("usual", ["SENDLEAVES", "SENDLEAVES"]),
    ("left out", ["SENDLEAVES", "SEND", "SENDLEAVES", "SEND"]),
    ("small socket buffer", ["SEND", "SEND"]),
])
def test_requests_for_two_reads(case: str, expected: list[str]) -> None:
    verbs = []

    def send_leaves(ranges: list[Any]) -> list[int]:
        verbs.append("SENDLEAVES")
        return [0 if case == "left out" else SIZE]

    def pour(*args: Any) -> int:
        verbs.append("SEND")
        return SIZE

    node: Any = SimpleNamespace(
        downloads=SimpleNamespace(
            send_leaves=send_leaves, send_direct=pour, node_range=lambda *_: NodeRange(None, pour)
        ),
    )
    reads = ObjectReads(node)
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096 if case == "small socket buffer" else SIZE)
        for _ in range(2):
            assert RangeBody(lambda start, length: reads.content(REF, SIZE, start, length), 0, SIZE).send_to(client)
    assert verbs == expected


class TlsDownloads:
    """Clients that each want a range of one leaf, and a node that counts its requests."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self_signed(folder, "gateway")
        (context := tls_context()).load_cert_chain(folder / "cert.pem", folder / "key.pem")
        trusting = ssl.create_default_context(cafile=folder / "cert.pem")
        self.leaf, self.ours, self.theirs = random.randbytes(SIZE), [], []
        self.batches: list[int] = []
        self.streamed: list[int] = []
        self.left_out: set[int] = set()
        self.on_batch = lambda: None
        self._reads = ObjectReads(SimpleNamespace(downloads=self))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * SIZE)
        for _ in range(6):
            client = socket.create_connection(listener.getsockname())
            green.run_all("handshake", [
                lambda: self.ours.append(context.wrap_socket(listener.accept()[0], server_side=True)),
                lambda sock=client: self.theirs.append(trusting.wrap_socket(sock, server_hostname="127.0.0.1")),
            ])
            stack.enter_context(self.ours[-1])
            stack.enter_context(self.theirs[-1])

    send_leaves = None

    def read_leaves(self, leaves: list[Any], buffer: memoryview) -> list[memoryview]:
        self.batches.append(len(leaves))
        self.on_batch()
        return [
            memoryview(b"" if offset in self.left_out else head.encode() + self.leaf[offset : offset + length])
            for _, _, offset, length, head in leaves
        ]

    def node_range(self, ref: str, offset: int, length: int) -> NodeRange:
        def read_into(view: memoryview) -> None:
            view[:] = rest[: len(view)]
            del rest[: len(view)]

        def request() -> contextlib.nullcontext[Any]:
            self.streamed.append(offset)
            return contextlib.nullcontext(SimpleNamespace(await_part=lambda: len(rest) or None, read_into=read_into))

        rest = bytearray(self.leaf[offset : offset + length])
        return NodeRange(request, None)

    def outcomes(self) -> list[object]:
        """Return for each client whether it got its head and range, or else the error and the head that is unsent."""
        def serve(number: int) -> None:
            body = RangeBody(lambda *it: self._reads.content(REF, SIZE, *it), number, SIZE - number)
            body.head = b"head"
            try:
                body.send_to(self.ours[number])
            except (OSError, errors.P2pfsError) as error:
                outcomes[number] = OSError if isinstance(error, OSError) else type(error), body.head
            else:
                with self.theirs[number].makefile("rb") as file:
                    outcomes[number] = file.read(4 + SIZE - number) == b"head" + self.leaf[number:]

        outcomes: list[object] = [None] * len(self.ours)
        green.run_all("serve", [bool, *(lambda it=it: serve(it) for it in range(len(self.ours)))])
        return outcomes


@pytest.fixture
def downloads(tmp_path: Path) -> Iterator[TlsDownloads]:
    with contextlib.ExitStack() as stack, green.deadline(60, "the test"):
        yield TlsDownloads(tmp_path, stack)


def test_tls_clients_share_a_request_unless_their_leaf_is_left_out_or_does_not_fit(downloads: TlsDownloads) -> None:
    downloads.left_out = {1}
    downloads.ours[2].setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SIZE // 2)
    downloads.theirs[2].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2 * SIZE)
    assert downloads.outcomes() == [True] * 6
    assert (downloads.batches, sorted(downloads.streamed)) == ([5], [1, 2])


def test_long_heads_do_not_fail_the_batch_of_other_clients() -> None:
    def send_leaves(ranges: list[Any]) -> list[int]:
        if len(wire.encode_body([leaf for leaf, _ in ranges])) > SENDLEAVES.max_body:
            raise errors.TooBig("the request is too long")
        return [len(leaf[-1]) + SIZE for leaf, _ in ranges]

    def serve(head: bytes) -> None:
        body = RangeBody(lambda *it: reads.content(REF, SIZE, *it), 0, SIZE)
        body.head = head
        assert body.send_to(client) == SIZE

    alone = NodeRange(None, lambda _, head: len(head) + SIZE)
    node: Any = SimpleNamespace(downloads=SimpleNamespace(send_leaves=send_leaves, node_range=lambda *_: alone))
    reads = ObjectReads(node)
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SIZE)
        heads = [b"head", *[b"\xe9" * 60_000] * 4]  # CORS repeats headers of the request
        green.run_all("serve", [bool, *(lambda it=it: serve(it) for it in heads)])


def test_a_tls_client_that_is_gone_fails_alone(downloads: TlsDownloads) -> None:
    downloads.on_batch = lambda: socket.socket.shutdown(downloads.ours[0], socket.SHUT_WR)
    assert downloads.outcomes() == [(OSError, b""), *[True] * 5]
    assert (downloads.batches, downloads.streamed) == ([6], [])


def test_after_a_failed_batch_the_response_can_still_be_an_error(downloads: TlsDownloads) -> None:
    def refuse() -> None:
        raise errors.Unreachable("the node is gone")

    downloads.on_batch = refuse
    assert downloads.outcomes() == [(NotSent, b"head")] * 6


def test_a_batch_returns_what_a_socket_did_not_take_after_all(downloads: TlsDownloads) -> None:
    ours, theirs, data = downloads.ours[0], downloads.theirs[0], random.randbytes(8 * 1024 * 1024)
    assert SocketSink(ours).room() < len(data)
    (rest,) = streaming.send_each([(ours, memoryview(data))])
    received = []
    with theirs.makefile("rb") as file:
        green.run_all("rest", [lambda: streaming.send(ours, rest), lambda: received.append(file.read(len(data)))])
    assert rest and received == [data]
