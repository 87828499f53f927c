"""Schedules the scrub: which shard of the local disk to read and verify next, and when. Its file outlasts restarts.

The schedule keeps 4096 times: the start of each shard's last verification. A single cursor in one long pass would say
nothing about blocks written behind it, and a time per block would need an index that nothing else uses. Without saved
times, each shard counts as verified when the data directory was created. An interrupted shard starts over.

Times are seconds on a monotonic clock that keeps running while the machine sleeps. The wall clock is used only to
persist them (`to_unix`, `from_unix`).
"""

import contextlib
import itertools
import math
import os
from collections.abc import Sequence
from typing import NamedTuple

import xxhash

from p2pfs.disks import layout
from p2pfs.disks.datadir import FORMAT_FILE, write_atomically
from p2pfs.formats.placement import SHARDS

UNKNOWN = -math.inf
"""The verification time of a shard with no usable record."""
SPREAD_FRACTION = 0.8
"""The fraction of the period over which shards are spread. The rest is slack."""
RETRY_FRACTION = 0.01
"""The fraction of the period after which a failed shard is retried."""
LATE_FRACTION = 0.01
"""The fraction of the period by which a scrub must be late before it runs at the maximum rate."""
MIN_RATE = 1024 * 1024
"""A rate in bytes per second that burdens no disk."""
BLOCK_COST = 64 * 1024
"""The cost of opening a file, in bytes: about what a hard disk could read during the seek."""
CLOCK_ERROR_S = 60.0
"""Saved times are still trusted if the wall clock went back by up to this much between runs."""


class NextShard(NamedTuple):
    """The next shard to verify."""

    shard: int
    at: float
    """When to start; in the past if the scrub is late."""


class ScrubSchedule:
    """The start time of each shard's last complete verification, and the schedule derived from it.

    The least recently verified shard is next. Each starts within SPREAD of the period after its previous start, and
    starts are spaced as evenly as that allows. After a burst they are even again one round later.
    """

    def __init__(self, start_times: Sequence[float], period_s: float) -> None:
        self.period_s = period_s
        """May be changed at any time."""
        self._start_times = list(start_times)
        self._retry_at: dict[int, float] = {}
        self._last_start = max(start_times)

    @property
    def start_times(self) -> tuple[float, ...]:
        """The start time of each shard's last complete verification."""
        return tuple(self._start_times)

    def begin(self, shard: int, now: float) -> None:
        """Record the start of a shard's verification. If it fails in any way, other shards go first."""
        self._last_start = now
        self._retry_at[shard] = now + RETRY_FRACTION * self.period_s

    def verified(self, shard: int, started: float) -> None:
        """Record that every block that was in the shard at `started` has been read."""
        self._start_times[shard] = started
        self._retry_at.pop(shard, None)

    def upcoming(self, now: float, within_s: float) -> list[NextShard]:
        """Return the next shard, and all that are due `within_s` from now. This sorts all shards."""
        self._retry_at = {shard: until for shard, until in self._retry_at.items() if until > now}
        ready = sorted(
            (started, shard) for shard, started in enumerate(self._start_times) if shard not in self._retry_at
        )
        if not ready:
            shard = min(self._retry_at, key=self._retry_at.__getitem__)
            return [NextShard(shard, self._retry_at[shard])]
        goal_s = SPREAD_FRACTION * self.period_s
        if ready[0][0] + goal_s <= now:
            plan = (NextShard(shard, started + goal_s) for started, shard in ready)
        else:
            # With one start every `gap_s` after the last, the n-th shard must not miss its deadline.
            gap_s = min((started + goal_s - self._last_start) / n for n, (started, _) in enumerate(ready, 1))
            plan = (NextShard(shard, self._last_start + n * gap_s) for n, (_, shard) in enumerate(ready, 1))
        return [next(plan), *itertools.takewhile(lambda it: it.at <= now + within_s, plan)]

    def oldest_s(self, now: float) -> float | None:
        """Return an upper bound on the time since any block was last verified, or None if unknown."""
        oldest = min(self._start_times)
        return None if oldest == UNKNOWN else max(0.0, now - oldest)

    def rate(self, stored_cost: int, late_s: float, max_rate: int) -> int:
        """Return the read rate in `cost` bytes per second: twice what the period requires, or `max_rate` when late.

        `stored_cost` is the cost of all stored blocks, and `late_s` is how overdue the shard is.
        """
        if late_s > LATE_FRACTION * self.period_s:
            return max_rate
        needed = stored_cost / (SPREAD_FRACTION * self.period_s)
        return min(max_rate, max(MIN_RATE, math.ceil(2 * needed)))


def cost(blocks: int, size: int) -> int:
    """Return the cost, in bytes, of reading `blocks` blocks with a total of `size` bytes."""
    return size + blocks * BLOCK_COST


def to_unix(start_times: Sequence[float], wall: float, now: float) -> tuple[int, ...]:
    """Convert times to whole Unix seconds, given that the wall clock reads `wall` at `now`. UNKNOWN becomes 0."""
    return tuple(0 if started == UNKNOWN else max(0, math.floor(wall - (now - started))) for started in start_times)


def from_unix(saved: Sequence[int], saved_at: int, wall: float, now: float) -> tuple[float, ...]:
    """Convert back the times that `to_unix` returned at `saved_at`, possibly in an earlier run.

    All are UNKNOWN if the wall clock has gone back since. A step back by less than the elapsed time cannot be detected.
    """
    if saved_at > wall + CLOCK_ERROR_S:
        return (UNKNOWN,) * len(saved)
    times = {  # Many are equal in a new store or after a fast scrub.
        started: now - max(0.0, wall - started) if 0 < started <= wall + CLOCK_ERROR_S else UNKNOWN
        for started in set(saved)
    }
    return tuple(map(times.__getitem__, saved))


# --- the file ------------------------------------------------------------------------------------------
# Reads and writes the `scrub` file, which records when each shard was last fully verified.
#
#     p2pfs scrub 1                 file type and format version
#     saved 1750000300              Unix time of writing
#     000 1750000000                for each shard, the start of its last complete verification; 0 if unknown
#     ...
#     fff 1749990000
#     xxh3 d8a0c2f7e1b35940         checksum of all bytes before this line
#
# The file only determines which blocks are scrubbed first, so losing it costs nothing but extra work.

FILE = "scrub"
_HEADER = b"p2pfs scrub 1"
_MAX_BYTES = 256 * 1024


class ScrubTimes(NamedTuple):
    """The scrub state of a disk's shards. Times are whole Unix seconds."""

    verified_at: tuple[int, ...]
    """For each shard, the start of its last complete verification, or 0 if unknown."""
    saved_at: int
    problem: str = ""
    """Why the file could not be used. Empty if it was usable or absent."""


def load(data_dir: str | os.PathLike[str]) -> ScrubTimes:
    """Load the scrub state. Without a usable file, every shard counts as verified when the data directory was created.

    No block is older than that, and each was hashed when it was written.
    """
    path = os.path.join(data_dir, FILE)
    problem = ""
    try:
        with open(path, "rb") as file:
            return _parse(file.read(_MAX_BYTES))
    except FileNotFoundError:
        pass
    except (OSError, ValueError) as error:
        problem = f"{path} cannot be used: {error}"
    created = 0
    with contextlib.suppress(OSError):
        created = max(0, int(os.stat(os.path.join(data_dir, FORMAT_FILE)).st_mtime))
    return ScrubTimes((created,) * SHARDS, created, problem)


def save(data_dir: str | os.PathLike[str], verified_at: Sequence[int], saved_at: int) -> None:
    """Replace the file durably. Raises NoSpace, Busy or Refused, in which case the old file remains."""
    rows = [b"%s %d\n" % (name.encode(), time) for name, time in zip(layout.SHARD_FOLDERS, verified_at, strict=True)]
    text = b"%s\nsaved %d\n" % (_HEADER, saved_at) + b"".join(rows)
    write_atomically(os.path.join(data_dir, FILE), text + _checksum(text))


def save_unknown(data_dir: str | os.PathLike[str]) -> None:
    """Record that no shard is verified, for a new data directory with older blocks. Raises like `save`."""
    save(data_dir, (0,) * SHARDS, 0)


def _checksum(text: bytes) -> bytes:
    return b"xxh3 %s\n" % xxhash.xxh3_64_hexdigest(text).encode()


def _parse(data: bytes) -> ScrubTimes:
    """Raises ValueError."""
    text, mark, _ = data.rpartition(b"xxh3 ")
    if not mark or text + _checksum(text) != data:
        raise ValueError("its checksum does not match")
    head, saved, *rows = text.splitlines()
    if head != _HEADER or len(rows) != SHARDS:
        raise ValueError(f"it begins with {head[:40]!r} and has {len(rows)} shards")
    return ScrubTimes(tuple(int(row.split()[1]) for row in rows), int(saved.split()[1]))
