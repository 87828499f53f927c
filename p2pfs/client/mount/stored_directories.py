"""Shows UnixFS directories. Names, modes and times come from verified blocks, as content does."""

from __future__ import annotations

import bisect
from collections.abc import Iterator
from struct import Struct

from p2pfs import errors
from p2pfs.client.mount import names
from p2pfs.client.mount.blocks import Blocks
from p2pfs.client.mount.nodes import Attributes, Directory, Node, Symlink, Unreadable
from p2pfs.client.mount.stored_files import Neighbours, StoredFile
from p2pfs.core.ipld import branch, dag, hamt
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.unixfs import TYPE_SHARD
from p2pfs.core.protocol import wire

PAGE_ENTRIES = 128
NEAR_ENTRIES = 2
"""A lookup this close to the last one loads its whole page. For a random reader, that would waste time and memory."""
MAX_FILE_BYTES = 2**63 - 1
MAX_TARGET_BYTES = 4095
DAMAGE = (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed)
"""Errors that concern one entry."""
_SIZE = Struct("Q")


def stored_node(blocks: Blocks, cid: CID, default_ns: int, leaf_size: int = 0) -> Node:
    """Return the node of a CID. `leaf_size` saves fetching a file of one block; reading it verifies that size."""
    if cid.is_leaf and 0 < leaf_size <= wire.MAX_BLOCK:
        return StoredFile(blocks, Attributes(default_ns), cid, leaf_size)
    block = blocks.load(cid)
    fields = dag.describe(cid, block)
    attributes = Attributes.stored(fields.get("mode"), fields.get("mtime"), default_ns)
    if fields["type"] == "directory":
        return StoredDirectory(blocks, attributes, cid, default_ns)
    if fields["type"] == "symlink":
        return symlink(attributes, dag.symlink_target(cid, block))
    if fields["size"] > MAX_FILE_BYTES:
        raise errors.Malformed(f"{cid} is larger than a file can be")
    return StoredFile(blocks, attributes, cid, fields["size"])


def symlink(attributes: Attributes, target: bytes) -> Node:
    """Return a symbolic link, unless the kernel would cut its target short."""
    is_valid = 0 < len(target) <= MAX_TARGET_BYTES and b"\0" not in target
    return Symlink(attributes, target) if is_valid else Unreadable("the target of this symbolic link is no valid path")


def stored_nodes(blocks: Blocks, roots: list[tuple[CID, int, int]]) -> list[Node]:
    """Like `stored_node` for each CID with its time and size, in few requests."""
    blocks.prefetch(cid for cid, _, _ in roots if not cid.is_leaf)
    nodes, group = [], Neighbours()
    for root in roots:
        try:
            node = stored_node(blocks, *root)
        except DAMAGE as error:
            node = Unreadable(error)
        if isinstance(node, StoredFile):
            group = group.add(node)
        nodes.append(node)
    return nodes


class StoredDirectory(Directory):
    """A directory, sorted by name, so that most programs use neighbouring entries after each other."""

    def __init__(self, blocks: Blocks, attributes: Attributes, cid: CID, default_ns: int) -> None:
        """`default_ns` is the time of the entries that have none."""
        super().__init__(attributes, cid.multihash)
        self.cid = cid
        self._blocks = blocks
        self._default_ns = default_ns
        self._last_index = 0

    def entries(self) -> Iterator[tuple[bytes, Node]]:
        """Yield the entries."""
        records = self._records()
        for start in range(0, len(records), PAGE_ENTRIES):
            page = records[start : start + PAGE_ENTRIES]
            yield from zip((it.partition(b"\0")[0] for it in page), self._page(records, start), strict=True)

    def lookup(self, name: bytes) -> Node | None:
        """Return an entry, or None."""
        records = self._records()
        index = bisect.bisect_left(records, name)
        if index == len(records) or not records[index].startswith(name + b"\0"):
            return None
        start = index - index % PAGE_ENTRIES
        is_near, self._last_index = abs(index - self._last_index) <= NEAR_ENTRIES, index
        page = self._page(records, start) if is_near else self._blocks.pages.get((self, start))
        if page and not isinstance(node := page[index - start], Unreadable):
            return node
        return stored_node(self._blocks, *self._unpack(records[index]))

    def _page(self, records: list[bytes], start: int) -> list[Node]:
        return self._blocks.pages.get_or_fetch((self, start), lambda: stored_nodes(
            self._blocks, list(map(self._unpack, records[start : start + PAGE_ENTRIES]))
        ))

    def _unpack(self, record: bytes) -> tuple[CID, int, int]:
        link = record.partition(b"\0")[2]
        return branch.child(self.cid, link[_SIZE.size :]), self._default_ns, _SIZE.unpack_from(link)[0]

    def _records(self) -> list[bytes]:
        """Return each entry as its name, a zero, its size and its CID, which takes a third of a tuple's memory."""
        return self._blocks.listings.get_or_fetch(self.cid, self._list)

    def _list(self) -> list[bytes]:
        records: list[bytes] = []
        seen: set[bytes] = set()
        for hash, name, size in dag.entry_links(self._load_shard, self.cid):
            rival = b"%d" % len(records) if name in seen else b""  # another program's directory may repeat a name
            seen.add(name)
            records.append(b"%b\0%b%b" % (names.shown(name, rival), _SIZE.pack(size), hash))
        return sorted(records)

    def _load_shard(self, cid: CID) -> bytes:
        block = self._blocks.load(cid)
        links, node = branch.parse(cid, block)
        if node.type == TYPE_SHARD:
            split = hamt.split_links(links, hamt.parse_params(node))
            self._blocks.prefetch(branch.child(cid, link[0]) for name, link in split if name is None)
        return block
