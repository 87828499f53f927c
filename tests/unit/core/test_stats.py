"""Tests aggregating the members' shard maps and traffic series over the cluster."""

from __future__ import annotations

import pytest

from p2pfs import errors
from p2pfs.core import stats
from p2pfs.core.health import Figures
from p2pfs.core.placement import SHARDS
from p2pfs.core.stats import BELOW, EMPTY, LOST, SILENT, SINGLE, UNKNOWN, WHOLE, Traffic


@pytest.mark.parametrize(("state", "figures"), [
    (EMPTY, Figures()),
    (WHOLE, Figures(live_blocks=3)),
    (BELOW, Figures(live_blocks=3, below_blocks=1)),
    (SINGLE, Figures(live_blocks=3, below_blocks=2, single_blocks=1)),
    (SILENT, Figures(live_blocks=3, below_blocks=2, single_blocks=1, silent_blocks=1)),
    (LOST, Figures(live_blocks=3, below_blocks=3, single_blocks=1, silent_blocks=1, lost_blocks=1)),
])
def test_a_shard_is_as_its_worst_blocks_are(state: str, figures: Figures) -> None:
    assert stats.state_of(figures) == state


def test_who_counts_a_shard_says_how_it_is_and_of_two_the_one_who_sees_it_worse() -> None:
    maps = [WHOLE + UNKNOWN + BELOW, UNKNOWN + UNKNOWN + SINGLE]
    found = stats.worst([text.ljust(SHARDS, UNKNOWN) for text in maps])
    assert found == (WHOLE + UNKNOWN + SINGLE).ljust(SHARDS, UNKNOWN)
    assert stats.worst([]) == UNKNOWN * SHARDS  # no response must not look healthy


def test_hours_of_different_length_end_together() -> None:
    one, two = Traffic(1, 1, 1, 1, 1), Traffic(2, 2, 2, 2, 2)
    assert stats.add_up([[one, two], [two]]) == [one, Traffic(4, 4, 4, 4, 4)]
    assert stats.parse_traffic(stats.traffic_to_wire([one, two])) == [one, two]


@pytest.mark.parametrize("body", [
    b"", b"[]", b'{"steps": 1}', b'{"steps": [[1, 2, 3, 4]]}', b'{"steps": [[1, 2, 3, 4, -1]]}',
    b'{"steps": [[1, 2, 3, 4, 1.5]]}', b'{"steps": [%s[0, 0, 0, 0, 0]]}' % (b"[0, 0, 0, 0, 0], " * stats.STEPS),
])
def test_an_answer_that_is_none_is_refused(body: bytes) -> None:
    with pytest.raises(errors.ProtocolError):
        stats.parse_traffic(body)
    with pytest.raises(errors.ProtocolError):
        stats.parse_shards(body)
