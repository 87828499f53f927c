"""The verbs with which a client learns what it need not send or fetch (docs/internals/DELTA.md)."""

from typing import Annotated, NamedTuple

from p2pfs.formats.delta import FileRanges
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import at_most
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Tick, Verb

MAX_ASKED = 4096


class PreviousQuery(NamedTuple):
    """A store that is about to begin. `name`, `chunker` and `hash` are as in its options."""

    name: str = ""
    like: str | None = None
    """A REF to take instead of the name's newest version."""
    chunker: str | None = None
    hash: str | None = None
    default_chunker: str | None = None
    """The client's choice for a name that has no chunker yet."""


class Previous(NamedTuple):
    """The version to compare with, and the options that give the store its CIDs."""

    cid: CID | None
    chunker: str
    hash: str


class Asked(NamedTuple):
    """Blocks that a client has."""

    cids: Annotated[list[CID], at_most(MAX_ASKED)]
    is_deep: bool = False
    """Whether each stands for all blocks below it."""


class Missing(NamedTuple):
    """The positions of those that the cluster cannot read."""

    numbers: list[int]


class Described(NamedTuple):
    """The ranges whose signatures are wanted."""

    files: list[FileRanges]


PREVIOUS = Verb("PREVIOUS", PreviousQuery, Previous, Right.READ, MAX_MESSAGE)
MISSING = Streaming("MISSING", Asked, Tick, Missing, Right.READ, MAX_MESSAGE)
CHUNKS = Streaming("CHUNKS", Described, bytes, NOTHING, Right.READ, MAX_MESSAGE)
RANGES = Streaming("RANGES", FileRanges, bytes, NOTHING, Right.READ, MAX_MESSAGE)
