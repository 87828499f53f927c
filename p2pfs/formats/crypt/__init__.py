"""Encryption formats and key derivation, without I/O. docs/internals/CIPHERS.md is normative.

    segments    an encrypted stream (Tink's AES256_GCM_HKDF_1MB), segment by segment
    encrypted_content   reads ranges of one or several such streams
    part_binding        authenticates the order of the streams of a multipart object
    keys        key derivation from a key file, a passphrase or the content
    links       `p2pfs:CID/path#k=...`, which names encrypted content and says where its key is
    root_header the header that says the same, for a reader without the link
    index       the names and structure of an encrypted directory
    attributes  the modes and times of an encrypted directory
"""

import re

lazy from p2pfs.formats.ipld.cid import begins_with_cid

SCHEME = "p2pfs:"
"""The prefix of a link."""
AROUND = " \t\r\n\"'`<>()[].,;\ufeff\u201c\u201d\u201e\u2018\u2019\u00ab\u00bb"
"""Characters that may surround a pasted link. A link never begins or ends with one."""

_KEY = re.compile(r"\s*k=[\w-]{32}", re.ASCII)
"""Matches a fragment that contains all or most of a key, whose 32 bytes are 43 characters in base64url."""


def is_link(ref: object) -> bool:
    """Return whether `ref` looks like a link to encrypted content, even with its start or part of its end missing.

    Such a REF may contain the key and must never be sent to a node.
    """
    if not isinstance(ref, str):
        return False
    if _KEY.match(ref.rpartition("#")[2]):
        return True
    if ref.startswith(f"{SCHEME}//"):  # the name of a pin, such as run#1, unless a link has got two slashes
        return "#" in ref and begins_with_cid(ref.removeprefix(f"{SCHEME}//").partition("#")[0])
    return ref.lstrip(AROUND).startswith(SCHEME)


def without_key(ref: str) -> str:
    """Strip a link's fragment, so that the REF is safe to display or send."""
    return ref.rpartition("#")[0] if is_link(ref) and "#" in ref else ref
