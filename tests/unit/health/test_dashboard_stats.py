"""Tests aggregating the members' shard maps and traffic series over the cluster."""

from __future__ import annotations

import pytest

from p2pfs import errors
from p2pfs.formats.placement import SHARDS
from p2pfs.health import dashboard_stats
from p2pfs.health.dashboard_stats import TrafficSample
from p2pfs.repair.audit.audit_counts import AuditCounts
from p2pfs.repair.audit.shard_states import DEGRADED, EMPTY, HEALTHY, LOST, SINGLE, UNAVAILABLE, UNKNOWN, shard_state


@pytest.mark.parametrize(("state", "counts"), [
    (EMPTY, AuditCounts()),
    (HEALTHY, AuditCounts(live_blocks=3)),
    (DEGRADED, AuditCounts(live_blocks=3, below_blocks=1)),
    (SINGLE, AuditCounts(live_blocks=3, below_blocks=2, single_blocks=1)),
    (UNAVAILABLE, AuditCounts(live_blocks=3, below_blocks=2, single_blocks=1, silent_blocks=1)),
    (LOST, AuditCounts(live_blocks=3, below_blocks=3, single_blocks=1, silent_blocks=1, lost_blocks=1)),
])
def test_shard_state_is_worst_block_state(state: str, counts: AuditCounts) -> None:
    assert shard_state(counts) == state


def test_shard_maps_merge_by_worst_state() -> None:
    maps = [HEALTHY + UNKNOWN + DEGRADED, UNKNOWN + UNKNOWN + SINGLE]
    found = dashboard_stats.merge_shard_maps([text.ljust(SHARDS, UNKNOWN) for text in maps])
    assert found == (HEALTHY + UNKNOWN + SINGLE).ljust(SHARDS, UNKNOWN)
    assert dashboard_stats.merge_shard_maps([]) == UNKNOWN * SHARDS  # no response must not look healthy


def test_series_align_at_last_step() -> None:
    one, two = TrafficSample(1, 1, 1, 1, 1), TrafficSample(2, 2, 2, 2, 2)
    assert dashboard_stats.sum_traffic([[one, two], [two]]) == [one, TrafficSample(4, 4, 4, 4, 4)]
    assert dashboard_stats.parse_traffic(dashboard_stats.traffic_to_wire([one, two])) == [one, two]


@pytest.mark.parametrize("body", [
    b"", b"[]", b'{"steps": 1}', b'{"steps": [[1, 2, 3, 4]]}', b'{"steps": [[1, 2, 3, 4, -1]]}',
    b'{"steps": [[1, 2, 3, 4, 1.5]]}',
    b'{"steps": [%s[0, 0, 0, 0, 0]]}' % (b"[0, 0, 0, 0, 0], " * dashboard_stats.STEPS),
])
def test_invalid_response_is_rejected(body: bytes) -> None:
    with pytest.raises(errors.ProtocolError):
        dashboard_stats.parse_traffic(body)
    with pytest.raises(errors.ProtocolError):
        dashboard_stats.parse_shards(body)


def test_http_counts_travel_beside_the_steps_that_older_versions_parse() -> None:
    sample = TrafficSample(1, 2, 3, 4, 5, 6, 7, 8)
    body = dashboard_stats.traffic_to_wire([sample])
    assert b'"steps":[[1,2,3,4,5]]' in body and dashboard_stats.parse_traffic(body) == [sample]
    assert dashboard_stats.parse_traffic(b'{"steps":[[1,2,3,4,5]]}') == [TrafficSample(1, 2, 3, 4, 5)]
    with pytest.raises(errors.ProtocolError):
        dashboard_stats.parse_traffic(b'{"steps":[],"http":[[1,2,3]]}')
