"""Builds `?format=car` responses: the blocks of a path and its target, for verification (trustless-gateway.md)."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from functools import partial
from itertools import chain
from typing import NamedTuple

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.core.ipld import car, dag
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.dag import WalkedBlock as Found
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.block_loader import SmallBlock
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http.streaming import CompositeBody, PieceFactory, RangeBody
from p2pfs.gateway.ipfs import dag_scope
from p2pfs.gateway.ipfs.content_path import ContentPath
from p2pfs.gateway.ipfs.entity_bytes import EntityBytes
from p2pfs.gateway.ipfs.format_negotiation import MEDIA_TYPES, RequestedFormat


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
            ("dag-scope", query.get("dag-scope", "all"), dag_scope.SCOPES),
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
    trail, proof = dag_scope.resolve_path(load, address.root, names)
    cid = trail[-1]
    if not cid.is_identity:
        first = load(cid)
        if shape.part and dag.kind(cid, first) == "file":
            _check_range(shape.part, dag.file_size(cid, first))
    below = dag_scope.scope_blocks(load, cid, shape.scope, shape.part, shape.repeats)
    is_chunked = ctx.request.environ["SERVER_PROTOCOL"] != "HTTP/1.0"
    pieces = _pieces(ctx.node, cid, dag_scope.filter_blocks(chain(proof, below), shape.repeats))
    response = Response(CompositeBody(block_loader.batched(ctx.node, pieces), is_chunked), direct_passthrough=True)
    response.content_type = f"{MEDIA_TYPES['car']}; version=1; order=dfs; dups={'y' if shape.repeats else 'n'}"
    response.headers["Accept-Ranges"] = "none"
    variant = hashlib.sha256(repr((address.root, names, shape)).encode()).hexdigest()[:16]
    return response, trail, f"{cid}.car.{variant}"


def _check_range(part: EntityBytes, size: int) -> None:
    start, stop = part.resolve(size)
    if size and start >= stop:
        raise errors.UsageError(f"no byte is in that range of entity-bytes: the file has {size}")


def _pieces(node: NodeClient, root: CID, visits: Iterator[Found]) -> Iterator[PieceFactory | RangeBody | SmallBlock]:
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
