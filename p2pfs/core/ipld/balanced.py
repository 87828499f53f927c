"""The balanced layout: how the leaves of a file become a tree (boxo ipld/unixfs/importer/balanced).

All leaves are at the same depth, and every branch has up to `max_links` children, filled from the left. A last
branch with one child stays a branch. A file of one leaf is that leaf, an empty one the empty raw block.

A file that keeps its mode and time has them in its root, and the leaves that it has anyway: so no leaf can be the root.
One of at most INLINE_BYTES is in the root itself, as Kubo has all of one leaf; a larger one is below it.
"""

from __future__ import annotations

from typing import NamedTuple

from p2pfs.core.ipld import dagpb, unixfs
from p2pfs.core.ipld.cid import CID, DAG_PB, RAW
from p2pfs.core.ipld.multihash import multihash
from p2pfs.core.ipld.profile import Profile


class Block(NamedTuple):
    """A block with its name."""

    cid: CID
    data: bytes


class Link(NamedTuple):
    """What a parent has to know of a child."""

    cid: CID
    size: int
    """File bytes below it; 0 for directories and symbolic links."""
    tsize: int
    """Bytes of its block and of all that it links to, repeats counted again."""


INLINE_BYTES = 4096
"""Every member keeps each root, and reads it in each walk; so few bytes more make neither much longer."""


def small_file(data: bytes, attributes: bytes, hash_code: int) -> tuple[Link, Block]:
    """A file of at most INLINE_BYTES with what `unixfs.encode_attributes` gave."""
    block = dagpb.encode((), unixfs.encode_whole_file(data) + attributes)
    cid = CID(DAG_PB, multihash(hash_code, block))
    return Link(cid, len(data), len(block)), Block(cid, block)


class BalancedLayout:
    """Takes the leaves of one file in order and gives back branches as they become complete, children first.

    Holds at most `max_links` links a level: 1 TiB of 1 MiB leaves are two levels.
    """

    def __init__(self, profile: Profile, attributes: bytes = b"") -> None:
        """`attributes`: what `unixfs.encode_attributes` gave, for the root."""
        self._attributes = attributes
        self._max_links = profile.max_links
        self._hash_code = profile.hash_code
        self._levels: list[list[Link]] = [[]]

    def add(self, leaf: Link) -> list[Block]:
        """The next leaf; returns the branches that it completed, often none."""
        done: list[Block] = []
        self._push(0, leaf, done)
        return done

    def finish(self) -> tuple[Link, list[Block]]:
        """The file's link, and the blocks still missing. Nothing may be added afterwards."""
        leaves = self._levels[0]
        if not leaves and self._attributes:
            link, block = small_file(b"", self._attributes, self._hash_code)
            return link, [block]
        if not leaves:
            empty = Block(CID(RAW, multihash(self._hash_code, b"")), b"")
            return Link(empty.cid, 0, 0), [empty]
        done: list[Block] = []
        if len(self._levels) == 1 and len(leaves) == 1 and not self._attributes:
            return leaves[0], done
        level = 0
        while level + 1 < len(self._levels):
            branch = self._close(self._levels[level], done)
            level += 1
            self._push(level, branch, done)
        return self._close(self._levels[level], done, self._attributes), done

    def _push(self, level: int, link: Link, done: list[Block]) -> None:
        # A full list is closed only when the next link comes: 1024 leaves are one root, without a root above it.
        while level < len(self._levels):
            links = self._levels[level]
            if len(links) < self._max_links:
                links.append(link)
                return
            self._levels[level] = [link]
            link = self._close(links, done)
            level += 1
        self._levels.append([link])

    def _close(self, links: list[Link], done: list[Block], attributes: bytes = b"") -> Link:
        data = dagpb.encode(
            [(link.cid.encode(), b"", link.tsize) for link in links],
            unixfs.encode_file([link.size for link in links]) + attributes,
        )
        cid = CID(DAG_PB, multihash(self._hash_code, data))
        done.append(Block(cid, data))
        return Link(cid, sum(link.size for link in links), len(data) + sum(link.tsize for link in links))
