"""The API's routes for pins and their content."""

from __future__ import annotations

from typing import Any

from p2pfs.client.answers import (
    Entry,
    Explanation,
    Imported,
    Placement,
    Removed,
    Restored,
    Stat,
    Version,
)
from p2pfs.client.upload.receipts import Stored
from p2pfs.core.auth.rights import Right
from p2pfs.core.ipld.import_profile import CHUNKERS
from p2pfs.core.ipld.multihash import HASHES
from p2pfs.gateway.api import content_handlers
from p2pfs.gateway.api.content_handlers import path_ref
from p2pfs.gateway.api.route_types import ApiCall, Parameter, Route, StreamedRows
from p2pfs.gateway.common.node_api.catalog import Page
from p2pfs.gateway.common.placement_summary import PlacementSummary

READ, STORE, ADMINISTER = Right.READ, Right.STORE, Right.ADMINISTER
MAX_PINS = 1000
REPLICAS = Parameter("replicas", int, "number of replicas; overrides the cluster's setting", minimum=1, maximum=64)
PARITY = Parameter(
    "parity", str, "erasure code K+M, such as `4+2`, or `off`; overrides the cluster's setting",
    pattern="off|[0-9]+[+ ][0-9]+",
)
RANGE_HEADER = ("Range", "only these bytes, as `bytes=0-99`")
UPLOAD_HEADERS = (
    ("If-None-Match", "`*`: only if the name does not exist, else 412"),
    ("If-Match", "an ETag: only if the name still has this ETag, else 412"),
    ("Content-Digest", "`sha-256=:BASE64:`, as ?sha256="),
)


def _pins(call: ApiCall) -> Page:
    query: dict[str, Any] = {"limit": 100, **call.query}
    return call.ctx.node.catalog.pin_page(query["limit"], query.get("after") or None, query.get("name"))


ROUTES = (
    Route(
        "GET",
        "pins",
        READ,
        _pins,
        "pins, newest first, paginated",
        Page,
        (
            Parameter("limit", int, "page size; default 100", minimum=1, maximum=MAX_PINS),
            Parameter("after", str, "the `next` value of the previous page"),
            Parameter("name", str, "only pins with this name"),
        ),
    ),
    Route(
        "GET",
        "versions/{name}",
        READ,
        lambda call: call.ctx.node.versions(call.path_arg),
        "the pins of a name, newest first, and what each shares with the one before it",
        StreamedRows(Version),
    ),
    Route(
        "GET",
        "stat/{ref}",
        READ,
        lambda call: call.ctx.node.stat(path_ref(call)),
        "size, kind, number of blocks and pins",
        Stat,
    ),
    Route(
        "GET",
        "ls/{ref}",
        READ,
        lambda call: call.ctx.node.ls(path_ref(call)),
        "the entries of a directory",
        StreamedRows(Entry),
    ),
    Route(
        "GET",
        "explain/{ref}",
        READ,
        lambda call: call.ctx.node.explain(path_ref(call)),
        "expected and actual placement of each block, and how to restore missing replicas",
        StreamedRows(Placement, "placements", Explanation),
    ),
    Route(
        "GET",
        "placement",
        READ,
        content_handlers.placement,
        "the totals of `explain` for `?ref=`, and the number of blocks on each node",
        PlacementSummary,
        (Parameter("ref", str, "a REF", is_required=True),),
    ),
    Route(
        "GET",
        "files/{ref}",
        READ,
        content_handlers.get,
        "the bytes of a file",
        "application/octet-stream",
        other_statuses=(206,),
        headers=(RANGE_HEADER,),
    ),
    Route(
        "PUT",
        "files/{ref}",
        STORE,
        content_handlers.put,
        "store the body under this name (`files/`: no name); it is "
        "durable once the response is 201; with any other status nothing is stored",
        Stored,
        (
            REPLICAS,
            PARITY,
            Parameter("sha256", str, "expected SHA-256 of the body, in hex", pattern="[0-9a-fA-F]{64}"),
            Parameter("chunker", str, "how the body is split into blocks", choices=CHUNKERS),
            Parameter("hash", str, "hash function of the CIDs", choices=tuple(HASHES)),
        ),
        ("application/octet-stream",),
        201,
        headers=UPLOAD_HEADERS,
    ),
    Route(
        "DELETE",
        "files/{ref}",
        ADMINISTER,
        content_handlers.remove,
        "remove a name with all its versions, or all pins of a CID",
        list[Removed],
    ),
    Route(
        "POST",
        "restore/{ref}",
        STORE,
        content_handlers.restore,
        "undo a removal while the blocks still exist; for a name, restores its newest version",
        list[Restored],
    ),
    Route(
        "POST",
        "import",
        STORE,
        content_handlers.import_car,
        "import the CAR in the body and pin its roots",
        Imported,
        (Parameter("name", str, "the pins' name"), REPLICAS, PARITY),
        ("application/vnd.ipld.car", "application/octet-stream"),
        201,
    ),
)
