"""Builds `?format=car` responses: the blocks on a path, then those of its target by `dag-scope` and `entity-bytes`.

The order is depth-first, parents before children. Blocks are yielded as the branches are loaded, so the response starts
before the rest of the DAG has been read.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import NamedTuple

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.formats.ipld import branch, car, dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.formats.ipld.dag import WalkedBlock
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.block_loader import SmallBlock
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http.conditional import ByteRange
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory, RangeBody
from p2pfs.gateway.ipfs.headers import MEDIA_TYPES, ContentPath, RequestedFormat

_ENTITY_BYTES = re.compile(r"(-?[0-9]{1,19}):(-?[0-9]{1,19}|\*)")

SCOPES = ("block", "entity", "all")


class EntityBytes(NamedTuple):
    """An inclusive `entity-bytes=from:to` range. Negative offsets count from the end, and None means the end."""

    first: int
    last: int | None

    @classmethod
    def parse(cls, text: str) -> EntityBytes:
        """Parse the parameter's value. Raises UsageError."""
        match = _ENTITY_BYTES.fullmatch(text)
        if match is None:
            raise errors.UsageError(f"entity-bytes={text[:80]!r} is invalid; use FROM:TO, both integers, or *")
        first, last = int(match[1]), None if match[2] == "*" else int(match[2])
        if last is not None and (first < 0) == (last < 0) and last < first:
            raise errors.UsageError(f"entity-bytes={text} ends before it begins")
        return cls(first, last)

    def resolve(self, size: int) -> ByteRange:
        """Resolve the range against a file of `size` bytes. The result may be empty."""
        start = self.first if self.first >= 0 else max(0, size + self.first)
        last = size - 1 if self.last is None else self.last if self.last >= 0 else size + self.last
        return ByteRange(start, max(start, min(size, last + 1)))


class Shape(NamedTuple):
    """The parameters that select the blocks of a CAR: `dag-scope`, `entity-bytes` and `dups`."""

    scope: str
    part: EntityBytes | None
    repeats: bool

    @classmethod
    def from_request(cls, ctx: RequestContext, requested: RequestedFormat) -> Shape:
        """Parse the request's CAR parameters. Raises UsageError for an unsupported value."""
        query = ctx.request.args
        part = EntityBytes.parse(query["entity-bytes"]) if "entity-bytes" in query else None
        scope = "entity" if part else query.get("dag-scope", "all")
        for name, value, supported in (
            ("dag-scope", query.get("dag-scope", "all"), SCOPES),
            ("car-version", requested.parameters.get("version", "1"), ("1",)),
            ("car-order", requested.parameters.get("order", "dfs"), ("dfs", "unk")),
            ("car-dups", requested.parameters.get("dups", "n"), ("y", "n")),
        ):
            if value not in supported:
                raise errors.UsageError(f"{name}={value[:40]!r} is not supported; use {', '.join(supported)}")
        return cls(scope, part, requested.parameters.get("dups") == "y")


def respond(ctx: RequestContext, address: ContentPath, requested: RequestedFormat) -> tuple[Response, list[CID], str]:
    """Return the response, the CID of each path segment and the ETag. Raises NotFound before anything is sent."""
    shape = Shape.from_request(ctx, requested)
    load = partial(block_loader.load, ctx.node)
    names = [name.encode("utf-8", "surrogateescape") for name in address.names]
    trail, proof = resolve_path(load, address.root, names)
    cid = trail[-1]
    if not cid.is_identity:
        first = load(cid)
        if shape.part and dag.kind(cid, first) == "file":
            _check_range(shape.part, dag.file_size(cid, first))
    below = scope_blocks(load, cid, shape.scope, shape.part, shape.repeats)
    is_chunked = ctx.request.environ["SERVER_PROTOCOL"] != "HTTP/1.0"
    pieces = _pieces(ctx.node, cid, filter_blocks(chain(proof, below), shape.repeats))
    response = Response(CompositeBody(block_loader.batched(ctx.node, pieces), is_chunked), direct_passthrough=True)
    response.content_type = f"{MEDIA_TYPES['car']}; version=1; order=dfs; dups={'y' if shape.repeats else 'n'}"
    response.headers["Accept-Ranges"] = "none"
    variant = hashlib.sha256(repr((address.root, names, shape)).encode()).hexdigest()[:16]
    return response, trail, f"{cid}.car.{variant}"


def _check_range(part: EntityBytes, size: int) -> None:
    start, stop = part.resolve(size)
    if size and start >= stop:
        raise errors.UsageError(f"no byte is in that range of entity-bytes: the file has {size}")


def _pieces(
    node: NodeClient, root: CID, visits: Iterator[WalkedBlock]
) -> Iterator[PieceFactory | RangeBody | SmallBlock]:
    yield partial(car.header, [root])
    for cid, _, size in visits:
        yield (
            SmallBlock(cid, size, partial(_frame, cid))
            if block_loader.is_small(cid, size)
            else partial(_load, node, cid)
        )


def _frame(cid: CID, data: bytes) -> bytes:
    return car.frame(cid, data) + data


def _load(node: NodeClient, cid: CID) -> bytes:
    return _frame(cid, node.downloads.block(cid) if cid.is_leaf else block_loader.load(node, cid))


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
