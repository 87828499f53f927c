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
from p2pfs.core.ipld.dag import Visit as Found
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http.streaming import Content, Made, Pieces
from p2pfs.gateway.ipfs import blocks, dag_scope
from p2pfs.gateway.ipfs.blocks import Small
from p2pfs.gateway.ipfs.content_path import ContentPath
from p2pfs.gateway.ipfs.formats import MEDIA_TYPES, RequestedFormat
from p2pfs.gateway.ipfs.ranges import EntityBytes


class Shape(NamedTuple):
    """The parameters that select the blocks of a CAR: `dag-scope`, `entity-bytes` and `dups`."""

    scope: str
    part: EntityBytes | None
    repeats: bool

    @classmethod
    def wanted(cls, visit: RequestContext, wish: RequestedFormat) -> Shape:
        """Parse the request's CAR parameters. Raises UsageError for an unsupported value."""
        query = visit.request.args
        part = EntityBytes.parse(query["entity-bytes"]) if "entity-bytes" in query else None
        scope = "entity" if part else query.get("dag-scope", "all")
        for name, value, known in (
            ("dag-scope", query.get("dag-scope", "all"), dag_scope.SCOPES),
            ("car-version", wish.parameters.get("version", "1"), ("1",)),
            ("car-order", wish.parameters.get("order", "dfs"), ("dfs", "unk")),
            ("car-dups", wish.parameters.get("dups", "n"), ("y", "n")),
        ):
            if value not in known:
                raise errors.UsageError(f"{name}={value[:40]!r} is not supported; use {', '.join(known)}")
        return cls(scope, part, wish.parameters.get("dups") == "y")


def answer(visit: RequestContext, address: ContentPath, wish: RequestedFormat) -> tuple[Response, list[CID], str]:
    """Return the response, the CID of each path segment and the ETag. Raises NotFound before anything is sent."""
    shape = Shape.wanted(visit, wish)
    load = partial(blocks.load, visit.node)
    names = [name.encode("utf-8", "surrogateescape") for name in address.names]
    trail, proof = dag_scope.way(load, address.root, names)
    cid = trail[-1]
    if not cid.is_identity:
        first = load(cid)
        if shape.part and dag.kind(cid, first) == "file":
            _check_part(shape.part, dag.file_size(cid, first))
    below = dag_scope.below(load, cid, shape.scope, shape.part, shape.repeats)
    is_chunked = visit.request.environ["SERVER_PROTOCOL"] != "HTTP/1.0"
    pieces = _pieces(visit.node, cid, dag_scope.stored(chain(proof, below), shape.repeats))
    response = Response(Pieces(blocks.gathered(visit.node, pieces), is_chunked), direct_passthrough=True)
    response.content_type = f"{MEDIA_TYPES['car']}; version=1; order=dfs; dups={'y' if shape.repeats else 'n'}"
    response.headers["Accept-Ranges"] = "none"
    variant = hashlib.sha256(repr((address.root, names, shape)).encode()).hexdigest()[:16]
    return response, trail, f"{cid}.car.{variant}"


def _check_part(part: EntityBytes, size: int) -> None:
    start, stop = part.of(size)
    if size and start >= stop:
        raise errors.UsageError(f"no byte is in that range of entity-bytes: the file has {size}")


def _pieces(node: NodeClient, root: CID, found: Iterator[Found]) -> Iterator[Made | Content | Small]:
    yield partial(car.header, [root])
    for cid, _, size in found:
        yield Small(cid, size, partial(_frame, cid)) if blocks.is_small(cid, size) else partial(_load, node, cid)


def _frame(cid: CID, data: bytes) -> bytes:
    return car.frame(cid, data) + data


def _load(node: NodeClient, cid: CID) -> bytes:
    return _frame(cid, node.block(cid) if cid.is_leaf else blocks.load(node, cid))
