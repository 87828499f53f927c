"""Tests when the S3 gateway falls back from a batch of leaves to a request for one file."""

import socket
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import SHA2_256, multihash
from p2pfs.gateway.buckets.read_batching import ObjectReads
from p2pfs.gateway.http.streaming import NodeRange, RangeBody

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
