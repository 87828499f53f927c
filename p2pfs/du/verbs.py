"""The verb of `du` (docs/internals/PROTOCOL.md section 5)."""

from typing import Annotated, NamedTuple

from p2pfs.buckets.names import check_text
from p2pfs.formats.json_records import between
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, Verb

MAX_ENTRIES = 100


class DuRequest(NamedTuple):
    """Selects a name, a folder of names, `s3://BUCKET[/KEY]`, or by default everything."""

    prefix: Annotated[str, check_text] = ""
    limit: Annotated[int, between(0, MAX_ENTRIES)] = MAX_ENTRIES
    since: float | None = None
    """From an earlier response, while waiting for current figures. Changes after that need not be included."""
    recount: bool = False
    """Begin a new count if anything has changed, however long the last one took."""


class Space(NamedTuple):
    """The bytes of a name or a folder."""

    name: str
    """That of a folder ends with a slash."""
    size: int
    """Its content, in the newest versions."""
    space: int
    """What all its versions take on the disks, with redundancy. Blocks that they share count once."""
    frees: int | None
    """The part of `space` that nothing else shares. None for a caller who may not know what others have stored."""


class DiskUsage(NamedTuple):
    """The space of a prefix, and of what it directly contains."""

    total: Space
    entries: list[Space]
    """The largest first."""
    omitted: int
    """The number of smaller entries."""
    counted: float
    """The Unix time at which the figures were true."""
    unreadable: int
    """The versions in the whole cluster whose blocks could not all be listed. They make `space` too low, and `frees`
    possibly too high.
    """


class DuResponse(NamedTuple):
    """The latest figures."""

    usage: DiskUsage | None
    """None until the first count has ended."""
    is_current: bool
    """Whether they include all that was stored and removed before the request."""
    since: float
    """The node's time of the request."""
    progress: float | None
    """The share of a running count that is done."""


DU = Verb("DU", DuRequest, DuResponse, Right.READ, MAX_MESSAGE)
