"""The verb with which operators manage mirrors. Times are Unix seconds by the mirror's clock."""

from typing import Annotated, Literal, NamedTuple

from p2pfs.formats.json_records import PRINTABLE, at_most, between
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Verb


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


class Command(NamedTuple):
    """A request of an operator. A setting that is None stays as it is."""

    do: Literal["add", "entries", "sync", "verify", "acknowledge", "restore", "promote", "prune", "remove"]
    name: str = ""
    source: Annotated[str, at_most(2048)] = ""
    credentials: dict[str, str] | None = None
    retain_s: Annotated[float, between(1, 100 * 366 * 86400)] | None = None
    interval_s: Annotated[float, between(0.1, 366 * 86400)] | None = None
    rate: int | None = None
    only: tuple[str, ...] | None = None
    target: str = ""
    as_of_ms: int | None = None
    secrets: Annotated[tuple[Annotated[str, PRINTABLE], ...], at_most(8)] = ()
    """The source's cluster secrets, to decrypt its access keys. They are not stored."""
    adopt: bool = False
    wait: bool = False
    removed: bool = False
    incomplete: bool = False
    force: bool = False
    dry_run: bool = False
    sync: bool = True
    discard_copy: bool = False


class Mirrors(NamedTuple):
    """The mirrors in this cluster."""

    mirrors: list[MirrorState]


LIST_MIRRORS = Verb("MIRRORS list", NOTHING, Mirrors, Right.ADMINISTER, MAX_MESSAGE)
MIRRORS = Streaming("MIRRORS", Command, bytes, MirrorResult, Right.ADMINISTER, MAX_MESSAGE)
"""Each part is a `MirrorEntry`, a `Progress` or a `Tick`."""
