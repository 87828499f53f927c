"""Says which requests may go to another node, and which may be sent again (docs/internals/FAILOVER.md)."""

import enum
from types import TracebackType

from p2pfs import errors
from p2pfs.protocol.verbs import AnyVerb

MAX_REPEATS = 8
"""So a request ends even if nodes fail in turn for ever."""


class Route(enum.Enum):
    """Where a request may go."""

    FIRST = enum.auto()
    """It is about the node that the user has named first."""
    ONCE = enum.auto()
    """Any node may get it, but no second one."""
    REPEATABLE = enum.auto()
    """If its node is lost, the next one gets it."""


ROUTES = dict.fromkeys((
    "BLOCK", "CHANGES", "CHUNKS", "DU", "DUMP", "ENCRYPTS", "EXPLAIN", "EXPORT", "FIND", "FOLDER", "GRANTS",
    "KEYS list", "LIST", "LISTOBJECTS", "LOOKUP", "MIRRORS list", "MISSING", "NOTES", "OBJECTKEY", "OVERLAPS", "PAGE",
    "PEERS", "PINS", "PREVIOUS", "PROVE", "PUTPINS", "RANGES", "READ", "READS", "RESOLVE", "ROOM cluster",
    "SHARES list", "STAT", "STATOBJECT", "STATUS", "TOKEN", "VERSIONS",
), Route.REPEATABLE) | dict.fromkeys((
    "APPLY", "CONFLICTS discard", "CONFLICTS list", "CONFLICTS restore", "CONVERT", "CREATEBUCKET", "DELETEBUCKET",
    "FORGET", "GRANT", "KEYS create-restricted", "KEYS remove", "KMS export", "KMS exported", "KMS import", "KMS list",
    "KMS new", "KMS rebind", "KMS remove", "KMS rotate", "LEADER", "LINKOBJECT", "LINKOBJECTS", "LOAD", "MIRRORS",
    "PARITY", "PUTOBJECTS", "RAISE", "REMOVE", "RENAME", "RESTORE", "REVOKE", "SHARES new", "SHARES revoke", "SNAPSHOT",
    "UNPIN",
), Route.ONCE)
"""Any other verb stays at the first node, which is the safe choice for a new one."""


def route_of(verb: AnyVerb) -> Route:
    """Return where requests of this verb may go."""
    return ROUTES.get(f"{verb.name} {verb.action}".rstrip(), Route.FIRST)


class NodeLost(errors.Unreachable):
    """The node has failed during a request, and the client has turned to another."""


class Undecided(errors.Unreachable):
    """The node has failed after it got all of a request that changes something."""

    @classmethod
    def after(cls, lost: NodeLost) -> Undecided:
        """Return the error for a request that was complete when its node was lost."""
        return cls(f"{lost}; the request may or may not have taken effect, so it was not repeated: check that first")


class Attempt:
    """The body of a `while True` that sends a request. It swallows NodeLost if the loop is to send it again."""

    def __init__(self, route: Route) -> None:
        self._route = route
        self._left = MAX_REPEATS

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, trace: TracebackType | None) -> bool:
        if not isinstance(error, NodeLost):
            return False
        if self._route is not Route.REPEATABLE:
            raise Undecided.after(error) from None
        self._left -= 1
        return self._left >= 0
