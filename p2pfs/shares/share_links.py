"""Share links: the ledger row that says what a link opens, and the secret in the link's URL.

The secret is the row's id and an HMAC of the whole row. So a link needs its row, an altered row opens nothing, and the
ledger alone does not reveal a link.
"""

import hmac
import json
import re
from collections.abc import Sequence
from typing import Annotated, NamedTuple
from urllib.parse import quote

from p2pfs import errors
from p2pfs.access.revocations import SHARE_LINK, encode_id
from p2pfs.buckets.names import SCHEME
from p2pfs.cluster.hlc import MAX_STAMP
from p2pfs.formats.json_records import between, decode
from p2pfs.ledger.rows import Row
from p2pfs.protocol.rights import Right
from p2pfs.protocol.verbs import NOTHING, Streaming

KIND = SHARE_LINK
URL_PREFIX = "/share/"
PIN, NAMES, CONTENT, BUCKET = "pin", "names", "content", "bucket"
"""Where a link looks: in the newest pin of a name, among the pin names with a prefix, under a CID, or in a bucket."""
MAX_PATH_CHARS = 4096
_KEY_CONTEXT = b"p2pfs share link, version 1"
_MAC_BYTES = 20
_SECRET = re.compile("([a-z2-7]{32})[a-z2-7]{32}")
_SECRET_IN_PATH = re.compile("(shares?(?:/|%2f){1,4}[a-z2-7]{32})[a-z2-7]+", re.IGNORECASE)

Position = Annotated[int, between(0, MAX_STAMP)]


class Target(NamedTuple):
    """What a link opens."""

    source: str
    root: str
    """The name of the pin or bucket, the prefix of pin names with its slash, or the CID."""
    path: str
    """The path below the root, or the key. That of a folder is empty or ends in a slash."""
    is_folder: bool
    bucket_created_ms: int = 0
    """Tells the bucket from a later one of the same name."""
    pin: str | None = None
    """With a CID, the name under which the link's maker had it. Without one, any pin of the CID keeps the link open."""
    shown: Position | None = None
    """With a name, the position of the version that was shared. No earlier one is ever opened."""
    seen: Position | None = None
    """The latest stamp of that version, and of the later ones that had been removed already."""
    made_ms: int = 0
    """`Link.at`, which is not stored twice."""

    @property
    def ref(self) -> str:
        """The REF, with a slash at the end of a folder."""
        root = SCHEME + self.root if self.source == BUCKET else self.root
        return f"{root}/{self.path}" if self.source != NAMES and (self.path or self.is_folder) else root

    @property
    def name(self) -> str:
        """The last segment of the REF, which is all that a visitor learns of it."""
        name = self.ref.rstrip("/").rpartition("/")[2]
        is_unnamed = name in ("", ".", "..") or (self.source == CONTENT and not self.path)
        return "shared" if is_unnamed else name


class SentLink(NamedTuple):
    """A part of the response to LINKS."""

    id: str
    target: Target


SEND_LINKS = Streaming("LINKS", NOTHING, SentLink, NOTHING, Right.MEMBER)
"""What each link opens, for a member whose own ledger is incomplete."""


class Link(NamedTuple):
    """The value of a link's row. No field may be called `cid`, since that would keep removed content alive."""

    target: Target
    at: int
    """The time of creation in Unix milliseconds."""
    expires: int
    """Unix time in seconds."""
    issuer: str
    """The id of the token, certificate or access key that made the link, if any."""
    key_id: str
    """Identifies the cluster secret under which the link was made."""
    salt: str

    def to_value(self) -> str:
        """Encode as the value of a row."""
        target = {name: value for name, value in self.target._asdict().items() if value is not None}
        del target["made_ms"]
        return json.dumps(self._asdict() | {"target": target})

    @classmethod
    def from_row(cls, row: Row) -> Link | None:
        """Decode a row. Returns None if it has other fields, since those of a newer version may restrict the link."""
        try:
            fields = json.loads(row.value or "")
            link = decode(cls, fields, strict=True)
        except (ValueError, errors.ProtocolError):
            return None
        if link.target.source not in (PIN, NAMES, CONTENT, BUCKET):
            return None
        return link._replace(target=link.target._replace(made_ms=link.at))


def folders_of(name: str) -> list[str]:
    """Return the prefixes of a name that end in a slash."""
    return [name[: at + 1] for at, char in enumerate(name) if char == "/"]


def signing_keys(cluster_keys: Sequence[bytes]) -> dict[str, bytes]:
    """Return the keys by their ids; the first is for new links. Without a cluster secret, only the salt is secret."""
    keys = [hmac.digest(key, _KEY_CONTEXT, "sha256") for key in cluster_keys or (b"",)]
    return {hmac.digest(key, b"id", "sha256")[:8].hex(): key for key in keys}


def secret_of(key: bytes, row: Row) -> str:
    """Return the secret of a row's link."""
    id = row.row_key.key
    return id + encode_id(hmac.digest(key, f"{id} {row.value}".encode(), "sha256")[:_MAC_BYTES])


def url_path(secret: str, target: Target) -> str:
    """Return the path of a link. That of a file ends in its name, which download programs use."""
    name = "" if target.is_folder else quote(target.name.encode("utf-8", "surrogateescape"), safe="")
    return f"{URL_PREFIX}{secret}/{name}"


def id_in(text: str) -> str:
    """Return the id in a link, or else the text itself."""
    secret = text.partition(URL_PREFIX)[2].partition("/")[0] or text
    match = _SECRET.match(secret)
    return match[1] if match else text


def redacted(path: str) -> str:
    """Return a URL's path for a log. A secret is cut after its id, also in a link that was mistyped."""
    return _SECRET_IN_PATH.sub(r"\1...", path)


def parse_request(segments: Sequence[str]) -> tuple[str, str]:
    """Split the decoded segments after URL_PREFIX into the secret and the path below the link. Raises NotFound."""
    secret, *names = segments or [""]
    if not _SECRET.fullmatch(secret):
        raise invalid_link()
    path = "/".join(names)
    if len(path) > MAX_PATH_CHARS or any(name in (".", "..") or "/" in name or "\0" in name for name in names):
        raise no_such_file()
    return secret, path


def invalid_link() -> errors.NotFound:
    """Return the one error for all links that do not work, so that it reveals nothing."""
    return errors.NotFound("This link has expired, was revoked, or is incomplete. Ask its sender for a new one.")


def no_such_file() -> errors.NotFound:
    """Return the error for a path that a valid link does not open. It names nothing outside the link."""
    return errors.NotFound("There is no such file or folder here. It may have been removed.")
