"""Statistics for the dashboard: each shard's replication state, and client traffic over the last hour.

Both are small, are validated when they come from another member, and can be aggregated over the cluster.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Any, NamedTuple

from p2pfs import errors
from p2pfs.formats.json_records import (
    MAX_EXACT_INTEGER,
    at_most,
    between,
)
from p2pfs.formats.placement import SHARDS
from p2pfs.protocol import wire
from p2pfs.repair.audit.shard_states import (
    UNKNOWN,
)

_SHARDS = re.compile(rb"[0-6]{%d}" % SHARDS)

STEP_S = 10
STEPS = 360
_Sum = Annotated[int, between(0, MAX_EXACT_INTEGER - 1)]
"""The limit of exact integers in JavaScript."""


def parse_shards(body: bytes) -> str:
    """Validate a SHARDS response. Raises ProtocolError."""
    if not _SHARDS.fullmatch(body):
        raise errors.ProtocolError(f"a SHARDS response must be {SHARDS} digits from 0 to 6")
    return body.decode("ascii")


def merge_shard_maps(maps: Iterable[str]) -> str:
    """Merge shard maps by worst state. Two members may count the same shard while their membership views differ."""
    return "".join(map(max, zip(UNKNOWN * SHARDS, *maps, strict=True)))


class TrafficSample(NamedTuple):
    """Client traffic during one time step."""

    stored_bytes: int = 0
    read_bytes: int = 0
    requests: int = 0
    """Completed requests that store or read content."""
    reads: int = 0
    """Blocks read for those requests."""
    read_ms: int = 0
    """Total time spent waiting for those blocks."""
    http_requests: int = 0
    http_refused: int = 0
    """Those of them with a status from 400 to 499."""
    http_failed: int = 0
    """Those with a status of 500 or more."""


class _Traffic(NamedTuple):
    steps: Annotated[list[tuple[_Sum, _Sum, _Sum, _Sum, _Sum]], at_most(STEPS)]
    http: Annotated[tuple[tuple[_Sum, _Sum, _Sum], ...], at_most(STEPS)] = ()
    """The rest of each step. It is apart because older versions accept only steps of five numbers."""


def parse_traffic(body: bytes) -> list[TrafficSample]:
    """Validate and decode a TRAFFIC response. Raises ProtocolError."""
    steps, http = wire.decode_body(_Traffic, body)
    if http and len(http) != len(steps):
        raise errors.ProtocolError("a TRAFFIC response must have an entry in `http` for each step")
    return [TrafficSample(*step, *rest) for step, rest in zip(steps, http or [(0, 0, 0)] * len(steps), strict=True)]


def traffic_to_json(steps: Sequence[TrafficSample]) -> dict[str, Any]:
    """Return the fields of a TRAFFIC response."""
    return {"step_s": STEP_S, "steps": [step[:5] for step in steps], "http": [step[5:] for step in steps]}


def traffic_to_wire(steps: Sequence[TrafficSample]) -> bytes:
    """Encode a TRAFFIC response."""
    return wire.dump_json(traffic_to_json(steps))


def sum_traffic(all_series: Iterable[list[TrafficSample]]) -> list[TrafficSample]:
    """Sum the traffic series of several nodes, aligned at their last step."""
    sums = [
        TrafficSample(*(min(MAX_EXACT_INTEGER - 1, sum(values)) for values in zip(*steps, strict=True)))
        for steps in itertools.zip_longest(*(reversed(series) for series in all_series), fillvalue=TrafficSample())
    ]
    return sums[::-1]
