"""Content paths: what a request names, and how its answer says so (ipfs/specs path-gateway.md, IPIP-0548)."""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import quote

from p2pfs import errors
from p2pfs.core.ipld.cid import CID


class ContentPath(NamedTuple):
    """A root and the way below it."""

    base: str
    """The path of the root's page, as a browser asks for it, without a slash at its end."""
    root: CID
    names: tuple[str, ...] = ()
    is_folder: bool = False
    """It ends in a slash."""
    called: str = ""
    """What the root itself is called, if it has a name."""

    @property
    def path(self) -> str:
        """The path for links and redirects."""
        return "/".join((self.base, *map(escaped, self.names)))

    @property
    def uri(self) -> str:
        """The one way to write this address, whatever the request looked like."""
        root = CID(self.root.codec, self.root.multihash)
        return "/".join((f"ipfs://{root}", *map(escaped, self.names))) + "/" * self.is_folder


def escaped(name: str) -> str:
    """A name inside a URL: all but letters, digits and -._~ as %XX, so that it is nothing but a name."""
    return quote(name.encode("utf-8", "surrogateescape"), safe="")


def parse(words: list[str]) -> ContentPath:
    """What the parts of a path after `/ipfs/` name. Raises UsageError, BadCid.

    A slash in a word (%2F) parts names like any other, and dots are followed: no name in a path can be `a/b` or `..`.
    """
    parts = "/".join(words).split("/")
    names: list[str] = []
    for part in parts:
        if part == ".." and not names:
            raise errors.UsageError("the path leads out of /ipfs/")
        if part == "..":
            names.pop()
        elif part not in ("", "."):
            names.append(part)
    if not names:
        raise errors.UsageError("a CID is wanted: /ipfs/CID or /ipfs/CID/path")
    root = CID.parse(names[0])
    return ContentPath(f"/ipfs/{escaped(names[0])}", root, tuple(names[1:]), parts[-1] in ("", ".", ".."))
