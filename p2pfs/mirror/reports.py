"""What nodes tell their clients about mirrors. Times are Unix seconds by the mirror's clock."""

from __future__ import annotations

from typing import NamedTuple


class MirrorState(NamedTuple):
    """A mirror in this cluster."""

    name: str
    source: str
    state: str
    """`following` or `promoted`; during a command `adopting`, `promoting` or `removing`."""
    complete: float | None
    """The copy has all that the source had at this time. None until the first copy is complete."""
    objects: int
    """Including earlier versions and delete markers."""
    pins: int
    bytes: int
    retained: int
    """The number of things that are kept although the source has replaced or deleted them."""
    failed: int
    """The number of things that could not be copied."""
    received_bytes: int
    repaired: int
    """The number of things whose content the last verification fetched again."""
    has_alert: bool
    """Whether a mass deletion has yet to be acknowledged."""
    error: str
    """Why the last round stopped, if it did."""
    omitted: tuple[str, ...]
    """What the source has and p2pfs cannot keep."""
    retain_s: float
    interval_s: float
    rate: int
    only: tuple[str, ...]


class MirrorEntry(NamedTuple):
    """A bucket, object, pin or key of a mirror."""

    outcome: str
    """`copied`, `retained`, `failed`, `missing`, `set-aside`, `brought-back`, `promoted`, or as in an import.

    What a promotion switches on is `takes-effect`, or `changed` if that was within the retention. `advice` follows it.
    """
    kind: str
    name: str
    version_id: str = ""
    cid: str = ""
    reason: str = ""


class MirrorResult(NamedTuple):
    """The end of a command."""

    mirror: MirrorState
    as_of: float | None = None
    """The time of the state that was restored or promoted."""
    restored: int = 0
    problems: int = 0
    """The number of reported entries that failed, are missing or were skipped."""


class MirroredBy(NamedTuple):
    """Another cluster that mirrors this one."""

    name: str
    """The name in its certificate."""
    complete: float
    """Up to when its copy is complete, as it last reported; 0 if it never was."""
    condition: str | None = None
    """`complete`, `empty`, `incomplete`, `full`, `stopped`, `promoted` or `removed`. None from a mirror of 0.9."""
    only: tuple[str, ...] = ()
    """The first of the buckets, prefixes and pins to which it is limited; none if it copies everything."""
