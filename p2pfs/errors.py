"""The errors that p2pfs raises deliberately, each with its wire token and exit code.

Each class defines four attributes, so that they are decided in one place:

- `token`: the word after `ERR` on the wire (docs/internals/PROTOCOL.md).
- `exit_code`: the exit code of `p2pfs-cli` and `p2pfs-node` (docs/SCRIPTING.md).
- `is_fatal`: the connection that carried the error is out of sync and must be closed.
- `is_retryable`: a retry may succeed on another node, or later on the same one.

A message says what happened, to what, and what to do about it.
"""


class P2pfsError(Exception):
    """Base class of all p2pfs errors; never raised directly."""

    token = "INTERNAL"
    exit_code = 1
    is_fatal = False
    is_retryable = False

    def without_traceback(self) -> P2pfsError:
        """Return a copy to keep. The original would form a cycle with its keeper, and hold all callers' locals."""
        copy = type(self).__new__(type(self), *self.args)
        vars(copy).update(vars(self))
        return copy


class InternalError(P2pfsError):
    """A bug in p2pfs. The log of the process that hit it has the traceback."""

    is_fatal = True


class UsageError(P2pfsError):
    """The request is invalid, whatever the state of the cluster."""

    token = "USAGE"
    exit_code = 2


class ConfigError(UsageError):
    """The configuration is invalid."""

    token = "CONFIG"


class BadCid(UsageError):
    """The value is not a CID, or is a form of CID that p2pfs does not accept."""

    token = "BAD_CID"


class Unsupported(UsageError):
    """The request is valid, but p2pfs does not support it."""

    token = "UNSUPPORTED"


class NotFound(P2pfsError):
    """There is no such block, pin, name or path."""

    token = "NOT_FOUND"
    exit_code = 3


class Unproven(NotFound):
    """The node knows no way to a CID from the pins within the caller's limit. The message begins with that CID."""

    token = "UNPROVEN"


class Unavailable(P2pfsError):
    """The data is stored, or may be, on nodes or disks that cannot be reached now."""

    token = "UNAVAILABLE"
    exit_code = 11
    is_retryable = True

    def about(self, name: str) -> Unavailable:
        """Return the error with the name by which the caller knows the data, in place of any that it had."""
        return Unavailable(f"{name[:200]!r} is unavailable now: {str(self).rpartition(' is unavailable now: ')[2]}")


class DeadlinePassed(P2pfsError):
    """The operation timed out. It may still take effect."""

    token = "DEADLINE"
    exit_code = 4
    is_fatal = True
    is_retryable = True


class Corrupt(P2pfsError):
    """The data does not match its hash."""

    token = "CORRUPT"
    exit_code = 5
    is_retryable = True
    is_in_place = False
    """Set by the block store if it could not quarantine the corrupt replica, so `has` still reports it."""


class Malformed(P2pfsError):
    """A block, DAG or CAR matches its hash but cannot be parsed."""

    token = "MALFORMED"
    exit_code = 5


class NoSpace(P2pfsError):
    """There is not enough free space, because of max_size, reserve_free or the disk itself."""

    token = "NO_SPACE"
    exit_code = 6
    is_retryable = True


class QuotaExceeded(NoSpace):
    """The write would exceed a bucket's quota."""

    token = "QUOTA"
    is_retryable = False


class Unreachable(P2pfsError):
    """The connection to a node failed, or closed before the response arrived."""

    token = "UNREACHABLE"
    exit_code = 7
    is_fatal = True
    is_retryable = True


class TurnedAway(Unreachable):
    """The node closed the connection without a response, because it has too many or is shutting down."""

    token = "TURNED_AWAY"


class Unready(Unreachable):
    """A disk, address or name that the node needs is not available. It may become available later."""

    token = "UNREADY"


class TooFewNodes(P2pfsError):
    """Fewer nodes accepted a block or pin than the required durability needs."""

    token = "TOO_FEW_NODES"
    exit_code = 8
    is_retryable = True


class Stale(TooFewNodes):
    """A store has named content that the node cannot read. `Client.store` then sends it."""

    token = "STALE"


class Refused(P2pfsError):
    """The request was understood but refused, for example because of a limit, an identity or an existing file."""

    token = "REFUSED"
    exit_code = 9


class Changed(Refused):
    """A conditional write has found another version than the one that it was made for. Nothing was stored."""

    token = "CHANGED"


class Forbidden(Refused):
    """The caller lacks a permission, which the message names."""

    token = "FORBIDDEN"


class ReadOnly(Forbidden):
    """The bucket belongs to a mirror."""

    token = "READONLY"


class Encrypted(Refused):
    """The request would give the ciphertext of an encrypted object or pin in place of its content."""

    token = "ENCRYPTED"

    @classmethod
    def by_client(cls, ref: str) -> Encrypted:
        """Return the error for a pin that a client has encrypted."""
        return cls(
            f"{ref[:200]!r} was encrypted by a client, and only ciphertext is stored; read it with its key or link, "
            "through p2pfs-cli get or Client.open of release 0.11 or later"
        )


class IdentityRefused(Refused):
    """The peer does not have the expected identity."""

    token = "IDENTITY"
    is_fatal = True


class Busy(Refused):
    """The limit of concurrent connections or requests has been reached."""

    token = "BUSY"
    is_fatal = True
    is_retryable = True


class ProtocolError(P2pfsError):
    """The peer violated the protocol, and the connection cannot be resynchronized."""

    token = "BAD_LINE"
    exit_code = 9
    is_fatal = True


class UnknownVerb(ProtocolError):
    """The first word of a request is not a known verb."""

    token = "UNKNOWN_VERB"


class TooLong(ProtocolError):
    """A line exceeds the length limit."""

    token = "TOO_LONG"


class TooBig(ProtocolError):
    """A body exceeds the size limit of its verb."""

    token = "TOO_BIG"


class Interrupted(P2pfsError):
    """The user pressed Ctrl-C, or the peer disconnected."""

    token = "INTERRUPTED"
    exit_code = 130
    is_fatal = True


def _subclasses(base: type[P2pfsError]) -> list[type[P2pfsError]]:
    classes = []
    for child in base.__subclasses__():
        classes += [child, *_subclasses(child)]
    return classes


BY_TOKEN: dict[str, type[P2pfsError]] = {cls.token: cls for cls in _subclasses(P2pfsError)}
"""Maps wire tokens to classes, so that a client can re-raise the error that the server sent."""


def from_wire(token: str, message: str) -> P2pfsError:
    """Return the error for an ``ERR token message`` response. An unknown token gives an InternalError."""
    cls = BY_TOKEN.get(token)
    return cls(message) if cls else InternalError(f"{token}: {message}")
