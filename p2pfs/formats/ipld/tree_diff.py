"""Compares two UnixFS trees. A directory, shard or leaf that has the same CID in both is never loaded."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import branch, dag, hamt
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import DirEntry, check_name
from p2pfs.formats.ipld.multihash import digest_of
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.formats.ipld.unixfs import TYPE_SHARD

MAX_DEPTH = 256
MAX_ENTRIES = 1 << 24
"""Limit on the entries compared, because a few blocks can expand to any number of files."""
BATCH_SIZE = 16
"""The number of entries or shards of each side that are announced at a time."""


class _Node(NamedTuple):
    cid: CID
    type: str
    size: int | None
    """None for a directory, and for a leaf whose link does not give its size."""
    mode: int | None = None
    mtime: list[int] | None = None


class TreeDiff:
    """One comparison. `load` also returns leaves; `prefetch` is told which branches will be loaded next."""

    def __init__(self, load: BlockLoader, prefetch: Callable[[list[CID]], object] = lambda cids: None) -> None:
        self._load = load
        self._prefetch = prefetch
        self._count = 0

    def changes(self, old: CID, new: CID) -> Iterator[Change]:
        """Yield what turns `old` into `new`, in the order of `Change.sort_key`. Raises Malformed."""
        if old != new:
            yield from self._compare((), self._node(DirEntry(b"", old, 0)), self._node(DirEntry(b"", new, 0)))

    def _compare(self, path: tuple[bytes, ...], old: _Node | None, new: _Node | None) -> Iterator[Change]:
        self._count += 1
        if self._count > MAX_ENTRIES or len(path) > MAX_DEPTH + 1:
            raise errors.Refused(f"over {MAX_ENTRIES} entries differ, or over {MAX_DEPTH} directories are nested")
        if old is None or new is None or old.type != new.type:
            yield from (Change.of(it, path, node.type) for it, node in (("removed", old), ("added", new)) if node)
        elif old.type != "directory" and (change := self._compare_files(old, new)):
            yield Change.of(change, path, old.type)
        olds, news = self._differing_entries(old, new)
        names = sorted(olds.keys() | news.keys())
        for start in range(0, len(names), BATCH_SIZE):
            batch = {name: (olds.get(name), news.get(name)) for name in names[start : start + BATCH_SIZE]}
            self._prefetch([it.cid for it in chain(*batch.values()) if it and not branch.is_plain(it.cid)])
            nodes = {name: [self._node(it) if it else None for it in pair] for name, pair in batch.items()}
            for name, (one, other) in nodes.items():
                yield from self._compare((*path, name), one, other)

    def _node(self, entry: DirEntry) -> _Node:
        if branch.is_plain(entry.cid):
            return _Node(entry.cid, "file", entry.tsize or None)
        return _Node(entry.cid, *dag.describe(entry.cid, self._block(entry.cid)))

    def _block(self, cid: CID) -> bytes:
        return digest_of(cid.multihash) if cid.is_identity else self._load(cid)

    # --- directories ---------------------------------------------------------------------------------

    def _differing_entries(self, old: _Node | None, new: _Node | None) -> list[dict[bytes, DirEntry]]:
        """Return each side's entries that the other side lacks. Shards are opened level by level, if they differ."""
        sides = [_Listing(node.cid if node and node.type == "directory" else None) for node in (old, new)]
        while sides[0].shards or sides[1].shards:
            common = sides[0].shards & sides[1].shards
            for side in sides:
                shards = list(side.descend() - common)
                for start in range(0, len(shards), BATCH_SIZE):
                    self._prefetch(shards[start : start + BATCH_SIZE])
                    for shard in shards[start : start + BATCH_SIZE]:
                        side.add(shard, self._block(shard))
        return [
            {name: it for name, it in side.entries.items() if name not in other or other[name].cid != it.cid}
            for side, other in ((sides[0], sides[1].entries), (sides[1], sides[0].entries))
        ]

    # --- files ---------------------------------------------------------------------------------------

    def _compare_files(self, old: _Node, new: _Node) -> str | None:
        """Return the change, or None if only the encoding differs. An attribute counts if both sides have it."""
        if old.type == "symlink":
            targets = {dag.symlink_target(it.cid, self._block(it.cid)) for it in (old, new)}
            return "changed" if len(targets) > 1 else None
        if not self._has_same_content(old, new):
            return "changed"
        pairs = (old.mode, new.mode), (old.mtime, new.mtime)
        return "attributes" if any(None not in pair and pair[0] != pair[1] for pair in pairs) else None

    def _has_same_content(self, old: _Node, new: _Node) -> bool:
        if _hashes_decide(old.cid, new.cid):
            return old.cid.multihash == new.cid.multihash
        size, other_size = (len(self._block(it.cid)) if it.size is None else it.size for it in (old, new))
        if size != other_size:
            return False
        for one, other in zip(*(dag.spans(self._load, it.cid, 0, size) for it in (old, new)), strict=True):
            if one.length != other.length or not (one.cid == other.cid or _hashes_decide(one.cid, other.cid)):
                # Another chunker or hash function was used, or the data is inside the branch.
                return _are_equal(*(self._read(it.cid, one.offset, size) for it in (old, new)))
            if one.cid.multihash != other.cid.multihash:
                return False
        return True

    def _read(self, cid: CID, start: int, stop: int) -> Iterator[memoryview]:
        return (dag.span_payload(span, self._block(span.cid)) for span in dag.spans(self._load, cid, start, stop))


class _Listing:
    """The part of a directory that has been read: its entries so far, and the shards of the next level."""

    def __init__(self, root: CID | None) -> None:
        self.entries: dict[bytes, DirEntry] = {}
        self.shards = set() if root is None else {root}
        self._root = root
        self._depth = 0
        self._seen: set[CID] = set()

    def descend(self) -> set[CID]:
        """Return the shards of the next level, and start to collect those below."""
        shards, self.shards = self.shards, set()
        self._depth += 1
        return shards

    def add(self, cid: CID, block: bytes) -> None:
        """Add the links of a directory or shard. Raises Malformed."""
        links, node = branch.parse(cid, block)
        named: Iterable[tuple[bytes | None, tuple[bytes, bytes, int]]] = ((link[1], link) for link in links)
        if node.type == TYPE_SHARD:
            shape = hamt.parse_params(node)
            if self._depth > shape.max_depth:
                raise errors.Malformed(f"{cid} is a directory shard nested deeper than the name hash allows")
            named = hamt.split_links(links, shape)
        elif cid != self._root:
            raise errors.Malformed(f"{cid} is not a directory shard, but its parent is")
        for name, (hash, _, tsize) in named:
            child = branch.child(cid, hash)
            if name in self.entries or (name is None and child in self._seen) or len(self.entries) == MAX_ENTRIES:
                raise errors.Malformed(f"{self._root} repeats a name or a shard, or has over {MAX_ENTRIES} entries")
            if name is None:
                self._seen.add(child)
                self.shards.add(child)
                continue
            try:
                check_name(name)
            except errors.UsageError as error:
                raise errors.Malformed(f"{self._root}: {error}") from None
            self.entries[name] = DirEntry(name, child, tsize)


def _hashes_decide(one: CID, other: CID) -> bool:
    """Return whether both are plain leaves with the same hash function, which are equal only if their hashes are."""
    return branch.is_plain(one) and branch.is_plain(other) and one.multihash[:2] == other.multihash[:2]


def _are_equal(ones: Iterator[memoryview], others: Iterator[memoryview]) -> bool:
    """Compare two streams of the same length up to their first difference."""
    other = memoryview(b"")
    for one in ones:
        while one:
            other = other or next(others)
            size = min(len(one), len(other))
            if bytes(one[:size]) != bytes(other[:size]):
                return False
            one, other = one[size:], other[size:]
    return True
