"""Selects the blocks of a CAR response: those on the path, then the target's by `dag-scope` (trustless-gateway.md).

The order is depth-first, parents before children. Blocks are yielded as the branches are loaded, so the response starts
before the rest of the DAG has been read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from p2pfs import errors
from p2pfs.core.ipld import branch, dag
from p2pfs.core.ipld.branch import BlockLoader
from p2pfs.core.ipld.cid import CID, DAG_PB
from p2pfs.core.ipld.dag import WalkedBlock
from p2pfs.core.ipld.multihash import Multihash
from p2pfs.gateway.ipfs.entity_bytes import EntityBytes

SCOPES = ("block", "entity", "all")


def resolve_path(load: BlockLoader, root: CID, names: Sequence[bytes]) -> tuple[list[CID], list[WalkedBlock]]:
    """Return the CID of the root and of each segment, and the blocks that prove the path. Raises NotFound."""
    loaded: list[WalkedBlock] = []
    return dag.resolve_all(_recording(load, loaded), root, names), loaded


def scope_blocks(
    load: BlockLoader, cid: CID, scope: str, part: EntityBytes | None, dups: bool
) -> Iterator[WalkedBlock]:
    """Yield the target's blocks within the scope, starting with `cid`. With `dups`, yield a block once per link."""
    if scope == "all":
        return _walk_with_dups(load, cid) if dups else dag.walk(load, cid)
    if scope == "block" or cid.codec != DAG_PB:
        return iter((WalkedBlock(cid, False, 0),))
    kind = dag.kind(cid, load(cid))
    if kind == "directory":
        return _directory_blocks(load, cid)
    return _file_blocks(load, cid, part, dups) if kind == "file" else iter((WalkedBlock(cid, True, 0),))


def filter_blocks(visits: Iterable[WalkedBlock], dups: bool) -> Iterator[WalkedBlock]:
    """Filter out identity CIDs, which inline their data, and duplicates unless `dups` is set."""
    seen: set[Multihash] = set()
    for visit in visits:
        if visit.cid.is_identity or visit.cid.multihash in seen:
            continue
        if not dups:
            seen.add(visit.cid.multihash)
        yield visit


def _recording(load: BlockLoader, loaded: list[WalkedBlock]) -> BlockLoader:
    def recording(cid: CID) -> bytes:
        block = load(cid)
        loaded.append(WalkedBlock(cid, True, len(block)))
        return block

    return recording


def _directory_blocks(load: BlockLoader, cid: CID) -> Iterator[WalkedBlock]:
    loaded: list[WalkedBlock] = []
    for _ in dag.entries(_recording(load, loaded), cid):
        yield from loaded
        loaded.clear()
    yield from loaded


def _file_blocks(load: BlockLoader, root: CID, part: EntityBytes | None, dups: bool) -> Iterator[WalkedBlock]:
    """Yield the blocks of a byte range of a file.

    Without `dups`, a subtree that lies fully inside the range is walked only once, because a malicious file can have
    2^40 leaves in 41 blocks.
    """
    total = dag.file_size(root, load(root))
    start, stop = part.resolve(total) if part else (0, total)
    walked: set[Multihash] = set()
    # Each item is (CID, offset in the file, size, depth).
    stack = [(root, 0, total, 0)]
    while stack:
        cid, offset, size, depth = stack.pop()
        if start <= offset and offset + size <= stop:
            if dups:
                yield from _walk_with_dups(load, cid)
            elif cid.multihash not in walked:
                walked.add(cid.multihash)
                yield from dag.walk(load, cid, size)
            continue
        if branch.is_plain(cid):
            yield WalkedBlock(cid, False, size)
            continue
        if depth == dag.MAX_FILE_DEPTH:
            raise errors.Malformed(f"{root} has more than {depth} branches above a leaf")
        block = branch.fetch(load, cid)
        links, node = branch.parse(cid, block)
        branch.file_size(cid, links, node)
        yield WalkedBlock(cid, True, len(block))
        offset += len(node.data)
        children = []
        for (hash, _, _), size in zip(links, node.blocksizes, strict=True):
            if size and offset < stop and start < offset + size:
                children.append((branch.child(cid, hash), offset, size, depth + 1))
            offset += size
        stack += reversed(children)


def _walk_with_dups(load: BlockLoader, root: CID) -> Iterator[WalkedBlock]:
    stack = [(root, 0, 0)]
    for _ in range(dag.MAX_BLOCKS):
        if not stack:
            return
        cid, size, depth = stack.pop()
        yield WalkedBlock(cid, not cid.is_leaf, size)
        if cid.is_leaf:
            continue
        if depth > dag.MAX_PATH_DEPTH:
            raise errors.Malformed(f"{root} is nested too deep")
        stack += [(child, size, depth + 1) for child, size in reversed(dag.children(cid, branch.fetch(load, cid)))]
        if len(stack) > dag.MAX_PENDING:
            raise errors.Malformed(f"{root} is too large to traverse")
    raise errors.Malformed(f"{root} has more than {dag.MAX_BLOCKS} blocks, counting repeated links")
