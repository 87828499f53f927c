"""The verbs behind the console's charts: the state of each shard, the traffic of the last hour, and the past."""

import itertools
import re
from collections.abc import Iterable, Sequence
from typing import Annotated, NamedTuple

from p2pfs import errors
from p2pfs.formats.json_records import (
    MAX_EXACT_INTEGER,
    at_most,
    between,
)
from p2pfs.formats.placement import SHARDS
from p2pfs.health.capacity_trend import ClusterUsage
from p2pfs.health.event_history import Events
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import NOTHING, Verb
from p2pfs.repair.audit.audit_counts import (
    UNKNOWN,
)

_SHARDS = re.compile(rb"[0-6]{%d}" % SHARDS)

STEP_S = 10
STEPS = 360
_Sum = Annotated[int, between(0, MAX_EXACT_INTEGER - 1)]
"""The limit of exact integers in JavaScript."""


class ShardMap(str):
    """The state of each shard as one character (`repair/audit/audit_counts.py`)."""

    def to_body(self) -> bytes:
        """Return the bytes to send."""
        return self.encode("ascii")

    @classmethod
    def from_body(cls, body: bytes) -> ShardMap:
        """Validate the result of `to_body`. Raises ProtocolError."""
        if not _SHARDS.fullmatch(body):
            raise errors.ProtocolError(f"a SHARDS response must be {SHARDS} digits from 0 to 6")
        return cls(body.decode("ascii"))


def merge_shard_maps(maps: Iterable[str]) -> ShardMap:
    """Merge shard maps by worst state. Two members may count the same shard while their membership views differ."""
    return ShardMap("".join(map(max, zip(UNKNOWN * SHARDS, *maps, strict=True))))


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


class Traffic(NamedTuple):
    """The samples of the last hour, oldest first."""

    steps: Annotated[list[tuple[_Sum, _Sum, _Sum, _Sum, _Sum]], at_most(STEPS)]
    http: Annotated[tuple[tuple[_Sum, _Sum, _Sum], ...], at_most(STEPS)] = ()
    """The rest of each step. It is apart because older versions accept only steps of five numbers."""
    step_s: int = STEP_S

    @classmethod
    def of(cls, samples: Sequence[TrafficSample]) -> Traffic:
        """Arrange samples for sending."""
        return cls([it[:5] for it in samples], tuple(it[5:] for it in samples))

    def samples(self) -> list[TrafficSample]:
        """Reverse `of`."""
        return [TrafficSample(*it, *rest) for it, rest in zip(self.steps, [*self.http, *[()] * STEPS], strict=False)]


def sum_traffic(all_series: Iterable[list[TrafficSample]]) -> list[TrafficSample]:
    """Sum the traffic series of several nodes, aligned at their last step."""
    sums = [
        TrafficSample(*(min(MAX_EXACT_INTEGER - 1, sum(values)) for values in zip(*steps, strict=True)))
        for steps in itertools.zip_longest(*(reversed(series) for series in all_series), fillvalue=TrafficSample())
    ]
    return sums[::-1]


NODE_SHARDS = Verb("SHARDS node", NOTHING, ShardMap, Right.READ, is_control=True)
CLUSTER_SHARDS = Verb("SHARDS cluster", NOTHING, ShardMap, Right.READ, is_control=True)
NODE_TRAFFIC = Verb("TRAFFIC node", NOTHING, Traffic, Right.READ, is_control=True)
CLUSTER_TRAFFIC = Verb("TRAFFIC cluster", NOTHING, Traffic, Right.READ, is_control=True)
HISTORY = Verb("HISTORY", NOTHING, Events, Right.READ, is_control=True)
USAGE = Verb("ROOM usage", NOTHING, ClusterUsage, Right.READ, is_control=True)
