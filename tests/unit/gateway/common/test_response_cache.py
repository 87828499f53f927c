"""Tests the response cache: who gets cached responses, for how long, and for which requests."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import cast

import pytest
from werkzeug.test import Client

from p2pfs.access.verbs import VerifiedToken
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.common import ttl_cache
from p2pfs.gateway.common.node_client import NodeClient, Resolved
from p2pfs.gateway.common.token_auth import Authenticator
from p2pfs.gateway.router import CACHE_TTL_S, REFRESH_AFTER_S, Router

DATA = b"0123456789"
FILE = CID.parse("bafkreiepinbumzepnoln7co5vea4kf3lcctnqolb3u6bvsellgznymt2uq")
PATH = f"/ipfs/{FILE}?filename=a.txt"


@pytest.fixture
def now(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """A fake monotonic clock that the test can advance."""
    now = [100.0]
    clock = SimpleNamespace(monotonic=lambda: now[0])
    monkeypatch.setattr("p2pfs.gateway.router.time", clock)
    monkeypatch.setattr(ttl_cache, "now_s", clock.monotonic)
    return now


@pytest.fixture(autouse=True)
def _without_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("GuardedNode", "CallerNode"):
        monkeypatch.setattr(f"p2pfs.gateway.router.{name}", lambda node, *_: node)


class FakeNode:
    """A fake node with one file."""

    def __init__(self) -> None:
        self.transport = self
        self.calls = 0
        self.on_resolve: Callable[[], None] = lambda: None

    def resolve(self, ref: str) -> Resolved:
        self.calls += 1
        self.on_resolve()
        return Resolved(FILE, "file", len(DATA), [FILE])

    def read(self, ref: CID, start: int, length: int) -> Iterator[bytes]:
        return iter([DATA[start : start + length]])

    reader = NodeClient.reader

    def call(self, verb, request) -> VerifiedToken:
        return VerifiedToken("id", "read", 2**40, "", "", "")


def make_client(node: FakeNode, anonymous: str) -> Client:
    router = Router(cast("NodeClient", node))
    router.authenticator = Authenticator(cast("NodeClient", node), anonymous)
    return Client(router)


def test_cacheable_response_is_reused_until_expiry(now: list[float]) -> None:
    node = FakeNode()
    client = make_client(node, "read")
    first, second = client.get(PATH), client.get(PATH)
    assert (first.data, second.data, node.calls) == (DATA, DATA, 1)
    assert list(first.headers) == list(second.headers)
    part = client.get(PATH, headers={"Range": "bytes=2-3"})
    assert (part.status_code, part.data) == (206, b"23")
    assert client.get(PATH, headers={"If-None-Match": f'"{FILE}"'}).status_code == 304
    assert client.get(PATH, headers={"Accept": "application/vnd.ipld.raw"}).headers["Etag"] == f'"{FILE}.raw"'
    assert client.head(PATH).data == b""
    node.calls = 0
    now[0] += CACHE_TTL_S + 0.1
    assert (client.get(PATH).data, node.calls) == (DATA, 1)


def test_refresh_does_not_block_other_requests(now: list[float]) -> None:
    node = FakeNode()
    client = make_client(node, "read")
    client.get(PATH)
    others: list[bytes] = []
    node.on_resolve = lambda: others.append(client.get(PATH).data)
    now[0] += REFRESH_AFTER_S + 0.1
    assert client.get(PATH).data == DATA
    assert (others, node.calls) == ([DATA], 2)


def test_cached_response_needs_read_permission(now: list[float]) -> None:
    client = make_client(FakeNode(), "none")
    assert client.get(PATH, headers={"Authorization": "Bearer x"}).data == DATA
    assert client.get(PATH).status_code == 401
