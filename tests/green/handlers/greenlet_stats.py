"""Tests cluster-wide SHARDS and TRAFFIC when members do not respond or are too old to know the verb."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.core import stats
from p2pfs.core.placement import SHARDS
from p2pfs.core.protocol import wire
from p2pfs.core.stats import UNKNOWN, WHOLE, Traffic
from p2pfs.node.handlers import stats as handlers_stats
from tests.green.world import World

MINE = (WHOLE * 2000).ljust(SHARDS, UNKNOWN)
THEIRS = (WHOLE * 1000).rjust(SHARDS, UNKNOWN)


class Site:
    """A node that counts half of the shards, and two scripted peers."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(handlers_stats, "ASK_S", 0.1)
        self.world = World(3)
        self.monkeypatch = monkeypatch

    def answer(self, id: str, how: Callable[[], bytes]) -> None:
        self.monkeypatch.setattr(self.world.peers[id], "call", lambda lane, use, wait_s: how())

    def ask(self, verb: str, scope: str) -> bytes:
        said: list[bytes] = []
        services = cast(Any, SimpleNamespace(
            cluster=self.world.cluster, audit=SimpleNamespace(shards=MINE),
            config=SimpleNamespace(cluster=SimpleNamespace(replicas=2)),
            traffic=SimpleNamespace(hour=lambda: [Traffic(1, 1, 1, 1, 1)]),
        ))
        line = wire.parse_request(f"{verb} {scope}".encode())
        getattr(handlers_stats, verb.lower())(services, cast(Any, SimpleNamespace(reply=said.append)), line)
        return said[0]


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    site = Site(monkeypatch)
    yield site
    site.world.close()


def hang() -> bytes:
    green.sleep(10.0)
    return b""


def refuse() -> bytes:
    raise errors.UnknownVerb("SHARDS is not one of ...")


@pytest.mark.parametrize("how", [hang, refuse, lambda: b"no map"])
def test_what_a_silent_member_counts_is_unknown(site: Site, how: Callable[[], bytes]) -> None:
    site.answer("n0", how)
    site.answer("n1", lambda: THEIRS.encode())
    assert site.ask("SHARDS", "cluster").decode() == WHOLE * 2000 + UNKNOWN * (SHARDS - 3000) + WHOLE * 1000
    assert site.ask("SHARDS", "node").decode() == MINE


def test_traffic_of_all_is_added_up(site: Site) -> None:
    site.answer("n0", lambda: stats.traffic_to_wire([Traffic(5, 5, 5, 5, 5), Traffic(2, 2, 2, 2, 2)]))
    site.answer("n1", refuse)
    assert stats.parse_traffic(site.ask("TRAFFIC", "cluster")) == [Traffic(5, 5, 5, 5, 5), Traffic(3, 3, 3, 3, 3)]
    with pytest.raises(errors.UsageError):
        site.ask("TRAFFIC", "planet")
