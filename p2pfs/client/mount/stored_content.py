"""Shows stored files and UnixFS directories. Names, modes, times and content all come from verified blocks."""

import bisect
from collections.abc import Iterator
from functools import partial
from struct import Struct

from p2pfs import errors
from p2pfs.client.mount.block_cache import Blocks
from p2pfs.client.mount.tree_nodes import (
    Attributes,
    Chunk,
    Directory,
    File,
    Node,
    Symlink,
    Unreadable,
    mounted_name,
)
from p2pfs.formats.ipld import branch, dag, hamt
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dag import Span
from p2pfs.formats.ipld.unixfs import TYPE_SHARD
from p2pfs.protocol import block_batch, wire

PAGE_ENTRIES = 128
NEAR_ENTRIES = 2
"""A lookup this close to the last one loads its whole page. For a random reader, that would waste time and memory."""
MAX_FILE_BYTES = 2**63 - 1
MAX_TARGET_BYTES = 4095
DAMAGE = (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed)
"""Errors that concern one entry."""
_SIZE = Struct("Q")

WINDOW_BYTES = wire.MAX_RUN
"""A file's leaves are looked up, and fetched ahead, in ranges of this size, which the node reads as one run."""
WINDOWS_AHEAD = 2
SEQUENTIAL_BYTES = 512 * 1024
"""A reader is sequential once it has read this much without a larger jump. The kernel's reads may arrive reordered."""


def stored_node(blocks: Blocks, cid: CID, default_ns: int, leaf_size: int = 0) -> Node:
    """Return the node of a CID. `leaf_size` saves fetching a file of one block; reading it verifies that size."""
    if cid.is_leaf and 0 < leaf_size <= wire.MAX_BLOCK:
        return StoredFile(blocks, Attributes(default_ns), cid, leaf_size)
    block = blocks.load(cid)
    kind, size, mode, mtime = dag.describe(cid, block)
    attributes = Attributes.stored(mode, mtime, default_ns)
    if kind == "directory":
        return StoredDirectory(blocks, attributes, cid, default_ns)
    if kind == "symlink":
        return symlink(attributes, dag.symlink_target(cid, block))
    if size is None or size > MAX_FILE_BYTES:
        raise errors.Malformed(f"{cid} is larger than a file can be")
    return StoredFile(blocks, attributes, cid, size)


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
            records.append(b"%b\0%b%b" % (mounted_name(name, rival), _SIZE.pack(size), hash))
        return sorted(records)

    def _load_shard(self, cid: CID) -> bytes:
        block = self._blocks.load(cid)
        links, node = branch.parse(cid, block)
        if node.type == TYPE_SHARD:
            split = hamt.split_links(links, hamt.parse_params(node))
            self._blocks.prefetch(branch.child(cid, link[0]) for name, link in split if name is None)
        return block


class Neighbours:
    """Small files that were listed together, and fit into one request."""

    def __init__(self) -> None:
        self._cids: list[CID] = []
        self._weight = 0
        self._misses = 0

    def add(self, file: StoredFile) -> Neighbours:
        """Add a file if it is small, and return the group for the next one."""
        if not 0 < file.size <= wire.MAX_SMALL:
            return self
        weight = block_batch.weight(file.size)
        file.neighbours = group = self if self._weight + weight <= block_batch.BATCH_BYTES else Neighbours()
        group._cids.append(file.cid)
        group._weight += weight
        return group

    def note_miss(self, blocks: Blocks) -> None:
        """Fetch all if this is not a single read. Later misses mean that the cache cannot hold what is being read."""
        self._misses += 1
        if self._misses % 16 == 2:
            blocks.prefetch(self._cids)
            branches = [(it, blocks.cache.get(it.multihash)) for it in self._cids if not it.is_leaf]
            blocks.prefetch(
                branch.child(cid, hash) for cid, block in branches if block for hash, *_ in branch.links_of(cid, block)
            )


class StoredFile(File):
    """A UnixFS file."""

    __slots__ = ("_ahead", "_blocks", "_position", "_streak", "cid", "neighbours")

    def __init__(self, blocks: Blocks, attributes: Attributes, cid: CID, size: int) -> None:
        super().__init__(attributes, cid.multihash, size)
        self.cid = cid
        self.neighbours: Neighbours | None = None
        self._blocks = blocks
        self._position = self._streak = self._ahead = 0

    def read(self, start: int, stop: int) -> Iterator[Chunk]:
        """Yield the verified bytes of a range."""
        blocks = self._blocks
        if not self.cid.is_leaf:
            self._read_ahead(start, stop)
        for window in range(start // WINDOW_BYTES, (stop - 1) // WINDOW_BYTES + 1):
            for span in self._spans(window):
                if span.offset < stop and start < span.offset + span.length:
                    if (block := blocks.cache.get(span.cid.multihash)) is None:
                        if self.neighbours is not None:
                            self.neighbours.note_miss(blocks)
                        block = blocks.leaf(self.cid, span)
                    yield dag.span_payload(span, block)[max(0, start - span.offset) : stop - span.offset]

    def _spans(self, window: int) -> list[Span]:
        if branch.is_plain(self.cid):
            return [Span(self.cid, 0, self.size, 0, self.size)]
        return self._blocks.spans.get_or_fetch((self.cid, window), partial(self._find_spans, window * WINDOW_BYTES))

    def _find_spans(self, start: int) -> list[Span]:
        if dag.file_size(self.cid, self._blocks.load(self.cid)) != self.size:
            raise errors.Corrupt(f"{self.cid} does not have the {self.size} bytes with which it is listed")
        return list(dag.spans(self._blocks.load, self.cid, start, start + WINDOW_BYTES))

    def _read_ahead(self, start: int, stop: int) -> None:
        """Threads may race here, which can only cost or save a request."""
        if abs(start - self._position) > SEQUENTIAL_BYTES:
            self._streak = self._ahead = 0
        streak, self._streak, self._position = self._streak, self._streak + stop - start, stop
        if streak >= SEQUENTIAL_BYTES:
            reach = min(2 * streak, WINDOWS_AHEAD * WINDOW_BYTES, self._blocks.cache_bytes // 4)
            last = min(stop + reach, self.size - 1) // WINDOW_BYTES
            first, self._ahead = max(self._ahead, stop // WINDOW_BYTES), max(self._ahead, last + 1)
            for window in range(first, last + 1):
                self._blocks.in_background(partial(self._prefetch, window))

    def _prefetch(self, window: int) -> None:
        self._blocks.prefetch_leaves(self.cid, [it for it in self._spans(window) if it.offset >= self._position])
