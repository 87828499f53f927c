"""Tests how `top` derives rates and graphs from a node's metrics."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.cli import top
from p2pfs.cli.top_state import Counts, Look, NodeHistory, counts_of
from p2pfs.cli.top_view import bars

TEXT = """\
# HELP p2pfs_received_bytes_total Bytes
p2pfs_received_bytes_total{door="local",verb="STORE"} 1000.0
p2pfs_received_bytes_total{door="client",verb="STORE"} 1e3
p2pfs_received_bytes_total{door="member",verb="PUT"} 5.0
p2pfs_request_seconds_count{door="local",verb="STATUS"} 7.0
p2pfs_request_seconds_count{door="local",verb="STAT"} 2.0
p2pfs_bytes_repaired_total 12.0
p2pfs_scrub_oldest_seconds +Inf
"""


def look(at: float, scrub_done: int | None = None, **counts: float) -> Look:
    scrub = SimpleNamespace(done=scrub_done, total=4096)
    return Look(at, cast(Any, SimpleNamespace(id="a", scrub=scrub)), [], Counts(**counts))


def test_only_what_users_asked_counts() -> None:
    assert counts_of(TEXT) == Counts(received_bytes=2000.0, requests=2.0, repaired_bytes=12.0)


def test_rates_are_those_between_two_looks_and_a_restart_is_no_negative_one() -> None:
    watched = NodeHistory()
    for one in (look(0.0), look(2.0, sent_bytes=100.0, requests=4.0, seconds=1.0), look(4.0)):
        watched.take(one)
    assert [(it.sent, it.requests, it.answer_s) for it in watched.rates] == [(50.0, 2.0, 0.25), (0.0, 0.0, 0.0)]


def test_the_pace_of_a_scrub_is_known_while_there_is_one() -> None:
    watched = NodeHistory()
    watched.take(look(0.0, scrub_done=10))
    watched.take(look(2.0, scrub_done=30))
    assert watched.scrubbed_shards_s == 10.0
    watched.take(look(4.0))
    assert watched.scrubbed_shards_s is None


@pytest.mark.parametrize(("values", "width", "drawn"), [
    ([], 5, ""), ([0.0, 0.0], 5, "  "), ([0.0, 1.0, 8.0], 5, " ▁█"), ([1.0, 8.0, 0.0, 4.0], 2, "█▄"), ([1.0], 0, ""),
])
def test_bars_are_as_high_as_the_highest(values: list[float], width: int, drawn: str) -> None:
    assert bars(values, width) == drawn


def test_without_rich_top_says_how_to_get_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "p2pfs.cli.top_view", None)
    with pytest.raises(errors.UsageError, match="pip install rich"):
        top._view()
