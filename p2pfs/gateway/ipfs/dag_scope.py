"""Which blocks a CAR has: those of the way, then what `dag-scope` says of what it leads to (trustless-gateway.md).

Depth first, each branch before what is below it. Every function here yields blocks as it loads the branches that it
needs, so that what comes first is sent before the rest is looked at.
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
    """What each name leads to, the root first; and the blocks that prove it. Raises NotFound."""
    read: list[Visit] = []
    return dag.trail(_noting(load, read), root, names), read


def below(load: Load, cid: CID, scope: str, part: EntityBytes | None, repeats: bool) -> Iterator[Visit]:
    """The blocks of what the way leads to, itself first. `repeats`: as often as they are linked to."""
    if scope == "all":
        return _everything(load, cid) if repeats else dag.walk(load, cid)
    if scope == "block" or cid.codec != DAG_PB:
        return iter((Visit(cid, False, 0),))
    kind = dag.kind(cid, load(cid))
    if kind == "directory":
        return _folder(load, cid)
    return _file(load, cid, part, repeats) if kind == "file" else iter((Visit(cid, True, 0),))


def stored(visits: Iterable[Visit], repeats: bool) -> Iterator[Visit]:
    """Of these the ones that are blocks: an identity CID holds its data itself. Without `repeats` each once."""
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
    """The blocks of a range of a file. Without `repeats` what is in it whole is walked once, however often it comes:
    a hostile file may have 2^40 leaves in 41 blocks.
    """
    total = dag.file_size(root, load(root))
    start, stop = part.of(total) if part else (0, total)
    walked: set[Multihash] = set()
    # (what, offset in the file, size, branches above)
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
    raise errors.Malformed(f"{root} has more than {dag.MAX_BLOCKS} blocks, counted as often as they are linked to")
