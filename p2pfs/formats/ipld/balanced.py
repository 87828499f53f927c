"""Builds a file's DAG from its leaves in the balanced layout (boxo ipld/unixfs/importer/balanced).

All leaves are at the same depth, and every branch has up to `max_links` children, filled from the left. A last branch
with one child stays a branch. A file of one leaf is that leaf, and an empty file is the empty raw block.

A file with a mode and mtime stores them in its root and keeps the same leaves, so its root cannot be a leaf. Content of
up to INLINE_BYTES is stored inline in the root, as Kubo does for any single-leaf file; larger content is linked.
"""

from typing import NamedTuple

from p2pfs.formats.ipld import dagpb, unixfs
from p2pfs.formats.ipld.cid import CID, DAG_PB, RAW
from p2pfs.formats.ipld.import_profile import Profile
from p2pfs.formats.ipld.multihash import multihash


class Block(NamedTuple):
    """A block and its CID."""

    cid: CID
    data: bytes


class DagLink(NamedTuple):
    """What a parent records about a child."""

    cid: CID
    size: int
    """Bytes of file content below it; 0 for directories and symbolic links."""
    tsize: int
    """Total size of its block and all descendants, counting duplicates each time."""


INLINE_BYTES = 4096
"""Every member stores each root and reads it in each walk, so inline content must stay small."""


def small_file(data: bytes, attributes: bytes, hash_code: int) -> tuple[DagLink, Block]:
    """Build a file of at most INLINE_BYTES, with `attributes` from `unixfs.encode_attributes`."""
    block = dagpb.encode((), unixfs.encode_inline_file(data) + attributes)
    cid = CID(DAG_PB, multihash(hash_code, block))
    return DagLink(cid, len(data), len(block)), Block(cid, block)


class BalancedLayout:
    """Consumes a file's leaves in order and returns branches as they are completed, children first.

    It holds at most `max_links` links per level; 1 TiB of 1 MiB leaves needs two levels.
    """

    def __init__(self, profile: Profile, attributes: bytes = b"") -> None:
        """`attributes` come from `unixfs.encode_attributes` and go into the root."""
        self._attributes = attributes
        self._max_links = profile.max_links
        self._hash_code = profile.hash_code
        self._levels: list[list[DagLink]] = [[]]

    def add(self, leaf: DagLink) -> list[Block]:
        """Add the next leaf and return the branches that it completes, usually none."""
        completed: list[Block] = []
        self._push(0, leaf, completed)
        return completed

    def finish(self) -> tuple[DagLink, list[Block]]:
        """Return the file's link and the remaining blocks. No leaf may be added afterward."""
        leaves = self._levels[0]
        if not leaves and self._attributes:
            link, block = small_file(b"", self._attributes, self._hash_code)
            return link, [block]
        if not leaves:
            empty = Block(CID(RAW, multihash(self._hash_code, b"")), b"")
            return DagLink(empty.cid, 0, 0), [empty]
        completed: list[Block] = []
        if len(self._levels) == 1 and len(leaves) == 1 and not self._attributes:
            return leaves[0], completed
        level = 0
        while level + 1 < len(self._levels):
            branch = self._close(self._levels[level], completed)
            level += 1
            self._push(level, branch, completed)
        return self._close(self._levels[level], completed, self._attributes), completed

    def _push(self, level: int, link: DagLink, completed: list[Block]) -> None:
        # A full level is closed only when the next link arrives, so that exactly 1024 leaves need just one root.
        while level < len(self._levels):
            links = self._levels[level]
            if len(links) < self._max_links:
                links.append(link)
                return
            self._levels[level] = [link]
            link = self._close(links, completed)
            level += 1
        self._levels.append([link])

    def _close(self, links: list[DagLink], completed: list[Block], attributes: bytes = b"") -> DagLink:
        data = dagpb.encode(
            [(link.cid.encode(), b"", link.tsize) for link in links],
            unixfs.encode_file([link.size for link in links]) + attributes,
        )
        cid = CID(DAG_PB, multihash(self._hash_code, data))
        completed.append(Block(cid, data))
        return DagLink(cid, sum(link.size for link in links), len(data) + sum(link.tsize for link in links))
