"""Tests aggregating the members' shard maps and traffic series over the cluster."""

import pytest

from p2pfs import errors
from p2pfs.formats.placement import SHARDS
from p2pfs.health import console_verbs
from p2pfs.health.console_verbs import ShardMap, Traffic, TrafficSample
from p2pfs.protocol import wire
from p2pfs.repair.audit.audit_counts import (
    DEGRADED,
    EMPTY,
    HEALTHY,
    LOST,
    SINGLE,
    UNAVAILABLE,
    UNKNOWN,
    AuditCounts,
    shard_state,
)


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
    found = console_verbs.merge_shard_maps([text.ljust(SHARDS, UNKNOWN) for text in maps])
    assert found == (HEALTHY + UNKNOWN + SINGLE).ljust(SHARDS, UNKNOWN)
    assert console_verbs.merge_shard_maps([]) == UNKNOWN * SHARDS  # no response must not look healthy


def test_series_align_at_last_step() -> None:
    one, two = TrafficSample(1, 1, 1, 1, 1), TrafficSample(2, 2, 2, 2, 2)
    assert console_verbs.sum_traffic([[one, two], [two]]) == [one, TrafficSample(4, 4, 4, 4, 4)]
    assert wire.decode_body(Traffic, wire.encode_body(Traffic.of([one, two]))).samples() == [one, two]


@pytest.mark.parametrize("body", [
    b"", b"[]", b'{"steps": 1}', b'{"steps": [[1, 2, 3, 4]]}', b'{"steps": [[1, 2, 3, 4, -1]]}',
    b'{"steps": [[1, 2, 3, 4, 1.5]]}',
    b'{"steps": [%s[0, 0, 0, 0, 0]]}' % (b"[0, 0, 0, 0, 0], " * console_verbs.STEPS),
])
def test_invalid_response_is_rejected(body: bytes) -> None:
    with pytest.raises(errors.ProtocolError):
        wire.decode_body(Traffic, body).samples()
    with pytest.raises(errors.ProtocolError):
        wire.decode_body(ShardMap, body)


def test_http_counts_travel_beside_the_steps_that_older_versions_parse() -> None:
    sample = TrafficSample(1, 2, 3, 4, 5, 6, 7, 8)
    body = wire.encode_body(Traffic.of([sample]))
    assert b'"steps":[[1,2,3,4,5]]' in body and wire.decode_body(Traffic, body).samples() == [sample]
    assert wire.decode_body(Traffic, b'{"steps":[[1,2,3,4,5]]}').samples() == [TrafficSample(1, 2, 3, 4, 5)]
    assert wire.decode_body(Traffic, b'{"steps":[],"http":[[1,2,3]]}').samples() == []
