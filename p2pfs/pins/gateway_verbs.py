"""The verbs with which the node's own gateways send files to their clients, and the console browses and edits pins."""

import re
from typing import Annotated, NamedTuple

from p2pfs.buckets.verbs import WireContent
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import between, matches
from p2pfs.pins.verbs import MAX_PAGE, ListedPin
from p2pfs.protocol.rights import Right, check_role
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Progress, Streaming, Verb
from p2pfs.transfers.verbs import Sent

_NEEDS = Right.ADMINISTER | Right.LOCAL
_Role = Annotated[str, check_role]


class Range(NamedTuple):
    """A range of a file, or of the plaintext of encrypted content."""

    offset: int
    length: int
    ref: str = ""
    encrypted: WireContent | None = None
    head: str = ""
    """For SEND, what goes first once content is at hand, in Latin-1."""


class Scan(NamedTuple):
    """Selects one page of a folder."""

    folder: str
    """Empty, or ends with a slash."""
    limit: Annotated[int, between(1, MAX_PAGE)]
    start: str = ""
    """The position at which the previous page ended."""
    begins: str = ""
    """Only names that continue like this after `folder`."""
    search: str = ""
    is_recursive: bool = False
    """List the names at any depth, instead of subfolders."""


class BrowseRequest(NamedTuple):
    """Selects a page of a bucket's objects, or without a bucket of pins."""

    scan: Scan
    bucket: str = ""
    state: Annotated[str, matches(re.compile("live|removed|any"), "live, removed or any")] = "live"


class BrowsedName(NamedTuple):
    """A pin's name, an object's key, or else a subfolder."""

    key: str
    versions: int = 0
    value: str = ""
    """The row of the object's newest version."""
    pin: ListedPin | None = None


class BrowsedPage(NamedTuple):
    """A page, which may be short or empty, and the start of the next one or None."""

    entries: list[BrowsedName]
    next: str | None


class ExactPin(NamedTuple):
    """A pin. Unlike a REF, this cannot also mean a path or an object."""

    name: str
    cid: CID


class VersionOf(NamedTuple):
    """A version of a name by its ID, or the last one with a CID."""

    name: str
    version: str


class RepinRequest(NamedTuple):
    """Gives a name a new current version, from either `version` or `changes`."""

    name: str
    role: _Role
    version: str | None = None
    """Its ID, or its CID."""
    changes: list[tuple[str, CID | None]] | None = None
    """Paths in the pinned directory, each with its new content, or None to remove it."""
    base: CID | None = None
    """The root that the current version must still have."""
    undoes: bool = False
    """Whether to undo the removal of `version`, with all that was removed together with it."""
    author: str = ""


class UnpinRequest(NamedTuple):
    """Pins by name and by ID or CID, or with None all versions of the name. Those that are absent are skipped."""

    pins: list[tuple[str, str | None]]
    dry_run: bool


READPLAIN = Streaming("READPLAIN", Range, bytes, NOTHING, Right.READ | Right.LOCAL, MAX_MESSAGE)
SEND = Streaming("SEND", Range, Progress, Sent, Right.READ | Right.LOCAL, MAX_MESSAGE, takes_descriptor=True)
BROWSE = Verb("BROWSE page", BrowseRequest, BrowsedPage, _NEEDS, MAX_MESSAGE)
FIND_PIN = Verb("BROWSE pin", VersionOf, list[ListedPin], _NEEDS, MAX_MESSAGE)
"""Returns the pin if it is live or can be restored."""
FILES_STAMP = Verb("BROWSE stamp", NOTHING, str, _NEEDS, MAX_MESSAGE)
"""Returns a value that changes with every pin and row."""
REPIN = Streaming("REPIN", RepinRequest, Progress, ExactPin, _NEEDS, MAX_MESSAGE)
UNPINS = Verb("UNPINS", UnpinRequest, float, _NEEDS, MAX_MESSAGE)
"""Returns the time until which they can be restored."""
