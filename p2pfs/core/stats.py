"""What a node tells of itself for a picture: the shards by their copies, and the traffic of the last hour.

Both are small, are checked when they come from another member, and add up to those of a cluster.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.health import Figures
from p2pfs.core.placement import SHARDS
from p2pfs.core.protocol import wire

UNKNOWN, EMPTY, WHOLE, BELOW, SINGLE, SILENT, LOST = "0123456"
"""A shard is as its worst block is, and the larger character is the worse. Unknown: nobody who answered counts it."""
_SHARDS = re.compile(rb"[0-6]{%d}" % SHARDS)

STEP_S = 10
STEPS = 360
MOST = 1 << 53
"""What a browser can count."""


def state_of(figures: Figures) -> str:
    """What the figures of some blocks say about their shard."""
    if figures.lost_blocks:
        return LOST
    if figures.silent_blocks:
        return SILENT
    if figures.single_blocks:
        return SINGLE
    if figures.below_blocks:
        return BELOW
    return WHOLE if figures.live_blocks else EMPTY


def parse_shards(body: bytes) -> str:
    """Check an answer to SHARDS. Raises ProtocolError."""
    if not _SHARDS.fullmatch(body):
        raise errors.ProtocolError(f"an answer to SHARDS is {SHARDS} digits from 0 to 6")
    return body.decode("ascii")


def worst(maps: Iterable[str]) -> str:
    """One map for all: two members may both count a shard while they do not agree yet on who is there."""
    return "".join(map(max, zip(UNKNOWN * SHARDS, *maps, strict=True)))


class Traffic(NamedTuple):
    """What clients did in some seconds."""

    stored_bytes: int = 0
    read_bytes: int = 0
    requests: int = 0
    """Answered ones that store or read content."""
    reads: int = 0
    """Blocks that were read for them."""
    read_ms: int = 0
    """How long they waited for these, all added up."""


def parse_traffic(body: bytes) -> list[Traffic]:
    """Check an answer to TRAFFIC. Raises ProtocolError."""
    rows = wire.parse_json(body, dict).get("steps")
    if not isinstance(rows, list) or len(rows) > STEPS:
        raise errors.ProtocolError(f"an answer to TRAFFIC has at most {STEPS} steps")
    return [_step(row) for row in rows]


def _step(row: object) -> Traffic:
    if not isinstance(row, list) or len(row) != len(Traffic._fields) \
            or not all(type(value) is int and 0 <= value < MOST for value in row):
        raise errors.ProtocolError(f"a step in an answer to TRAFFIC has the counts {', '.join(Traffic._fields)}")
    return Traffic(*row)


def traffic_to_wire(steps: Iterable[Traffic]) -> bytes:
    """The answer to TRAFFIC."""
    return wire.dump_json({"step_s": STEP_S, "steps": [list(step) for step in steps]})


def add_up(hours: Iterable[list[Traffic]]) -> list[Traffic]:
    """The traffic of all; each list ends now."""
    sums = [
        Traffic(*(min(MOST - 1, sum(values)) for values in zip(*steps, strict=True)))
        for steps in itertools.zip_longest(*(reversed(hour) for hour in hours), fillvalue=Traffic())
    ]
    return sums[::-1]
