"""Tests cluster-wide SHARDS and TRAFFIC when members do not respond or refuse."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.cluster import cluster_view
from p2pfs.formats.placement import SHARDS
from p2pfs.health import dashboard_stats
from p2pfs.health.dashboard_stats import TrafficSample
from p2pfs.node.handlers.admin import status
from p2pfs.protocol import wire
from p2pfs.repair.audit.shard_states import HEALTHY, UNKNOWN
from tests.green.world import ScriptedCluster

LOCAL_MAP = (HEALTHY * 2000).ljust(SHARDS, UNKNOWN)
PEER_MAP = (HEALTHY * 1000).rjust(SHARDS, UNKNOWN)


class StatsHarness:
    """A node that counts half of the shards, and two scripted peers."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(cluster_view, "QUERY_TIMEOUT_S", 0.1)
        self.world = ScriptedCluster(3)
        self.monkeypatch = monkeypatch

    def script(self, id: str, respond: Callable[[], bytes]) -> None:
        self.monkeypatch.setattr(self.world.peers[id], "call", lambda pool, use, wait_s: respond())

    def request(self, verb: str, scope: str) -> bytes:
        replies: list[bytes] = []
        services = cast(Any, SimpleNamespace(
            cluster=self.world.cluster,
            audit=SimpleNamespace(diff=SimpleNamespace(shards=LOCAL_MAP), stripes=SimpleNamespace(counts_by_shard={})),
            config=SimpleNamespace(cluster=SimpleNamespace(replicas=2, parity="off")),
            traffic=SimpleNamespace(samples=lambda: [TrafficSample(1, 1, 1, 1, 1)]),
        ))
        line = wire.parse_request(f"{verb} {scope}".encode())
        getattr(status, verb.lower())(services, cast(Any, SimpleNamespace(reply=replies.append)), line)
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
        "n0", lambda: dashboard_stats.traffic_to_wire([TrafficSample(5, 5, 5, 5, 5), TrafficSample(2, 2, 2, 2, 2)])
    )
    site.script("n1", refuse)
    assert dashboard_stats.parse_traffic(site.request("TRAFFIC", "cluster")) == [
        TrafficSample(5, 5, 5, 5, 5),
        TrafficSample(3, 3, 3, 3, 3),
    ]
    with pytest.raises(errors.UsageError):
        site.request("TRAFFIC", "planet")
