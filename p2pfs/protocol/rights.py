"""Authorization: the rights that verbs require, and those granted by a role, a certificate or the kind of connection.
"""

import enum
import functools
import operator
from collections.abc import Collection, Iterable, Sequence

from p2pfs import errors


class Right(enum.Flag):
    """A right or a set of rights. Each verb names those that it requires."""

    READ = enum.auto()
    """Read all stored data and the cluster's status."""
    STORE = enum.auto()
    """Add and pin data under any name, but not remove it. A limit (`protocol/limits.py`) allows both, for some."""
    ADMINISTER = enum.auto()
    """Remove data and administer nodes."""
    MEMBER = enum.auto()
    """Send node-to-node requests."""
    LOCAL = enum.auto()
    """Pass file descriptors, which works only on the same machine."""
    JOIN = enum.auto()
    """Request membership with an invitation."""
    MIRROR = enum.auto()
    """Copy rows, pins and blocks as they are stored. It is apart from READ, which also decrypts and makes tokens."""


READ, STORE, ADMINISTER, MEMBER, LOCAL = Right.READ, Right.STORE, Right.ADMINISTER, Right.MEMBER, Right.LOCAL
ROLES: dict[str, Right] = {
    "read": Right.READ,
    "store": Right.READ | Right.STORE,
    "admin": Right.READ | Right.STORE | Right.ADMINISTER,
}
"""The rights of each client role. Each role includes the previous one."""
CERTIFICATE_ROLES = ROLES | {"mirror": Right.MIRROR}
BACKUP, RESTIC = WRITE_ONCE_ROLES = "backup", "restic"
KEY_ROLES = {"read": ROLES["read"]} | dict.fromkeys(WRITE_ONCE_ROLES, ROLES["store"]) | ROLES
"""The roles of S3 access keys. `gateway/s3/authorization.py` keeps WRITE_ONCE_ROLES from deleting and overwriting."""
MEMBER_RIGHTS = ROLES["admin"] | Right.MEMBER
"""A member has access to every block and pin, so restricting its requests would protect nothing."""
GUEST_RIGHTS = Right.JOIN
"""The rights of a machine that is invited but not yet a member."""

CLIENT = "client"
"""The common name of a client certificate. A node's is its id or any other name."""
ROLE_PREFIX = "p2pfs-"
"""The prefix of an organizational unit that names a role."""

_RIGHT_NAMES: dict[Right, str] = {
    Right.READ: "read", Right.STORE: "store", Right.ADMINISTER: "administer", Right.MIRROR: "mirror",
}
_REQUIREMENTS: dict[Right, str] = {
    Right.MEMBER: "is for members of the cluster only",
    Right.LOCAL: "needs the control socket of a node on the same machine",
    Right.JOIN: "is for machines that were invited",
    Right.MIRROR: "needs a certificate from `p2pfs-cli grant --role=mirror`",
}


def for_roles(names: Sequence[str]) -> Right:
    """Return the intersection of the rights of one or more roles. An unknown role has no rights."""
    return functools.reduce(operator.and_, (CERTIFICATE_ROLES.get(name, Right(0)) for name in names))


def for_subject(names: Iterable[str], units: Iterable[str]) -> Right | None:
    """Return the rights of a certificate with these common names and organizational units, or None for a member's.

    Ambiguity means fewer rights. Any common name `client`, or any role, makes it a client. Several roles give their
    intersection, an unknown role gives nothing, and a client without a role may read.
    """
    roles = [_normalize(unit).removeprefix(ROLE_PREFIX) for unit in units if names_role(unit)]
    if not roles and CLIENT not in map(_normalize, names):
        return None
    return for_roles(roles or ["read"])


def names_role(unit: str) -> bool:
    """Return whether an organizational unit is meant for p2pfs."""
    return _normalize(unit).startswith(ROLE_PREFIX)


def _normalize(name: str) -> str:
    """Normalize a name as X.520 does for comparison."""
    return name.strip(" \0").casefold()


def denial_reason(required: Right, granted: Right) -> str | None:
    """Return why `granted` does not satisfy `required`, as text to follow the verb's name, or None if it does."""
    missing = required & ~granted
    if not missing:
        return None
    for right, reason in _REQUIREMENTS.items():
        if right in missing:
            return reason
    needed = next(word for right, word in _RIGHT_NAMES.items() if right in missing)
    allowed = " and ".join(word for right, word in _RIGHT_NAMES.items() if right in granted)
    return f"needs the right to {needed}; you may {allowed or 'do nothing'}" + (" only" if allowed else "")


def check_role(role: object, roles: Collection[str] = ROLES) -> str:
    """Return one of these roles. Raises UsageError."""
    if not isinstance(role, str) or role not in roles:
        raise errors.UsageError(f"{str(role)[:40]!r} is not a role; choose from: {', '.join(roles)}")
    return role
