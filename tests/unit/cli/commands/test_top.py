"""Tests how `top` derives rates and graphs from a node's metrics."""

import sys
from types import SimpleNamespace
from typing import Any, cast

import pytest

from p2pfs import errors
from p2pfs.cli.commands import top, top_view
from p2pfs.cli.commands.top_state import NodeCounters, NodeHistory, Sample, parse_counters
from p2pfs.cli.commands.top_view import sparkline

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


def sample(at: float, scrub_done: int | None = None, **counts: float) -> Sample:
    scrub = SimpleNamespace(done=scrub_done, total=4096)
    return Sample(at, cast(Any, SimpleNamespace(id="a", scrub=scrub)), [], NodeCounters(**counts))


def test_only_user_requests_are_counted() -> None:
    assert parse_counters(TEXT) == NodeCounters(received_bytes=2000.0, requests=2.0, repaired_bytes=12.0)


def test_rates_are_not_negative_after_restart() -> None:
    history = NodeHistory()
    for one in (sample(0.0), sample(2.0, sent_bytes=100.0, requests=4.0, seconds=1.0), sample(4.0)):
        history.record(one)
    assert [(it.sent, it.requests, it.answer_s) for it in history.rates] == [(50.0, 2.0, 0.25), (0.0, 0.0, 0.0)]


def test_scrub_rate_is_known_only_during_scrub() -> None:
    history = NodeHistory()
    history.record(sample(0.0, scrub_done=10))
    history.record(sample(2.0, scrub_done=30))
    assert history.scrubbed_shards_s == 10.0
    history.record(sample(4.0))
    assert history.scrubbed_shards_s is None


@pytest.mark.parametrize(("values", "width", "drawn"), [
    ([], 5, ""), ([0.0, 0.0], 5, "  "), ([0.0, 1.0, 8.0], 5, " ▁█"), ([1.0, 8.0, 0.0, 4.0], 2, "█▄"), ([1.0], 0, ""),
])
def test_sparkline_scales_to_maximum(values: list[float], width: int, drawn: str) -> None:
    assert sparkline(values, width) == drawn


def test_without_rich_top_says_how_to_get_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "p2pfs.cli.commands.top_view", None)
    with pytest.raises(errors.UsageError, match="pip install rich"):
        top._load_view()


def test_many_reasons_do_not_hide_that_a_node_is_nearly_full() -> None:
    history = NodeHistory()
    history.record(sample(0.0))
    status: Any = SimpleNamespace(verdict="degraded", node="a", reasons=list("uvwxyz"))
    peers: Any = [SimpleNamespace(state="alive", used=95, free=free) for free in (5, 50, None)]
    first, *_, last = top_view._verdict(history, status, peers)
    assert "3 nodes, 1 nearly full" in first.plain and "and 3 more" in last.plain


def test_stripes_without_a_spare_disk_are_not_nothing_to_do() -> None:
    status: Any = SimpleNamespace(left_bytes=0, shortage="", stripes=SimpleNamespace(degraded=0, at_risk=3))
    assert "another disk" in next(top_view._background_work(NodeHistory(), status)).plain
