"""Parses and formats IPFS content paths (ipfs/specs path-gateway.md, IPIP-0548)."""

from __future__ import annotations

from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld.cid import CID
from p2pfs.gateway.common.file_names import escaped


class ContentPath(NamedTuple):
    """A root CID and the path segments below it."""

    base: str
    """The URL path of the root, without a trailing slash."""
    root: CID
    names: tuple[str, ...] = ()
    is_folder: bool = False
    """Whether the path ends in a slash."""
    root_name: str = ""
    """The name of the root itself, if it has one."""
    encrypted: EncryptedContent | None = None
    """Set if the path names an encrypted object, whose ciphertext is the root."""

    @property
    def path(self) -> str:
        """The escaped URL path, for links and redirects."""
        return "/".join((self.base, *map(escaped, self.names)))

    @property
    def uri(self) -> str:
        """The canonical ipfs:// URI, regardless of how the request spelled the path."""
        root = CID(self.root.codec, self.root.multihash)
        return "/".join((f"ipfs://{root}", *map(escaped, self.names))) + "/" * self.is_folder


def parse(segments: list[str]) -> ContentPath:
    """Parse the path segments after `/ipfs/`. Raises UsageError or BadCid.

    An encoded slash (%2F) also separates segments and dot segments are resolved, so no name can be `a/b` or `..`.
    """
    parts = "/".join(segments).split("/")
    names: list[str] = []
    for part in parts:
        if part == ".." and not names:
            raise errors.UsageError("the path leads out of /ipfs/")
        if part == "..":
            names.pop()
        elif part not in ("", "."):
            names.append(part)
    if not names:
        raise errors.UsageError("a CID is required: /ipfs/CID or /ipfs/CID/path")
    root = CID.parse(names[0])
    return ContentPath(f"/ipfs/{escaped(names[0])}", root, tuple(names[1:]), parts[-1] in ("", ".", ".."))
