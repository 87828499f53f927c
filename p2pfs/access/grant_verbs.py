"""The verbs that list client certificates, and with which members share that list (docs/internals/TRUST.md#grants)."""

from typing import Annotated, Literal, NamedTuple

from p2pfs.formats.json_records import Invalid, at_most
from p2pfs.protocol.limits import MAX_BYTES, MAX_PREFIXES
from p2pfs.protocol.rights import MEMBER, Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Verb

MAX_TEXT_CHARS = 256
MAX_PUSHED = 50
"""So many records fit into a message even if each has the longest texts."""
_LAST_TIME = 253_402_300_799
"""The end of the year 9999, the last time that a certificate can have."""


def _check_time(seconds: int) -> int:
    if not 0 <= seconds <= _LAST_TIME:
        raise Invalid("must be a Unix time")
    return seconds


_Text = Annotated[str, at_most(MAX_TEXT_CHARS)]
_Time = Annotated[int, _check_time]
_Prefixes = Annotated[tuple[Annotated[str, at_most(MAX_BYTES)], ...], at_most(MAX_PREFIXES)]


class GrantRecord(NamedTuple):
    """What a node knows of a client certificate. Nothing in it is secret, and no node relies on it for access."""

    id: _Text
    name: _Text
    role: _Text
    read: _Prefixes
    write: _Prefixes
    issuer: _Text
    expires: _Time
    granted: _Time | None = None
    """None if the certificate was only seen in use."""


class Grant(NamedTuple):
    """A client certificate."""

    id: str
    """The hash of the client's key, by which it is revoked."""
    name: str
    role: str
    """`limited` if it has prefixes instead."""
    read: tuple[str, ...]
    write: tuple[str, ...]
    expires: int
    """Unix time in seconds."""
    granted: int | None
    """Unix time in seconds, or None if no node has recorded the grant and the certificate was only seen in use."""
    state: Literal["valid", "revoked", "expired", "void"]
    """A certificate is `void` if the cluster secret that signed it is no longer accepted."""


class GrantsEnd(NamedTuple):
    """What a list of certificates may lack, and what is needed to revoke them safely."""

    gaps: list[str]
    """A sentence for each reason why certificates that this release knows of may be missing."""
    issuers: list[str]
    """The names of the cluster's certificate authorities, or none if the operator has their own."""
    caller: str | None
    """The ID of the certificate with which the request was made."""


class KnownGrants(NamedTuple):
    """Asks for a member's records, unless they have this digest."""

    digest: _Text


class PushedGrants(NamedTuple):
    """Records that the listener may lack."""

    records: Annotated[list[GrantRecord], at_most(MAX_PUSHED)]


GRANTS = Streaming("GRANTS", NOTHING, Grant, GrantsEnd, Right.ADMINISTER)
PULLGRANTS = Streaming("PULLGRANTS", KnownGrants, GrantRecord, bool, MEMBER, MAX_MESSAGE)
"""The response says whether the digests are equal, so that no records were sent."""
PUSHGRANTS = Verb("PUSHGRANTS", PushedGrants, NOTHING, MEMBER, MAX_MESSAGE)
