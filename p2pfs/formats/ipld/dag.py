"""Traverses DAGs: file types, the leaves of a byte range, directory entries, paths, and all blocks below a root.

Every DAG is untrusted. So there is no recursion, all resource use is bounded, and link counts and sizes are validated
before use. `formats/ipld/branch.py` checks single blocks; this module checks that parents and children agree. Invalid
data raises Malformed.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.formats.ipld import branch, dag_cbor_json, hamt
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID, DAG_PB, DOCUMENT_CODECS
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.directory import DirEntry, quote_name
from p2pfs.formats.ipld.multihash import Buffer, Multihash, digest_of
from p2pfs.formats.ipld.unixfs import MODE_BITS, TYPE_DIRECTORY, TYPE_SHARD, UnixFs

MAX_FILE_DEPTH = 64
"""Limit on the branches above a leaf in one file. With two children per branch it allows 2^64 leaves."""
MAX_PATH_DEPTH = 1024
"""Limit on the nesting of directories and HAMT shards."""
MAX_PENDING = 1 << 19
"""Limit on the links that a walk has queued. It stops hostile wide and deep DAGs at about 100 MB."""
MAX_BLOCKS = 1 << 24
"""Limit on the distinct blocks of one walk: 16 TiB of 1 MiB leaves."""

type ShardExpander = Callable[[CID, Callable[[BlockLoader], Iterator[PBLink]]], Iterable[PBLink]]
"""Returns the entries below a HAMT shard, given its CID and a function that reads them."""

PARSE_CACHE_SIZE, MAX_CACHED_BYTES = 8, 64 * 1024
"""The number of parsed file branches to cache, and the size limit of each. They take at most 3 MB."""


class Span(NamedTuple):
    """A part of a file that lies within one block."""

    cid: CID
    offset: int
    """The offset in the file."""
    length: int
    """The length in bytes, at least 1."""
    skip: int
    """The offset in the block's payload."""
    size: int | None
    """The payload's size according to the parent; None for a raw block that is the whole file."""


class WalkedBlock(NamedTuple):
    """A block found by `walk`."""

    cid: CID
    is_branch: bool
    size: int
    """The block's size: exact for a branch, and as claimed by its link for a leaf."""


def kind(cid: CID, block: Buffer) -> str:
    """Return "file", "directory" or "symlink"."""
    if branch.is_plain(cid):
        return "file"
    return branch.kind(cid, _parse(cid, block)[1])


class Description(NamedTuple):
    """What the root of a file, directory or symbolic link says about itself."""

    type: str
    """`file`, `directory` or `symlink`."""
    size: int | None
    """None for a directory."""
    mode: int | None = None
    """The 12 permission bits, if they were stored."""
    mtime: list[int] | None = None
    """Seconds and nanoseconds, if they were stored."""


def describe(cid: CID, block: Buffer) -> Description:
    """Describe a root, given its block."""
    if branch.is_plain(cid):
        return Description("file", len(block))
    links, node = branch.parse(cid, block)
    kind = branch.kind(cid, node)
    size = branch.file_size(cid, links, node) if kind == "file" else len(node.data) if kind == "symlink" else None
    mode = None if node.mode is None else node.mode & MODE_BITS
    return Description(kind, size, mode, None if node.mtime is None else [*node.mtime])


def file_size(cid: CID, block: Buffer) -> int:
    """Return a file's size in bytes. Raises UsageError if it is not a file."""
    if branch.is_plain(cid):
        return len(block)
    links, node = _parse(cid, block)
    branch.expect_kind(cid, node, "file")
    return branch.file_size(cid, links, node)


def symlink_target(cid: CID, block: Buffer) -> bytes:
    """Return a symbolic link's target: arbitrary bytes, never followed here. Raises UsageError if it is not a link."""
    _, node = branch.parse(cid, block)
    branch.expect_kind(cid, node, "symlink")
    return node.data


def span_payload(span: Span, block: Buffer) -> memoryview:
    """Return a span's bytes. Raises Malformed if the block's size differs from what its parent claims."""
    payload = branch.payload(span.cid, block)
    expected = len(payload) if span.size is None else span.size
    if len(payload) != expected or span.skip + span.length > expected:
        raise errors.Malformed(
            f"{span.cid} has {len(payload)} bytes of a file, but its parent declares "
            f"{max(expected, span.skip + span.length)}"
        )
    return payload[span.skip : span.skip + span.length]


_parse_cached = functools.lru_cache(PARSE_CACHE_SIZE)(branch.parse)


def _parse(cid: CID, block: Buffer) -> tuple[list[PBLink], UnixFs]:
    # Consecutive range reads revisit the same branches, and parsing a thousand links takes 5 ms.
    return _parse_cached(cid, bytes(block)) if len(block) <= MAX_CACHED_BYTES else branch.parse(cid, block)


def spans(load: BlockLoader, root: CID, start: int, stop: int) -> Iterator[Span]:
    """Yield, in order, the spans that cover a file from `start` up to `stop` or its end.

    Only branches above the range are loaded; dag-pb leaves count as branches. A raw root is not loaded to find its
    size, so `stop` must not exceed it. Raises UsageError if the root is not a file.
    """
    # (CID, offset in the file, size claimed by the parent, depth)
    stack: list[tuple[CID, int, int | None, int]] = [(root, 0, None, 0)]
    while stack:
        cid, offset, size, depth = stack.pop()
        if branch.is_plain(cid):
            yield from _leaf_span(cid, offset, size, start, stop)
            continue
        if depth == MAX_FILE_DEPTH:
            raise errors.Malformed(f"{root} has more than {MAX_FILE_DEPTH} branches above a leaf")
        links, node = _parse(cid, branch.fetch(load, cid))
        branch.expect_kind(cid, node, "file", is_root=not depth)
        total = branch.file_size(cid, links, node)
        if size is not None and total != size:
            raise errors.Malformed(f"{cid} is {total} bytes of a file, but its parent declares {size}")
        inline = len(node.data)
        if inline and offset < stop and start < offset + inline:
            first = max(start, offset)
            yield Span(cid, first, min(stop, offset + inline) - first, first - offset, inline)
        pending = []
        offset += inline
        for (hash, _, _), size in zip(links, node.blocksizes, strict=True):
            if size and offset < stop and start < offset + size:
                pending.append((branch.child(cid, hash), offset, size, depth + 1))
            offset += size
        stack += reversed(pending)
        _limit_pending(root, stack)


def _leaf_span(cid: CID, offset: int, size: int | None, start: int, stop: int) -> Iterator[Span]:
    if cid.is_identity:
        actual = len(digest_of(cid.multihash))
        if size is not None and size != actual:
            raise errors.Malformed(f"{cid} holds {actual} bytes, but its parent declares {size}")
        size = actual
    end = stop if size is None else min(stop, offset + size)
    first = max(start, offset)
    if first < end:
        yield Span(cid, first, end - first, first - offset, size)


def resolve(load: BlockLoader, root: CID, path: Sequence[bytes]) -> CID:
    """Return the CID at a path below a root, without following symbolic links. Raises NotFound."""
    return resolve_all(load, root, path)[-1]


def resolve_all(load: BlockLoader, root: CID, path: Sequence[bytes]) -> list[CID]:
    """Return the root and the CID that each path component resolves to. Raises NotFound.

    A component inside a dag-cbor or dag-json document resolves to that document, until one reaches a link.
    """
    return PathFinder(load).resolve(root, path)[0]


class PathFinder:
    """Resolves paths. It remembers the last directories, so that neighbours do not parse them again."""

    def __init__(self, load: BlockLoader) -> None:
        self._load = load
        self._blocks: dict[CID, tuple[dict[bytes, PBLink], hamt.HamtParams | None]] = {}
        self._last: dict[int, tuple[CID, bytes, DirEntry | None]] = {}
        """The last lookup at each depth."""

    def resolve(self, root: CID, path: Sequence[bytes]) -> tuple[list[CID], int]:
        """Like `resolve_all`. Also return the size that the last link claims, or 0."""
        cids, tsize = [root], 0
        while (depth := len(cids) - 1) < len(path):
            cid, name = cids[-1], path[depth]
            if cid.codec in DOCUMENT_CODECS:
                target, count = dag_cbor_json.follow(cid, branch.fetch(self._load, cid), path[depth:])
                cids, tsize = [*cids, *[cid] * (count - 1), target], 0
                continue
            if self._last.get(depth, ())[:2] != (cid, name):
                self._last[depth] = cid, name, self._find(cid, name)
            if (entry := self._last[depth][2]) is None:
                shown = "/".join(quote_name(part)[1:-1] for part in path[: len(cids)])
                raise errors.NotFound(f"there is no {root}/{shown}")
            cids.append(entry.cid)
            tsize = entry.tsize
        return cids, tsize

    def _find(self, cid: CID, name: bytes) -> DirEntry | None:
        """Look up a name, reading one shard per level of a HAMT. Raises NotFound if `cid` is not a directory."""
        links, shape = self._links(cid, name, None)
        hash = hamt.name_hash(name) if shape else b""
        for depth in range(shape.max_depth if shape else 1):
            prefix = hamt.prefix_at(hash, depth, shape) if shape else b""
            if link := links.get(prefix + name):
                return DirEntry(name, branch.child(cid, link[0]), link[2])
            if not shape or prefix not in links:
                return None
            cid = branch.child(cid, links[prefix][0])
            links = self._links(cid, name, shape)[0]
        raise errors.Malformed(f"{cid} is a directory shard nested deeper than the name hash allows")

    def _links(
        self, cid: CID, name: bytes, shape: hamt.HamtParams | None
    ) -> tuple[dict[bytes, PBLink], hamt.HamtParams | None]:
        """Return the links of a directory by name, or with `shape` those of a shard below one."""
        found = self._blocks.pop(cid, None)
        if found is None or shape not in (None, found[1]):
            if shape:
                links = branch.shard_links(self._load, cid, shape)
            else:
                links, node = ([], None) if branch.is_plain(cid) else branch.parse(cid, branch.fetch(self._load, cid))
                if node is None or branch.kind(cid, node) != "directory":
                    raise errors.NotFound(f"there is no {quote_name(name)} in {cid}, which is not a directory")
                shape = hamt.parse_params(node) if node.type == TYPE_SHARD else None
            found = {link[1]: link for link in reversed(links)}, shape
        self._blocks[cid] = found
        if len(self._blocks) > PARSE_CACHE_SIZE:
            del self._blocks[next(iter(self._blocks))]
        return found


def entries(load: BlockLoader, cid: CID) -> Iterator[DirEntry]:
    """Yield a directory's entries in stored order. The names are untrusted and may contain any bytes.

    Raises UsageError if `cid` is not a directory.
    """
    return (DirEntry(name, branch.child(cid, hash), tsize) for hash, name, tsize in entry_links(load, cid))


def entries_from(load: BlockLoader, cid: CID, start: bytes) -> Iterator[DirEntry]:
    """Yield a directory's entries from the one called `start`, or all if that is empty. Raises Malformed.

    The shards before it are not read. The order is by name, or in a sharded directory by the hash of the name.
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


def entry_links(load: BlockLoader, cid: CID, expand: ShardExpander | None = None) -> Iterator[PBLink]:
    """Like `entries`, but yield raw links, for callers that need few of the CIDs decoded.

    `expand` may supply a HAMT shard's entries from a cache. Otherwise it calls the function that it is given with a
    block loader.
    """
    if branch.is_plain(cid):
        raise errors.UsageError(f"{cid} is a file, not a directory")
    links, node = branch.parse(cid, branch.fetch(load, cid))
    branch.expect_kind(cid, node, "directory")
    if node.type == TYPE_DIRECTORY:
        yield from links
        return
    shape = hamt.parse_params(node)
    seen = {cid.multihash}
    for entry_name, (hash, _, tsize) in hamt.split_links(links, shape):
        if entry_name is not None:
            yield hash, entry_name, tsize
            continue
        shard = branch.child(cid, hash)
        read = functools.partial(_shard_entries, shard=shard, shape=shape, seen=seen)
        yield from read(load) if expand is None else expand(shard, read)


def _shard_entries(load: BlockLoader, shard: CID, shape: hamt.HamtParams, seen: set[Multihash]) -> Iterator[PBLink]:
    stack: list[tuple[CID, Iterator[tuple[bytes | None, PBLink]]]] = []

    def enter(shard: CID) -> None:
        # Different positions in a trie hold different names, so a repeated shard is malicious.
        if shard.multihash in seen or len(stack) + 1 == shape.max_depth:
            raise errors.Malformed(f"{shard} is a directory shard that is repeated or nested too deep")
        seen.add(shard.multihash)
        stack.append((shard, hamt.split_links(branch.shard_links(load, shard, shape), shape)))

    enter(shard)
    while stack:
        cid, level = stack[-1]
        for entry_name, (hash, _, tsize) in level:
            if entry_name is not None:
                yield hash, entry_name, tsize
                continue
            enter(branch.child(cid, hash))
            break
        else:
            stack.pop()


def walk(
    load: BlockLoader, root: CID, root_bytes: int = 0, known: set[Multihash | CID] | None = None
) -> Iterator[WalkedBlock]:
    """Yield every block of a DAG once per multihash, root first, depth first in link order.

    Leaves are not loaded; `root_bytes` is the size reported for a raw root. Identity CIDs are skipped, but their links
    are followed. A block that is linked with several codecs may be yielded for each, since each finds other links.
    Walks that share a set of `known` branches skip what an earlier one has entered.
    """
    leaves: set[Multihash] = set()
    branches = set() if known is None else known
    # (CID, size claimed by the parent, directory depth, depth within the file)
    stack: list[tuple[CID, int, int, int]] = [(root, root_bytes, 0, 0)]
    while stack:
        cid, size, path_depth, file_depth = stack.pop()
        mh = cid.multihash
        if cid.is_leaf:
            if mh not in leaves and mh not in branches and not cid.is_identity:
                leaves.add(mh)
                yield WalkedBlock(cid, False, size)
            continue
        if (key := _branch_key(cid)) in branches:
            continue
        if path_depth > MAX_PATH_DEPTH or file_depth >= MAX_FILE_DEPTH:
            raise errors.Malformed(
                f"{root} is nested too deep: over {MAX_PATH_DEPTH} directories or {MAX_FILE_DEPTH} branches of a file"
            )
        branches.add(key)
        if len(leaves) + len(branches) > MAX_BLOCKS:
            raise errors.Malformed(f"{root} has more than {MAX_BLOCKS} blocks")
        block = branch.fetch(load, cid)
        if not cid.is_identity:
            yield WalkedBlock(cid, True, len(block))
        pending = []
        for hash, name, tsize in branch.links_of(cid, block):
            child = branch.child(cid, hash)
            if (child.multihash not in leaves) if child.is_leaf else (_branch_key(child) not in branches):
                pending.append((child, tsize, path_depth + 1 if name else path_depth, 0 if name else file_depth + 1))
        stack += reversed(pending)
        _limit_pending(root, stack)


def _branch_key(cid: CID) -> Multihash | CID:
    return cid.multihash if cid.codec == DAG_PB else cid  # only dag-pb has two versions of a CID


def occurrences(load: BlockLoader, root: CID, root_bytes: int) -> Iterator[tuple[WalkedBlock, int]]:
    """Like `walk`, for UnixFS. It yields a block as often as it occurs, with the bytes of a file that it holds.

    It remembers no blocks, so its memory does not grow with the DAG.
    """
    stack = [(root, root_bytes)]
    for _ in range(MAX_BLOCKS):
        cid, size = stack.pop()
        if cid.is_leaf:
            yield WalkedBlock(cid, False, size), size
        else:
            block = branch.fetch(load, cid)
            links, node = _parse(cid, block)
            yield WalkedBlock(cid, True, len(block)), len(node.data) if branch.kind(cid, node) == "file" else 0
            stack += [(branch.child(cid, hash), tsize) for hash, _, tsize in reversed(links)]
            _limit_pending(root, stack)
        if not stack:
            return
    raise errors.Malformed(f"{root} has more than {MAX_BLOCKS} blocks")


def children(cid: CID, block: Buffer) -> list[tuple[CID, int]]:
    """Return a branch's children with the size that each link claims, which for a leaf is its length."""
    return [(branch.child(cid, hash), tsize) for hash, _, tsize in branch.links_of(cid, block)]


def _limit_pending(root: CID, stack: Sequence[object]) -> None:
    if len(stack) > MAX_PENDING:
        raise errors.Malformed(f"{root} is too large to traverse: over {MAX_PENDING} links are pending")
