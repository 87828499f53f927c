"""The endpoints under /dashboard/, kept for the programs that used them before /api/v1/ had their equivalents."""

from __future__ import annotations

import contextlib
import gzip
import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import quote

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.client.answers import PinRow
from p2pfs.core.auth.rights import Right
from p2pfs.core.buckets.names import SCHEME
from p2pfs.core.buckets.rows import OBJECT, to_objects
from p2pfs.core.ipld.cid import CID
from p2pfs.core.json_records import encode
from p2pfs.core.meta.ledger import RowKey
from p2pfs.core.protocol.wire import dump_json
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.placement_summary import summarize
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.common.tar_upload import store_folder
from p2pfs.gateway.web.assets import MIN_GZIP_BYTES

MAX_PINS = 20_000
"""Only this many of the newest pins are searched and sorted."""
MAX_OBJECTS = 5_000
"""Only this many objects are included, across all buckets and in name order."""
PAGE_SIZE = 25
ROWS_PER_BATCH = 200
CACHE_TTL_S = 2.0
"""How long all searches share the cached pin list."""
ORDERS: dict[str, Callable[[PinRow], Any]] = {
    "date": lambda pin: -pin.created, "name": lambda pin: pin.name.casefold(), "size": lambda pin: -pin.size,
}


class PinList:
    """A cached list of the pins and objects that the dashboard searches."""

    def __init__(self) -> None:
        self._pins: list[PinRow] = []
        self._versions: Counter[str] = Counter()
        self._expires = 0.0

    def get(self, node: NodeClient) -> tuple[list[PinRow], Counter[str]]:
        """Return the newest pin of each name and all unnamed pins, newest first, and the version count of each name."""
        if time.monotonic() >= self._expires:
            rows = node.pins()
            pins = list(itertools.islice(rows, MAX_PINS))
            rows.close()
            pins += itertools.islice(objects(node), MAX_OBJECTS)
            self._versions = Counter(pin.name for pin in pins if pin.name)
            newest: dict[str, PinRow] = {}
            for pin in pins:
                newest.setdefault(pin.name or str(pin.cid), pin)
            self._pins = list(newest.values())
            self._expires = time.monotonic() + CACHE_TTL_S
        return self._pins, self._versions

    def invalidate(self) -> None:
        """Invalidate the cached list."""
        self._expires = 0.0


def objects(node: NodeClient) -> Iterator[PinRow]:
    """Yield the objects of all buckets as pins. Without a Raft leader, this node's replica is used even if stale."""
    with contextlib.suppress(errors.Unreachable):
        node.ledger.rows()
    for bucket in node.ledger.local_buckets():
        for page in node.ledger.pages(RowKey(OBJECT, bucket.name), ROWS_PER_BATCH):
            for it in to_objects(page):
                yield PinRow(
                    CID.parse(it.cid), f"{SCHEME}{bucket.name}/{it.key}", it.length, None, it.replicas, it.blocks or 1,
                    it.at / 1000, coding=it.coding or None,
                )


PINS = PinList()


def pins(ctx: RequestContext) -> Response:
    """Handle GET pins?search=&order=&skip= with a page of the pins whose name or CID contains every search word."""
    query = ctx.request.args
    terms = query.get("search", "")[:200].casefold().split()
    skip, order = query.get("skip", "0"), ORDERS.get(query.get("order", "date"))
    if order is None or not (skip.isascii() and skip.isdigit() and len(skip) < 10):
        raise errors.UsageError(f"order must be one of {', '.join(ORDERS)}, skip a number")
    if "fresh" in query:
        PINS.invalidate()
    matching, versions = PINS.get(ctx.node)
    matching = [pin for pin in matching if ctx.node.checks.may_show(pin.name)]
    if terms:
        matching = [
            pin for pin in matching if all(term in pin.name.casefold() or term in str(pin.cid) for term in terms)
        ]
    if order is not ORDERS["date"]:
        matching = sorted(matching, key=order)
    page = matching[int(skip) : int(skip) + PAGE_SIZE]
    return _json(ctx, {
        "total": len(matching), "pins": [{**encode(pin), "versions": versions.get(pin.name, 1)} for pin in page],
    })


def explain(ctx: RequestContext) -> Response:
    """Handle GET explain?ref= with the placement summary and the number of blocks that each node holds."""
    summary = encode(summarize(ctx.node, _ref(ctx)))
    return _json(ctx, summary.pop("totals") | summary)


def download(ctx: RequestContext) -> Response:
    """Handle GET download?ref=&name= by redirecting to the file, or to a tar of the directory."""
    resolved = ctx.node.resolve(_ref(ctx))
    name = quote(ctx.request.args.get("name", "").rpartition("/")[2] or str(resolved.cid), safe="")
    params = f"&format=tar&filename={name}.tar" if resolved.type == "directory" else f"&filename={name}"
    path = f"/ipfs/{resolved.cid}" if resolved.encrypted is None else f"/pins/{quote(_ref(ctx), safe='')}"
    return Response(status=303, headers={"Location": f"{path}?download=true{params}"})


def folder(ctx: RequestContext) -> Response:
    """Handle POST folder?name= by storing the tar in the body as a directory with one pin."""
    ctx.require(Right.STORE)
    stored = store_folder(ctx.request, ctx.node, ctx.request.args.get("name", ""), ctx.role)
    return _json(ctx, encode(stored), 201)


ROUTES: dict[tuple[str, str], Callable[[RequestContext], Response]] = {
    ("GET", "pins"): pins, ("GET", "explain"): explain, ("GET", "download"): download, ("POST", "folder"): folder,
}


def handle(ctx: RequestContext) -> Response:
    """Dispatch a request under /dashboard/ to its handler."""
    route = ROUTES.get((ctx.request.method, "/".join(ctx.segments[1:])))
    if route is None:
        raise errors.NotFound(f"there is nothing to {ctx.request.method} at {ctx.request.path[:200]}")
    return route(ctx)


def _ref(ctx: RequestContext) -> str:
    ref: str = ctx.request.args.get("ref", "")
    if not ref:
        raise errors.UsageError("the parameter ref is required")
    return ref


def _json(ctx: RequestContext, value: Any, status: int = 200) -> Response:
    body, headers = dump_json(value), {"Cache-Control": "no-store"}
    if len(body) >= MIN_GZIP_BYTES and "gzip" in ctx.request.headers.get("Accept-Encoding", ""):
        body, headers["Content-Encoding"] = gzip.compress(body, 5), "gzip"
    return Response(body, status, headers, content_type="application/json")
