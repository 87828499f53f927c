"""The verbs on credentials: access keys, tokens, certificates and invitations (docs/internals/TRUST.md)."""

from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, NamedTuple

from p2pfs.formats.json_records import NOT_EMPTY, at_most
from p2pfs.protocol.arguments import Word
from p2pfs.protocol.limits import LIMITED, Limit
from p2pfs.protocol.rights import CERTIFICATE_ROLES, KEY_ROLES, MEMBER, ROLES, Right, check_role
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Verb

_Role = Annotated[str, partial(check_role, roles=(*ROLES, LIMITED))]
_CertificateRole = Annotated[str, partial(check_role, roles=(*CERTIFICATE_ROLES, LIMITED))]
_KeyRole = Annotated[str, partial(check_role, roles=KEY_ROLES)]


class NewKey(NamedTuple):
    """An access key to create: see `Client.new_access_key`."""

    role: _KeyRole = "store"
    bucket: str | None = None
    access_key: str | None = None
    secret_key: str | None = None
    name: str = ""
    expires_s: float | None = None
    prefix: str | None = None


class ByKey(NamedTuple):
    """A request about an access key."""

    access_key: str


class AccessKey(NamedTuple):
    """An access key for S3 clients."""

    access_key: str
    role: str
    bucket: str
    """The buckets that the key is restricted to, separated by commas, or empty for all buckets."""
    created: float
    """Unix time in seconds."""
    name: str = ""
    """A label for people."""
    expires: float | None = None
    """Unix time in seconds, or None if it does not expire."""
    prefix: str = ""
    """The folder in each of its buckets that the key is restricted to, or empty."""
    last_used: float | None = None
    """Unix time in seconds, up to an hour before the real last use. None if no use is recorded."""


class NewAccessKey(NamedTuple):
    """A newly created access key, with the secret that signs requests. The other fields are as in `AccessKey`."""

    access_key: str
    secret_key: str
    role: str
    bucket: str
    name: str = ""
    created: float | None = None
    expires: float | None = None
    endpoint: str = ""
    """The URL of the node's S3 gateway, or empty if it is not running or the node does not tell."""
    region: str = ""
    """The region to give to clients, or empty if the node does not tell."""
    prefix: str = ""
    ca: str = ""
    """The authorities that clients of the endpoint must trust (PEM), if it makes its own certificates."""

    def __repr__(self) -> str:
        return f"NewAccessKey({self.access_key!r}, role={self.role!r}, bucket={self.bucket!r})"


class KeysAfter(NamedTuple):
    """Asks for a page of access keys."""

    after: str = ""


class KeyPage(NamedTuple):
    """A page of access keys."""

    keys: list[AccessKey]
    endpoint: str = ""
    next: str = ""
    """If more may follow, the `after` of the next request."""


class SecretRequest(NamedTuple):
    """Asks for what a gateway needs to check a signature."""

    access_key: str
    login: str | None = None
    """A console's session of that key. The request fails after its logout."""


class KeySecret(NamedTuple):
    """An access key with its secrets."""

    key: AccessKey
    buckets: list[str]
    id: str
    secret_key: str
    session_key: str
    """In hex."""
    is_confined: bool
    is_use_due: bool


class TokenRequest(NamedTuple):
    """A token to issue."""

    role: _Role
    seconds: int
    user: str = ""
    subject: str = ""
    """With `user`, the person whom a provider has logged in."""
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    """The prefixes of the role `limited`. Without any, they are the caller's own."""


class AccessToken(NamedTuple):
    """A bearer token for the HTTP gateway."""

    token: str
    """The secret for `Authorization: Bearer TOKEN`. Anyone who has it has its rights until it expires."""
    id: str
    """The ID to pass to `revoke`."""
    role: str
    expires: int
    """Unix time in seconds."""
    url: str
    """URL of this node's HTTP gateway, or empty if it is not running. Other nodes also accept the token."""
    why_closed: str = ""
    """Why the node's HTTP gateway is not running."""
    ca: str = ""
    """The authorities that its clients must trust (PEM), if it makes its own certificates."""
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    """The prefixes of the role `limited`."""


class ByToken(NamedTuple):
    """A token, or a console's cookie."""

    token: str
    is_login: bool = False
    """Whether it is to be exchanged for a cookie."""


class VerifiedToken(NamedTuple):
    """The claims of a valid token."""

    id: str
    role: str
    expires: int
    user: str
    doubt: str
    """Why the node may have missed its end, if it may."""
    cookie: str
    limit: Limit | None = None


class GrantRequest(NamedTuple):
    """A client's request for a certificate."""

    name: str
    role: _CertificateRole
    seconds: int
    request: str
    """In PEM format."""
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()


class Signed(NamedTuple):
    """The response to a certificate signing request."""

    id: str
    name: str
    role: str
    expires: int
    certificate: str
    """In PEM format, as is `ca`."""
    ca: str
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()
    is_recorded: bool = False
    """Whether a node has saved it for GRANTS."""


class InviteRequest(NamedTuple):
    """An invitation to open."""

    lasts_s: float = 3600.0
    once: bool = False


class Invited(NamedTuple):
    """An invitation for a machine to join the cluster."""

    token: str
    """The argument for `p2pfs-node join`. It is a secret: anyone who has it can join until it expires."""
    id: str
    expires: int
    """Unix time in seconds."""
    once: bool
    """Whether the invitation admits only one machine."""
    cluster: str
    """Fingerprint of the cluster's certificate authority."""
    address: str
    """The address that the joining machine connects to."""


class JoinRequest(NamedTuple):
    """The protocol and the name of an invited machine."""

    version: Word
    name: Word


class JoinResponse(NamedTuple):
    """The response to JOIN: the settings that a new member needs."""

    secrets: Annotated[list[str], NOT_EMPTY, at_most(8)]
    """The cluster's secrets. The first is current, and the others are also accepted."""
    seeds: Annotated[list[str], NOT_EMPTY, at_most(16)]
    options: dict[str, Any]
    """The parsed cluster-wide options, by `section.key`."""
    is_name_taken: bool = False
    """Whether a member has the new node's name already."""
    listeners: dict[str, str] = {}  # noqa: RUF012 - never changed
    """Where the inviting node serves clients, by the options in LISTENERS."""
    has_https: bool = False
    """Whether it has `[gateway] tls_cert`."""
    has_auto_https: bool | None = None
    """Nodes before 0.10.0 omit it. That is how a guest recognizes them, since it may not send HELLO."""

    def __repr__(self) -> str:
        return f"JoinResponse(from {self.seeds})"


CREATE_KEY = Verb("KEYS create-restricted", NewKey, NewAccessKey, Right.ADMINISTER, MAX_MESSAGE)
LIST_KEYS = Verb("KEYS list", KeysAfter, KeyPage, Right.ADMINISTER, MAX_MESSAGE)
REMOVE_KEY = Verb("KEYS remove", ByKey, AccessKey, Right.ADMINISTER, MAX_MESSAGE)
NOTE_KEY_USE = Verb("KEYS used", ByKey, NOTHING, Right.ADMINISTER, MAX_MESSAGE)
KEYSECRET = Verb("KEYSECRET", SecretRequest, KeySecret, Right.ADMINISTER | Right.LOCAL, MAX_MESSAGE)
TOKEN = Verb("TOKEN", TokenRequest, AccessToken, Right.READ, MAX_MESSAGE)
VERIFYTOKEN = Verb("VERIFYTOKEN", ByToken, VerifiedToken, Right.READ | Right.LOCAL, MAX_MESSAGE)
LOGOUT = Verb("LOGOUT", ByToken, NOTHING, Right.READ | Right.LOCAL, MAX_MESSAGE)
LIMIT = Verb("LIMIT", Limit, NOTHING, Right.ADMINISTER | Right.LOCAL, MAX_MESSAGE)
"""Gives up the connection's role for a limit, for good. A gateway then uses it for the holders of such tokens."""
GRANT = Verb("GRANT", GrantRequest, Signed, Right.ADMINISTER, MAX_MESSAGE)
INVITE = Verb("INVITE", InviteRequest, Invited, Right.ADMINISTER, MAX_MESSAGE)
JOIN = Verb("JOIN", JoinRequest, JoinResponse, Right.JOIN)


def all_keys(ask: Callable[[KeysAfter], KeyPage]) -> KeyPage:
    """Return the keys of all pages as one. `ask` sends LIST_KEYS."""
    page = ask(KeysAfter())
    keys = page.keys
    while page.next:
        keys += (page := ask(KeysAfter(page.next))).keys
    return page._replace(keys=keys)


# --- between members -----------------------------------------------------------------------------------
# Declares the verbs with which members end credentials (docs/internals/TRUST.md#revocation).

RECALL = Verb("RECALL", NOTHING, list[str], MEMBER, is_control=True)
"""End the leases of this node's gateways, and return the IDs of the nodes that may have others."""
