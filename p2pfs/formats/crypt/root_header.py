"""The header of a root's stream, which says how its key is derived. So the content needs no link to be opened.

To Tink and to a reader with the link, it is like any other header (docs/internals/CIPHERS.md#opening-without-a-link).
"""

import struct

from p2pfs.formats.crypt.keys import ROOT_SALT_BYTES
from p2pfs.formats.crypt.links import EncryptedLink
from p2pfs.formats.crypt.segments import HEADER_BYTES
from p2pfs.formats.ipld.cid import CID

RANDOM_BYTES = 14
"""They keep the streams apart that share a key, which happens if a file changes and is encrypted again."""
_START = bytes([HEADER_BYTES]) + b"p2pfs1rk"
_LAYOUT = struct.Struct(f"{len(_START)}sB{ROOT_SALT_BYTES}s{RANDOM_BYTES}s")


def encode(salt: bytes, log_n: int, random: bytes) -> bytes:
    """Return a header. `log_n` is the cost of scrypt for a passphrase, and 0 for a key file."""
    return _LAYOUT.pack(_START, log_n, salt, random)


def link_of(root: CID, header: bytes) -> EncryptedLink | None:
    """Return the link that a header describes, or None if it is another kind of header, or none."""
    if len(header) != HEADER_BYTES or not header.startswith(_START):
        return None
    _, log_n, salt, _ = _LAYOUT.unpack(header)
    return EncryptedLink(root, (), "passphrase" if log_n else "key-file", salt, log_n)
