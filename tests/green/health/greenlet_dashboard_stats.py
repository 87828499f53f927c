"""Tests cluster-wide SHARDS and TRAFFIC when members do not respond or refuse."""

from collections.abc import Callable, Iterator
from types import SimpleNamespace

import pytest

from p2pfs import errors, green
from p2pfs.admin.status import StatusHandlers
from p2pfs.cluster import cluster_view
from p2pfs.formats.placement import SHARDS
from p2pfs.health.console_verbs import Traffic, TrafficSample
from p2pfs.net.handler_session import handlers_of
from p2pfs.protocol import wire
from p2pfs.repair.audit.audit_counts import HEALTHY, UNKNOWN
from tests.green.world import ScriptedCluster, scripted

LOCAL_MAP = (HEALTHY * 2000).ljust(SHARDS, UNKNOWN)
PEER_MAP = (HEALTHY * 1000).rjust(SHARDS, UNKNOWN)


class StatsHarness:
    """A node that counts half of the shards, and two scripted peers."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(cluster_view, "QUERY_TIMEOUT_S", 0.1)
        self.world = ScriptedCluster(3)
        self.monkeypatch = monkeypatch

    def script(self, id: str, respond: Callable[[], bytes]) -> None:
        self.monkeypatch.setattr(self.world.peers[id], "call", scripted(respond))

    def request(self, verb: str, scope: str) -> bytes:
        replies: list[bytes] = []
        handlers = object.__new__(StatusHandlers)
        vars(handlers).update(
            cluster=self.world.cluster, parity=SimpleNamespace(policy_shortage=lambda unresponsive: None),
            audit=SimpleNamespace(diff=SimpleNamespace(shards=LOCAL_MAP), stripes=SimpleNamespace(counts_by_shard={})),
            traffic=SimpleNamespace(samples=lambda: [TrafficSample(1, 1, 1, 1, 1)]),
        )
        session = SimpleNamespace(reply=replies.append, body=bytes)
        handlers_of(handlers)[verb](session, wire.parse_request(f"{verb} {scope}".encode()))
        return replies[0]


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[StatsHarness]:
    site = StatsHarness(monkeypatch)
    yield site
    site.world.close()


def hang() -> bytes:
    green.sleep(10.0)
    return b""


def refuse() -> bytes:
    raise errors.UnknownVerb("SHARDS is not one of ...")


@pytest.mark.parametrize("how", [hang, refuse, lambda: b"no map"])
def test_shards_of_unresponsive_member_are_unknown(site: StatsHarness, how: Callable[[], bytes]) -> None:
    site.script("n0", how)
    site.script("n1", lambda: PEER_MAP.encode())
    assert site.request("SHARDS", "cluster").decode() == HEALTHY * 2000 + UNKNOWN * (SHARDS - 3000) + HEALTHY * 1000
    assert site.request("SHARDS", "node").decode() == LOCAL_MAP


def test_traffic_of_all_is_added_up(site: StatsHarness) -> None:
    site.script(
        "n0", lambda: wire.encode_body(Traffic.of([TrafficSample(5, 5, 5, 5, 5), TrafficSample(2, 2, 2, 2, 2)]))
    )
    site.script("n1", refuse)
    assert wire.decode_body(Traffic, site.request("TRAFFIC", "cluster")).samples() == [
        TrafficSample(5, 5, 5, 5, 5),
        TrafficSample(3, 3, 3, 3, 3),
    ]
    with pytest.raises(errors.UsageError):
        site.request("TRAFFIC", "planet")
