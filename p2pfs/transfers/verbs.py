"""The verb that lists what clients are storing and reading, and what several verbs say about a transfer."""

from typing import NamedTuple

from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import NOTHING, Verb

FILE_RECORDS = ("FILE", "SMALL", "FD")


class Transfer(NamedTuple):
    """A store or get in progress on a node."""

    kind: str
    """`store`, `import`, `restore`, `get` or `export`."""
    name: str
    """The name being stored, or the REF being read."""
    bytes: int
    """Bytes transferred so far."""
    size: int | None
    """Total bytes, if the node knows them."""
    since: float
    """Start time, as Unix time in seconds."""
    address: str
    """The client's address. Empty for the control socket, which the HTTP gateway also uses."""


class RunningTransfers(NamedTuple):
    """Oldest first."""

    transfers: list[Transfer]


class Sent(NamedTuple):
    """What the node has written to a client's socket."""

    sent: int
    is_gone: bool
    error: str = ""
    """Why no more was sent, if the request had a head."""


class LeftOut(NamedTuple):
    """A file that the node could not read as it is: see `SkippedEntry`."""

    path: str
    reason: str
    kind: str


class StoreProgress(NamedTuple):
    """The progress of a STORE."""

    bytes: int
    links: tuple[tuple[int, str, int, int], ...] = ()
    """Files completed since: the number of each among the FILE_RECORDS from 1, its CID in hex, size and tsize."""


TRANSFERS = Verb("TRANSFERS", NOTHING, RunningTransfers, Right.READ)
