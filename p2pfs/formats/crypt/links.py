"""Links of the form `p2pfs:CID[/path]#FRAGMENT`, which name encrypted content and say where its key is.

    k=KEY            the key itself
    f=SALT           derived from a key file
    p=LOGN.SALT      derived from a passphrase by scrypt with 2^LOGN blocks

KEY (32 bytes) and SALT (16 bytes) are base64url without padding. A node may see only the part before the `#`.
"""

import re
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base import base64url
from p2pfs.formats.crypt import AROUND, SCHEME
from p2pfs.formats.crypt.keys import ROOT_SALT_BYTES
from p2pfs.formats.crypt.segments import KEY_BYTES
from p2pfs.formats.ipld.cid import CID

MAX_CHARS = 128 * 1024
"""Limit on a link's length: enough for 256 names of 255 bytes."""
_FRAGMENT = re.compile(r"k=([\w-]+)|f=([\w-]+)|p=([1-9][0-9]?)\.([\w-]+)", re.ASCII)


class EncryptedLink(NamedTuple):
    """A parsed link. If `kind` is "link", its string form contains the key, so display `public` instead."""

    cid: CID
    """The root's CID."""
    path: tuple[str, ...]
    kind: str
    """The source of the key: "link", "key-file" or "passphrase"."""
    value: bytes
    """The key itself, or the salt to derive it with."""
    log_n: int = 0
    """The scrypt cost for a passphrase."""

    @classmethod
    def parse(cls, text: str) -> EncryptedLink:
        """Parse a link. Raises UsageError, without quoting anything that may be a key."""
        if len(text) > MAX_CHARS:
            raise errors.UsageError(f"{len(text)} characters are too many for a link")
        text = text.strip(AROUND)
        target, separator, fragment = text.removeprefix(SCHEME).rpartition("#")
        if not text.startswith(SCHEME):
            raise errors.UsageError("a link looks like p2pfs:CID#k=KEY; p2pfs: at its beginning is missing here")
        if not separator:
            raise errors.UsageError("a link looks like p2pfs:CID#k=KEY; the part from # on is missing here")
        head, *rest = target.split("/")
        try:
            cid = CID.parse(head)
        except errors.BadCid:
            raise errors.UsageError("a link looks like p2pfs:CID#k=KEY; what follows p2pfs: is not a CID") from None
        match = _FRAGMENT.fullmatch(fragment)
        if not match:
            raise errors.UsageError(f"{SCHEME}{target}#...: the # must be followed by k=, f= or p= and a value")
        key, file_salt, log_n, passphrase_salt = match.groups()
        kind = "link" if key else "key-file" if file_salt else "passphrase"
        value = _decode(key or file_salt or passphrase_salt, KEY_BYTES if key else ROOT_SALT_BYTES)
        return cls(cid, tuple(part for part in rest if part), kind, value, int(log_n or 0))

    @property
    def public(self) -> str:
        """The link without its fragment, safe for messages."""
        return SCHEME + "/".join((str(self.cid), *self.path))

    def __str__(self) -> str:
        value = base64url.encode(self.value)
        head = {"link": "k=", "key-file": "f=", "passphrase": f"p={self.log_n}."}[self.kind]
        return f"{self.public}#{head}{value}"

    def __repr__(self) -> str:
        return f"Link({self.public}#...)"


def _decode(text: str, size: int) -> bytes:
    try:
        value = base64url.decode(text)
    except ValueError:
        value = b""
    # Accept only the canonical encoding, or unused bits would give one key several links.
    if len(value) != size or base64url.encode(value) != text:
        raise errors.UsageError(f"expected {size} bytes of base64url after the #; the link was cut or mistyped")
    return value
