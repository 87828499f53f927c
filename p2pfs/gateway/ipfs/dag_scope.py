"""Selects the blocks of a CAR response: those on the path, then the target's by `dag-scope` (trustless-gateway.md).

The order is depth-first, parents before children. Blocks are yielded as the branches are loaded, so the response starts
before the rest of the DAG has been read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from p2pfs import errors
from p2pfs.core.ipld import branch, dag
from p2pfs.core.ipld.branch import Load
from p2pfs.core.ipld.cid import CID, DAG_PB
from p2pfs.core.ipld.dag import Visit
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.gateway.ipfs.ranges import EntityBytes

SCOPES = ("block", "entity", "all")


def way(load: Load, root: CID, names: Sequence[bytes]) -> tuple[list[CID], list[Visit]]:
    """Return the CID of the root and of each segment, and the blocks that prove the path. Raises NotFound."""
    read: list[Visit] = []
    return dag.trail(_noting(load, read), root, names), read


def below(load: Load, cid: CID, scope: str, part: EntityBytes | None, repeats: bool) -> Iterator[Visit]:
    """Yield the target's blocks within the scope, starting with `cid`. With `repeats`, yield a block once per link."""
    if scope == "all":
        return _everything(load, cid) if repeats else dag.walk(load, cid)
    if scope == "block" or cid.codec != DAG_PB:
        return iter((Visit(cid, False, 0),))
    kind = dag.kind(cid, load(cid))
    if kind == "directory":
        return _folder(load, cid)
    return _file(load, cid, part, repeats) if kind == "file" else iter((Visit(cid, True, 0),))


def stored(visits: Iterable[Visit], repeats: bool) -> Iterator[Visit]:
    """Filter out identity CIDs, which inline their data, and duplicates unless `repeats` is set."""
    seen: set[Multihash] = set()
    for visit in visits:
        if visit.cid.is_identity or visit.cid.multihash in seen:
            continue
        if not repeats:
            seen.add(visit.cid.multihash)
        yield visit


def _noting(load: Load, read: list[Visit]) -> Load:
    def noting(cid: CID) -> bytes:
        block = load(cid)
        read.append(Visit(cid, True, len(block)))
        return block

    return noting


def _folder(load: Load, cid: CID) -> Iterator[Visit]:
    read: list[Visit] = []
    for _ in dag.entries(_noting(load, read), cid):
        yield from read
        read.clear()
    yield from read


def _file(load: Load, root: CID, part: EntityBytes | None, repeats: bool) -> Iterator[Visit]:
    """Yield the blocks of a byte range of a file.

    Without `repeats`, a subtree that lies fully inside the range is walked only once, because a malicious file can have
    2^40 leaves in 41 blocks.
    """
    total = dag.file_size(root, load(root))
    start, stop = part.of(total) if part else (0, total)
    walked: set[Multihash] = set()
    # Each item is (CID, offset in the file, size, depth).
    waiting = [(root, 0, total, 0)]
    while waiting:
        cid, offset, size, depth = waiting.pop()
        if start <= offset and offset + size <= stop:
            if repeats:
                yield from _everything(load, cid)
            elif cid.multihash not in walked:
                walked.add(cid.multihash)
                yield from dag.walk(load, cid, size)
            continue
        if branch.is_plain(cid):
            yield Visit(cid, False, size)
            continue
        if depth == dag.MAX_FILE_DEPTH:
            raise errors.Malformed(f"{root} has more than {depth} branches above a leaf")
        block = branch.fetch(load, cid)
        links, node = branch.parse(cid, block)
        branch.file_size(cid, links, node)
        yield Visit(cid, True, len(block))
        offset += len(node.data)
        below = []
        for (hash, _, _), size in zip(links, node.blocksizes, strict=True):
            if size and offset < stop and start < offset + size:
                below.append((branch.child(cid, hash), offset, size, depth + 1))
            offset += size
        waiting += reversed(below)


def _everything(load: Load, root: CID) -> Iterator[Visit]:
    waiting = [(root, 0, 0)]
    for _ in range(dag.MAX_BLOCKS):
        if not waiting:
            return
        cid, size, depth = waiting.pop()
        yield Visit(cid, not cid.is_leaf, size)
        if cid.is_leaf:
            continue
        if depth > dag.MAX_PATH_DEPTH:
            raise errors.Malformed(f"{root} is nested too deep")
        waiting += [(child, size, depth + 1) for child, size in reversed(dag.children(cid, branch.fetch(load, cid)))]
        if len(waiting) > dag.MAX_PENDING:
            raise errors.Malformed(f"{root} is too wide and deep at once")
    raise errors.Malformed(f"{root} has more than {dag.MAX_BLOCKS} blocks, counting repeated links")
