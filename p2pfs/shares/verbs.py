"""The verbs that make, list, revoke and open share links (docs/internals/TRUST.md#share-links)."""

from typing import Annotated, NamedTuple

from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.json_records import INLINE, at_most
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import MAX_MESSAGE, NOTHING, Streaming, Verb

MAX_VISITS = 128
_Text = Annotated[str, at_most(16 * 1024)]


class ShareRequest(NamedTuple):
    """A new link has `ref` and `seconds`, and one to revoke has `id`."""

    token: str | None = None
    """That of the user for whom the caller acts."""
    key_id: _Text = ""
    """Or that user's access key, if the caller is the node's own gateway."""
    ref: _Text = ""
    seconds: int = 0
    id: _Text = ""
    dry_run: bool = False


class Share(NamedTuple):
    """A link that opens one file or folder without a login."""

    id: str
    """Identifies the link for a revocation; not secret."""
    ref: str
    """What the link opens. A folder ends in a slash."""
    type: str
    """`file` or `folder`."""
    url: str
    """The link; empty if the node has no HTTP gateway."""
    path: str
    """The path of the link, which is the same on every node."""
    created: float
    expires: int
    """Unix time in seconds."""
    follows: bool
    """Whether the link shows new versions. A link to a CID does not."""
    issuer: str
    """The id of the token, certificate or access key that made the link, if any. Revoking it ends the link."""
    has_own_address: bool = False
    """Whether `url` follows `[gateway] share_url` or `share_listen`, rather than the console's address."""


class EndedShare(NamedTuple):
    """The library's `RevokedShare` as it is sent."""

    share: Annotated[Share, INLINE]
    is_permanent: bool


class Visit(NamedTuple):
    """A visitor's request for a path below a link."""

    secret: _Text
    path: _Text


class Visits(NamedTuple):
    """A visitor's request for several paths."""

    secret: _Text
    paths: Annotated[list[_Text], at_most(MAX_VISITS)]


class Listing(NamedTuple):
    """Pins of a shared folder that a gateway is about to show, each by its name and CID."""

    secret: _Text
    pins: Annotated[list[tuple[_Text, CID]], at_most(MAX_VISITS)]


class Opened(NamedTuple):
    """A file or folder that a visitor may read. With neither `cid` nor `prefix`, there is none."""

    name: str = ""
    """The name of what is shared as a whole."""
    expires: int = 0
    cid: CID | None = None
    """The file or stored directory."""
    size: int | None = None
    """None for a folder."""
    prefix: str = ""
    """A folder of pin names, or `s3://BUCKET/PREFIX`; it ends in a slash."""
    is_bucket: bool = False
    """Whether `prefix` is in a bucket. Old versions allowed pin names that look so."""
    object: str = ""
    """The value of an object's ledger row."""
    pinned: float = 0
    """The Unix time of the pin that contains `cid`."""
    is_private: bool = False
    """Whether other users could not read it when it was stored."""
    secret: str = ""
    """That of the link. The gateway adds it."""


NEW_SHARE = Streaming("SHARES new", ShareRequest, Share, NOTHING, Right.STORE, MAX_MESSAGE)
LIST_SHARES = Streaming("SHARES list", ShareRequest, Share, NOTHING, Right.STORE, MAX_MESSAGE)
REVOKE_SHARE = Streaming("SHARES revoke", ShareRequest, EndedShare, NOTHING, Right.STORE, MAX_MESSAGE)
SHARED = Verb("SHARED", Visit, Opened, Right.READ, MAX_MESSAGE)
SHARED_PATHS = Streaming("SHAREDPATHS", Visits, Opened, NOTHING, Right.READ, MAX_MESSAGE)
WITHHELD = Verb("WITHHELD", Listing, list[int], Right.READ, MAX_MESSAGE)
"""Returns the numbers of the pins that the link must not show."""
