"""Tests the aggregation of cluster health, which names every member that fails to respond, whatever the reason."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors, green
from p2pfs.core.health import Figures, Problem
from p2pfs.node.handlers import health
from p2pfs.node.handlers.health import Checkup, Overview, overview
from tests.green.world import World

WELL = Checkup(Figures(live_blocks=1, live_bytes=1), is_current=True, is_done_once=True, oldest_scrub_s=None, lost=[])


class Site:
    """A healthy node and two peers with scripted HEALTH responses."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(health, "ASK_S", 0.1)
        monkeypatch.setattr(health, "checkup", lambda services: WELL)
        self.world = World(3)
        self.monkeypatch = monkeypatch
        for id in self.world.peers:
            self.answer(id, lambda: json.dumps(WELL.to_wire()).encode())

    def answer(self, id: str, how: Callable[[], bytes]) -> None:
        """Script the result of calls to this member."""
        self.monkeypatch.setattr(self.world.peers[id], "call", lambda lane, use, wait_s: how())

    def look(self) -> Overview:
        config = SimpleNamespace(cluster=SimpleNamespace(replicas=2), repair=SimpleNamespace(rate=1 << 20))
        caller = SimpleNamespace(name="me")
        return overview(cast(Any, SimpleNamespace(cluster=self.world.cluster, config=config, caller=caller)))


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    site = Site(monkeypatch)
    yield site
    site.world.close()


def hang() -> bytes:
    green.sleep(10.0)
    return b""


def refuse() -> bytes:
    raise errors.Unreachable("gone")


def fail() -> bytes:
    raise ZeroDivisionError


def test_all_that_answer_are_counted(site: Site) -> None:
    found = site.look()
    assert (found.health.verdict, found.health.reasons) == ("healthy", ())
    assert found.figures.live_blocks == 3


@pytest.mark.parametrize("how", [hang, refuse, fail, lambda: b"no json"])
def test_a_member_that_does_not_answer_is_named_and_is_no_health(site: Site, how: Callable[[], bytes]) -> None:
    site.answer("n1", how)
    found = site.look()
    assert found.health.verdict == "degraded"
    assert found.health.reasons[0].startswith("no answer from n1")
    assert found.figures.live_blocks == 2


def test_a_problem_of_any_member_lowers_the_verdict_and_is_told_once(site: Site) -> None:
    reports = [("degraded", "slow"), ("degraded", "broken")], [("at-risk", "broken")]
    for id, problems in zip(site.world.peers, reports, strict=True):
        told = WELL._replace(problems=tuple(Problem(*it) for it in problems))
        site.answer(id, lambda told=told: json.dumps(told.to_wire()).encode())
    found = site.look()
    assert (found.health.verdict, found.health.reasons) == ("at-risk", ("broken", "slow"))


def with_problems(problems: object) -> Checkup:
    return Checkup.from_wire(json.dumps(WELL.to_wire() | {"problems": problems}).encode())


def test_problems_of_other_versions_are_understood() -> None:
    older = {key: value for key, value in WELL.to_wire().items() if key != "problems"}
    assert Checkup.from_wire(json.dumps(older).encode()) == WELL
    found = with_problems([{"verdict": "new", "text": "a\nb\ud800" + "c" * 5000}])
    assert found.problems == (Problem("degraded", "a b " + "c" * 996),)


@pytest.mark.parametrize("problems", [None, ["text"], [{"verdict": "lost"}], [{"verdict": "lost", "text": "a"}] * 33])
def test_malformed_problems_are_refused(problems: object) -> None:
    with pytest.raises(errors.ProtocolError):
        with_problems(problems)
