"""Computes the size of a directory tree, as `du --apparent-size` does."""

from __future__ import annotations

from p2pfs.catalog.pins import MAX_COUNT
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import DirEntry


def content_size(load: BlockLoader, root: CID) -> int:
    """Return the total bytes of all files below a directory, counting each occurrence. Raises Malformed."""
    known: dict[CID, int] = {}
    stack = [root]
    while stack:
        cid = stack[-1]
        if cid not in known:
            sizes = {entry: _size(load, entry, known) for entry in dag.entries(load, cid)}
            unvisited = {entry.cid for entry, size in sizes.items() if size is None}
            if unvisited:
                stack += unvisited
                continue
            known[cid] = min(MAX_COUNT, sum(size or 0 for size in sizes.values()))
        stack.pop()
    return known[root]


def _size(load: BlockLoader, entry: DirEntry, known: dict[CID, int]) -> int | None:
    """Return an entry's size, or None for a directory that has not been visited yet."""
    if entry.cid.is_leaf:
        return entry.tsize
    if entry.cid not in known:
        block = load(entry.cid)
        kind = dag.kind(entry.cid, block)
        if kind == "directory":
            return None
        known[entry.cid] = dag.file_size(entry.cid, block) if kind == "file" else 0
    return known[entry.cid]
