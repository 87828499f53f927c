"""The verbs on master keys. A field `keys` has the text of `key_text.py`."""

import re
from typing import Annotated, NamedTuple

from p2pfs.formats.json_records import at_most, matches
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Tick, Verb

_RecoveryKey = Annotated[str, matches(re.compile("[0-9a-f]{64}"), "64 hex digits")]


class KeyWarning(NamedTuple):
    """Something that endangers master keys, with advice."""

    node: str
    """Empty if it concerns the cluster."""
    what: str
    do: str


class MasterKey(NamedTuple):
    """One version of a master key, without its secret."""

    name: str
    version: int
    fingerprint: str
    """Identifies the version in every cluster."""
    state: str
    """`current` for new objects, `earlier`, `rewrapping` while objects move to the current one, or `removed`."""
    created: float
    is_exported: bool
    members: list[str]
    """The members that responded and have it in their key files."""
    erased_after: float | None = None
    """For a removed version, the Unix time after which the members erase it."""


class KeyListing(NamedTuple):
    """The versions that an operation concerns, and the warnings about all keys."""

    versions: list[MasterKey]
    warnings: list[KeyWarning]


class KeyRequest(NamedTuple):
    """Names a master key."""

    name: str
    version: int | None = None
    keys: str | None = None
    """For a new one, its material."""


class KeyImport(NamedTuple):
    """The keys to add, and in hex the secrets that open those in escrow."""

    keys: str
    recovery_keys: Annotated[tuple[_RecoveryKey, ...], at_most(256)] = ()


class KeyExport(NamedTuple):
    """All keys, and the versions that no reachable member has."""

    keys: str
    missing: list[str]


class Fingerprints(NamedTuple):
    """The versions that are now saved outside the cluster."""

    fingerprints: list[str]


class Material(NamedTuple):
    """A version's secret, in hex."""

    material: str


class KeyringRequest(NamedTuple):
    """The keys that a member is to save, or the fingerprints of those that it is asked for."""

    keys: str | None = None
    want: tuple[str, ...] = ()


class KeyringState(NamedTuple):
    """A member's response to KEYRING."""

    saved: list[str]
    """The fingerprints of the keys in its file."""
    keys: str
    """The keys that were asked for, as far as it has them."""
    path: str = ""
    error: str = ""
    """Why it cannot write its file, if so."""
    file_system: str = ""
    shared_with: tuple[str, ...] = ()
    """Its folders of blocks that are on the same file system as the file."""


def kms[Request, Response](
    action: str, request: type[Request], response: type[Response]
) -> Streaming[Request, Tick, Response]:
    """Declare an action of KMS."""
    return Streaming(f"KMS {action}", request, Tick, response, Right.ADMINISTER, MAX_MESSAGE)


KMS_LIST = kms("list", NOTHING, KeyListing)
KMS_NEW = kms("new", KeyRequest, KeyListing)
KMS_ROTATE = kms("rotate", KeyRequest, KeyListing)
KMS_REMOVE = kms("remove", KeyRequest, KeyListing)
KMS_IMPORT = kms("import", KeyImport, KeyListing)
KMS_EXPORT = kms("export", NOTHING, KeyExport)
KMS_EXPORTED = kms("exported", Fingerprints, Tick)
KMS_CURRENT = kms("current", KeyRequest, Material)
KMS_MATERIAL = kms("material", KeyRequest, Material)
"""Its `name` is a fingerprint."""
KEYRING = Verb("KEYRING", KeyringRequest, KeyringState, Right.MEMBER, MAX_MESSAGE)
