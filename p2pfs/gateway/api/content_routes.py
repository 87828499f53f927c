"""The API's routes for pins and their content."""

from collections import Counter
from operator import attrgetter
from typing import NamedTuple

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.admin.status_verbs import Explanation, Placement
from p2pfs.client.answers import PinRow
from p2pfs.client.parity_text import coding_text
from p2pfs.client.upload.receipts import Stored
from p2pfs.du.verbs import DU, DuRequest, DuResponse
from p2pfs.formats.crypt import is_link
from p2pfs.formats.ipld.import_profile import CHUNKERS
from p2pfs.formats.ipld.multihash import HASHES
from p2pfs.formats.json_records import encode
from p2pfs.gateway.api.route_types import ApiCall, Parameter, Route, StreamedRows
from p2pfs.gateway.common.error_status import error_response
from p2pfs.gateway.common.file_names import escaped
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.upload_body import UploadBody, check_plain_body, checked_condition, expected_sha256
from p2pfs.gateway.http.conditional import (
    Unsatisfiable,
    Validators,
    is_not_modified,
    single_range,
)
from p2pfs.gateway.http.streaming import RangeBody
from p2pfs.health.stripe_health import survival_text
from p2pfs.pins.verbs import PAGE, Entry, Imported, PageRequest, Removed, Restored, Stat, StoreOptions, Version
from p2pfs.protocol.rights import Right
from p2pfs.protocol.wire import dump_json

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


class PlacementSummary(NamedTuple):
    """How a REF is stored."""

    totals: Explanation
    holders: dict[str, int]
    """The number of its blocks, including parity, on each node."""
    policy: str | None
    """Its erasure code in words, or null with replicas."""
    safety: str | None
    """What its stripes survive, in words."""


def summarize(node: NodeClient, ref: str) -> PlacementSummary:
    """Ask the node about every block of a REF, and count them."""
    rows = node.explain(ref)
    holders: Counter[str] = Counter()
    stripes = 0
    for row in rows:
        holders.update(row.holders)
        if row.stripe is not None and row.stripe.number > stripes:
            stripes = row.stripe.number
            for block in row.stripe.blocks:
                holders.update({it.node for it in block.copies} if block.kind != "leaf" else ())
    end = rows.end
    safety = survival_text(end.survives) if end.survives else None
    return PlacementSummary(end, dict(sorted(holders.items())), end.coding and coding_text(end.coding), safety)


def path_ref(call: ApiCall) -> str:
    """Return the REF in the path. Raises UsageError for an encrypted link, whose key must stay with the client."""
    if is_link(call.path_arg):
        raise errors.UsageError("encrypted links are not accepted over HTTP; use p2pfs-cli to decrypt")
    return call.path_arg


def _plain_ref(call: ApiCall) -> str:
    """Like `path_ref`, for a route that takes the stored bytes for the content. Raises Encrypted."""
    ref = path_ref(call)
    if call.ctx.node.is_encrypted_cid(ref):
        raise errors.Encrypted.by_client(ref)
    return ref


def placement(call: ApiCall) -> PlacementSummary:
    """Summarize the REF in the query, where a browser leaves `..` in an object's key alone."""
    return summarize(call.ctx.node, path_ref(call._replace(path_arg=call.query["ref"])))


def disk_usage(call: ApiCall) -> DuResponse:
    """Return the latest count. It names objects, which an anonymous caller may not be allowed to list."""
    if call.ctx.principal.is_anonymous:
        raise errors.Forbidden("the space of folders is shown only after a login")
    return call.ctx.node.transport.call(DU, DuRequest(**call.query))


def get(call: ApiCall) -> Response:
    """Serve a file or a byte range of it."""
    request, node = call.ctx.request, call.ctx.node
    resolved = node.resolve(_plain_ref(call))
    if resolved.type != "file" or resolved.size is None:
        raise errors.UsageError(f"that is a {resolved.type}, not a file; /api/v1/ls/REF lists a directory")
    current, file_name = Validators(str(resolved.cid)), escaped(call.path_arg.rstrip("/").rpartition("/")[2])
    headers = {
        "ETag": f'"{resolved.cid}"', "Accept-Ranges": "bytes", "Cache-Control": "no-cache",
        # Stored content must not run as a page in the gateway's origin, where it could use the viewer's cookie.
        "Content-Disposition": f"attachment; filename*=UTF-8''{file_name}",
        "Content-Security-Policy": "sandbox; default-src 'none'",
    }
    if is_not_modified(request.headers, current):
        return Response(status=304, headers=headers)
    try:
        byte_range = single_range(request.headers, current, resolved.size) if request.method == "GET" else None
    except Unsatisfiable:
        error_reply = error_response(errors.UsageError(f"the file has only {resolved.size} bytes"), request, 416)
        error_reply.headers["Content-Range"] = f"bytes */{resolved.size}"
        return error_reply
    start, stop, status = 0, resolved.size, 200
    if byte_range is not None:
        (start, stop), status = byte_range, 206
        headers["Content-Range"] = byte_range.content_range(resolved.size)
    content = RangeBody(node.reader(resolved), start, stop - start)
    response = Response(content, status, headers, content_type="application/octet-stream", direct_passthrough=True)
    response.content_length = stop - start
    return response


def put(call: ApiCall) -> Response:
    """Store the request body. It is pinned only if it arrives complete and passes the digest and precondition checks.
    """
    request, node, name = call.ctx.request, call.ctx.node, call.path_arg
    check_plain_body(request)
    sha256 = expected_sha256(request, call.query.pop("sha256", None))
    options = _store_options(call)._replace(name=name, if_version=checked_condition(request, node, name))
    upload = UploadBody(request.environ["wsgi.input"], sha256)
    stored = node.uploads.store_chunks(upload.chunks, options)
    return Response(dump_json(encode(stored)), 201, {"ETag": f'"{stored.cid}"'}, content_type="application/json")


def import_car(call: ApiCall) -> Imported:
    """Import the CAR in the request body."""
    check_plain_body(call.ctx.request)
    upload = UploadBody(call.ctx.request.environ["wsgi.input"])
    return call.ctx.node.uploads.import_chunks(upload.chunks, _store_options(call))


def _store_options(call: ApiCall) -> StoreOptions:
    options = {**call.query, "role": call.ctx.role, "author": call.ctx.node.author}
    if "parity" in options:  # in a query, an unescaped plus sign is a space
        options["parity"] = options["parity"].replace(" ", "+")
    return StoreOptions(**options)


def remove(call: ApiCall) -> list[Removed]:
    """Remove the pins that the REF names, subject to If-Match and If-None-Match."""
    if_version = checked_condition(call.ctx.request, call.ctx.node, path_ref(call))
    return call.ctx.node.remove(call.path_arg, if_version=if_version)


def restore(call: ApiCall) -> list[Restored]:
    """Restore removed pins."""
    return call.ctx.node.restore(path_ref(call))


# --- routes -------------------------------------------------------------------------------------------

class Page(NamedTuple):
    """One page of pins, newest first."""

    pins: list[PinRow]
    next: str | None
    """The value to pass as `after` to get the next page; null on the last page."""


def _pins(call: ApiCall) -> Page:
    request = PageRequest(call.query.get("limit", 100), call.query.get("after") or None, call.query.get("name"))
    page = call.ctx.node.transport.call(PAGE, request)
    return Page([PinRow._make(attrgetter(*PinRow._fields)(it)) for it in page.pins], page.next)


_ROUTES = (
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
        lambda call: call.ctx.node.ls(_plain_ref(call)),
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
        placement,
        "the totals of `explain` for `?ref=`, and the number of blocks on each node",
        PlacementSummary,
        (Parameter("ref", str, "a REF", is_required=True),),
    ),
    Route(
        "GET",
        "du",
        READ,
        disk_usage,
        "what a folder and its entries take, and what removing them would free",
        DuResponse,
        (
            Parameter("prefix", str, "a name, a folder or `s3://BUCKET[/KEY]`; default: everything"),
            Parameter("recount", bool, "begin a new count even if a slow one has just ended"),
        ),
    ),
    Route(
        "GET",
        "files/{ref}",
        READ,
        get,
        "the bytes of a file",
        "application/octet-stream",
        other_statuses=(206,),
        headers=(RANGE_HEADER,),
    ),
    Route(
        "PUT",
        "files/{ref}",
        STORE,
        put,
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
        remove,
        "remove a name with all its versions, or all pins of a CID",
        list[Removed],
    ),
    Route(
        "POST",
        "restore/{ref}",
        STORE,
        restore,
        "undo a removal while the blocks still exist; for a name, its last removal",
        list[Restored],
    ),
    Route(
        "POST",
        "import",
        STORE,
        import_car,
        "import the CAR in the body and pin its roots",
        Imported,
        (Parameter("name", str, "the pins' name"), REPLICAS, PARITY),
        ("application/vnd.ipld.car", "application/octet-stream"),
        201,
    ),
)
_OF_NAMES = ("pins", "versions/{name}", "stat/{ref}", "ls/{ref}", "files/{ref}", "restore/{ref}", "import", "du")
ROUTES = tuple(it._replace(admits_limited=it.path in _OF_NAMES) for it in _ROUTES)
