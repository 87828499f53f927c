"""The history of the cluster's used space, and the forecast of when it is full. All sizes include redundancy."""

import itertools
from collections.abc import Sequence
from typing import Literal, NamedTuple

from p2pfs.formats.json_records import Count

HOUR_S, DAY_S = 3600, 86400
HOURLY_SAMPLES, DAILY_SAMPLES = 8 * 24, 366
WINDOW_S = 7 * DAY_S
"""A whole week, so that daily and weekly cycles of backups and pruning cancel out."""
MIN_OBSERVED_S = 2 * DAY_S
IMPORT_FACTOR = 5
"""A first import multiplies the used space by this within a week, and is this much faster than the growth after it."""
ALL_INODES = 10**9
MOVING = 0
"""The layout of a sample that was taken while blocks were repaired, moved or converted."""


class SpaceSample(NamedTuple):
    """The space of the cluster at one time, with redundancy."""

    at: Count
    """Unix time in seconds."""
    used_bytes: Count
    usable_bytes: Count
    """What `used_bytes` can grow to before stores fail."""
    layout: Count
    """A hash of the members, their disks and the redundancy; 0 while blocks are being moved."""
    used_inodes: Count = 0
    """The highest share of any disk's inodes that is in use, in billionths; 0 if that is unknown."""


class Forecast(NamedTuple):
    """When the cluster is full if it grows as in the last week."""

    state: Literal["growing", "steady", "learning", "incomplete", "full"]
    """`learning`: there is too little history. `incomplete`: a node or a disk is away."""
    observed_s: int = 0
    bytes_per_day: int | None = None
    full_in_s: int | None = None
    no_inodes_in_s: int | None = None
    """When a disk runs out of inodes, if that comes first."""


class ClusterUsage(NamedTuple):
    """What the cluster holds, and how its space develops."""

    buckets: int | None
    """Null, like the next two, if the node cannot read its ledger."""
    objects: int | None
    object_bytes: int | None
    """The size of all versions and uploaded parts, before deduplication and redundancy."""
    fits_bytes: int
    """How much more content fits, as in `p2pfs-cli df`."""
    policy: str
    """The redundancy that `fits_bytes` assumes."""
    held_bytes: int
    """The space that removed files still take."""
    now: SpaceSample
    history: list[SpaceSample]
    """Oldest first: daily for a year, and hourly for the last eight days."""
    forecast: Forecast


def with_sample(samples: Sequence[SpaceSample], new: SpaceSample) -> list[SpaceSample]:
    """Append a sample, and thin out the earlier ones. The limits are counts, so a wrong clock expires nothing."""
    samples = [*samples, new]
    daily = {it.at // DAY_S: it for it in samples[:-HOURLY_SAMPLES]}
    return [*list(daily.values())[-DAILY_SAMPLES:], *samples[-HOURLY_SAMPLES:]]


def timeline(samples: Sequence[SpaceSample], now_s: int) -> list[SpaceSample]:
    """Return the samples of the year up to `now_s` in order. Where the clock was set back, the later ones count."""
    kept: list[SpaceSample] = []
    for sample in reversed(samples):
        if now_s - DAILY_SAMPLES * DAY_S <= sample.at < (kept[-1].at if kept else now_s + 1):
            kept.append(sample)
    return kept[::-1]


def forecast(history: Sequence[SpaceSample], now: SpaceSample) -> Forecast:
    """Extrapolate the mean growth in a `timeline`.

    A change of the layout changes the used space although nobody stored anything, so such steps are left out.
    So is the first import, once it is over.
    """
    if now.used_bytes >= now.usable_bytes:
        return Forecast("full")
    settled = [it for it in history if it.layout != MOVING and it.at >= history[-1].at - WINDOW_S]
    steps = [
        (old, new) for old, new in itertools.pairwise(_after_first_import(history, settled))
        if old.layout == new.layout and new.at >= now.at - WINDOW_S
    ]
    observed_s = sum(new.at - old.at for old, new in steps)
    if observed_s < MIN_OBSERVED_S:
        return Forecast("learning", observed_s)
    per_day = sum(new.used_bytes - old.used_bytes for old, new in steps) * DAY_S // observed_s
    if per_day <= 0:
        return Forecast("steady", observed_s, per_day, None, _no_inodes_in_s(steps, now, DAILY_SAMPLES * DAY_S))
    full_in_s = (now.usable_bytes - now.used_bytes) * DAY_S // per_day
    return Forecast("growing", observed_s, per_day, full_in_s, _no_inodes_in_s(steps, now, full_in_s))


def _no_inodes_in_s(steps: list[tuple[SpaceSample, SpaceSample]], now: SpaceSample, within_s: int) -> int | None:
    steps = [(old, new) for old, new in steps if old.used_inodes and new.used_inodes]
    observed_s = sum(new.at - old.at for old, new in steps)
    growth = sum(new.used_inodes - old.used_inodes for old, new in steps)
    if observed_s < MIN_OBSERVED_S or growth <= 0:
        return None
    return left_s if (left_s := (ALL_INODES - now.used_inodes) * observed_s // growth) < within_s else None


def _after_first_import(history: Sequence[SpaceSample], window: list[SpaceSample]) -> list[SpaceSample]:
    """Return the window from the end of the first import on. Later bursts stay in it: they may be weekly backups."""
    if len(window) < 3:
        return window
    first, last = window[0], window[-1]
    knee = max(window, key=lambda it: it.used_bytes - _rate(first, last) * (it.at - first.at))  # most above the mean
    before = max((it.used_bytes for it in history if it.at <= knee.at - WINDOW_S), default=history[0].used_bytes)
    is_import = (
        first.at < knee.at < last.at - DAY_S  # a shorter pause may be the one between daily backups
        and knee.used_bytes > IMPORT_FACTOR * before and _rate(first, knee) > IMPORT_FACTOR * _rate(knee, last)
        and knee.used_bytes > 2 * (last.used_bytes - knee.used_bytes)  # not just one of a week's daily backups
    )
    return window[window.index(knee) :] if is_import else window


def _rate(old: SpaceSample, new: SpaceSample) -> float:
    return (new.used_bytes - old.used_bytes) / (new.at - old.at)
