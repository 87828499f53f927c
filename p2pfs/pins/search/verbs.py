"""The verbs that search the versions of pins. Both take as long as the pins need, unless a `limit` makes a page."""

from typing import Annotated, Literal, NamedTuple

from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import Invalid, at_most
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, Streaming

MAX_PATH_CHARS = 16 * 1024
MAX_DEPTH = 1024
"""Of directories and their shards, as `dag.MAX_PATH_DEPTH`. A client that imports this module needs no parser."""


def _check_count(number: int) -> int:
    if not 0 <= number < 2**31:
        raise Invalid("must be a count")
    return number


_Count = Annotated[int, _check_count]
_Path = Annotated[str, at_most(MAX_PATH_CHARS)]


class Unreadable(NamedTuple):
    """What a search had to leave out, because its directories cannot be read."""

    places: int = 0
    examples: tuple[str, ...] = ()
    """The first few, each with its reason."""


class ChangesRequest(NamedTuple):
    """Asks for the changes of a path."""

    path: _Path
    """A name with a path inside it, or with `name` the path inside that."""
    name: _Path = ""
    limit: _Count = 0
    """If it is not 0, the response ends after so many rows or a few seconds, and says where to go on."""
    start: _Count = 0


class PathChange(NamedTuple):
    """A version in which a path became different from the version before."""

    change: Literal["added", "changed", "removed"]
    created: int
    """The date of that version, as Unix time in seconds."""
    root: CID
    """The root of that version."""
    type: str | None = None
    """`file`, `directory` or `symlink`. This and the following fields are None if the path was removed."""
    size: int | None = None
    """For a directory, that of all files below it."""
    cid: CID | None = None
    ref: str | None = None
    """A REF that gets the path as it was then."""


class ChangesEnd(NamedTuple):
    """The end of the changes, or of a page of them."""

    unreadable: Unreadable
    next: int | None = None
    """The `start` of the next page."""


class Position(NamedTuple):
    """The last entry that a search has dealt with."""

    name: _Path
    version: _Count
    """How many newer versions the name has."""
    root: CID
    links: Annotated[tuple[_Count, ...], at_most(MAX_DEPTH + 1)]
    """The number of the link in each block on the way from the root."""


class FindRequest(NamedTuple):
    """Asks for the paths that match a pattern. See `Client.find`."""

    pattern: _Path
    within: _Path = ""
    all_versions: bool = False
    limit: _Count = 0
    """As in `ChangesRequest`."""
    after: Position | None = None


class Match(NamedTuple):
    """A name, a folder of names, or an entry of a stored directory."""

    path: str
    type: str
    """`file`, `directory`, `symlink`, or `folder` for a folder of names, which has no size, CID, date or root."""
    ref: str
    """A REF that gets exactly this, whatever is stored later. That of a folder is its path with a slash."""
    size: int | None = None
    """None for a directory inside a stored one."""
    cid: CID | None = None
    created: int | None = None
    """The date of the newest version that has it so, as Unix time in seconds. None for a version given by its CID."""
    root: CID | None = None
    """The root of that version."""
    is_current: bool = True
    """False if a later version has changed or removed it."""


class FindEnd(NamedTuple):
    """The end of a search, or of a page of it."""

    unreadable: Unreadable
    next: Position | None = None
    """The `after` of the next page."""


CHANGES = Streaming("CHANGES", ChangesRequest, PathChange, ChangesEnd, Right.READ, MAX_MESSAGE)
FIND = Streaming("FIND", FindRequest, Match, FindEnd, Right.READ, MAX_MESSAGE)
