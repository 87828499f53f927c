"""Resumes the listing of a directory at a name, without reading the shards before it."""

from __future__ import annotations

from collections.abc import Iterator

from p2pfs import errors
from p2pfs.formats.ipld import branch, hamt
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.directory import DirEntry
from p2pfs.formats.ipld.unixfs import TYPE_DIRECTORY


def entries_from(load: BlockLoader, cid: CID, start: bytes) -> Iterator[DirEntry]:
    """Yield a directory's entries from the one called `start`, or all if that is empty. Raises Malformed.

    They are ordered by name, or in a sharded directory by the hash of the name.
    """
    links, node = branch.parse(cid, branch.fetch(load, cid))
    branch.expect_kind(cid, node, "directory")
    if node.type == TYPE_DIRECTORY:
        for hash, name, tsize in sorted((link for link in links if link[1] >= start), key=lambda link: link[1]):
            yield DirEntry(name, branch.child(cid, hash), tsize)
        return
    shape, seen = hamt.parse_params(node), {cid.multihash}

    def walk(shard: CID, links: list[PBLink], depth: int, is_on_path: bool) -> Iterator[DirEntry]:
        first = hamt.prefix_at(hamt.name_hash(start), depth, shape) if is_on_path else b""
        for name, (hash, label, tsize) in hamt.split_links(links, shape):
            if label[: shape.width] < first:
                continue
            child = branch.child(shard, hash)
            if name is not None:
                yield DirEntry(name, child, tsize)
                continue
            if child.multihash in seen or depth + 1 == shape.max_depth:
                raise errors.Malformed(f"{child} is a directory shard that is repeated or nested too deep")
            seen.add(child.multihash)
            yield from walk(child, branch.shard_links(load, child, shape), depth + 1, label == first)

    yield from walk(cid, links, 0, bool(start))
