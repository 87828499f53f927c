"""API handlers that upload, download, remove and restore content."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.client.answers import Imported, Removed, Restored
from p2pfs.core.json_records import encode
from p2pfs.core.protocol.wire import dump_json
from p2pfs.crypt import is_link
from p2pfs.gateway.api.route_types import ApiCall
from p2pfs.gateway.common.error_status import ConditionFailed, error_response
from p2pfs.gateway.common.placement_summary import PlacementSummary, summarize
from p2pfs.gateway.common.upload_body import Upload, check_plain_body, conditional_write, expected_sha256
from p2pfs.gateway.http.conditional import NOT_MODIFIED, Unsatisfiable, Validators, failed_precondition, single_range
from p2pfs.gateway.http.streaming import RangeBody


def path_ref(call: ApiCall) -> str:
    """Return the REF in the path. Raises UsageError for an encrypted link, whose key must stay with the client."""
    if is_link(call.path_arg):
        raise errors.UsageError("encrypted links are not accepted over HTTP; use p2pfs-cli to decrypt")
    return call.path_arg


def placement(call: ApiCall) -> PlacementSummary:
    """Summarize the REF in the query, where a browser leaves `..` in an object's key alone."""
    return summarize(call.ctx.node, path_ref(call._replace(path_arg=call.query["ref"])))


def get(call: ApiCall) -> Response:
    """Serve a file or a byte range of it."""
    request, node = call.ctx.request, call.ctx.node
    resolved = node.resolve(path_ref(call))
    if resolved.type != "file" or resolved.size is None:
        raise errors.UsageError(f"that is a {resolved.type}, not a file; /api/v1/ls/REF lists a directory")
    current = Validators(str(resolved.cid))
    headers = {
        "ETag": f'"{resolved.cid}"', "Accept-Ranges": "bytes", "Cache-Control": "no-cache",
        # Stored content must not run as a page in the gateway's origin, where it could use the viewer's cookie.
        "Content-Disposition": f"attachment; filename*=UTF-8''{_file_name(call.path_arg)}",
        "Content-Security-Policy": "sandbox; default-src 'none'",
    }
    failed = failed_precondition(request.headers, current, is_read=True)
    if failed in NOT_MODIFIED:
        return Response(status=304, headers=headers)
    if failed is not None:
        raise ConditionFailed(f"{failed} does not hold: the ETag is {resolved.cid}")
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


def _file_name(ref: str) -> str:
    return quote(ref.rstrip("/").rpartition("/")[2].encode("utf-8", "surrogateescape"), safe="")


def put(call: ApiCall) -> Response:
    """Store the request body. It is pinned only if it arrives complete and passes the digest and precondition checks.
    """
    request, node, name = call.ctx.request, call.ctx.node, call.path_arg
    check_plain_body(request)
    sha256 = expected_sha256(request, call.query.pop("sha256", None))
    with conditional_write(request, node, name) as check:
        upload = Upload(request.environ["wsgi.input"], sha256, check)
        stored = node.uploads.store_chunks(upload.chunks, {**_store_options(call), "name": name})
    return Response(dump_json(encode(stored)), 201, {"ETag": f'"{stored.cid}"'}, content_type="application/json")


def import_car(call: ApiCall) -> Imported:
    """Import the CAR in the request body."""
    check_plain_body(call.ctx.request)
    upload = Upload(call.ctx.request.environ["wsgi.input"])
    return call.ctx.node.uploads.import_chunks(upload.chunks, _store_options(call))


def _store_options(call: ApiCall) -> dict[str, Any]:
    options = {**call.query, "role": call.ctx.role}
    if "parity" in options:  # in a query, an unescaped plus sign is a space
        options["parity"] = options["parity"].replace(" ", "+")
    return options


def remove(call: ApiCall) -> list[Removed]:
    """Remove the pins that the REF names, subject to If-Match and If-None-Match."""
    with conditional_write(call.ctx.request, call.ctx.node, path_ref(call)):
        return call.ctx.node.remove(call.path_arg)


def restore(call: ApiCall) -> list[Restored]:
    """Restore removed pins."""
    return call.ctx.node.restore(path_ref(call))
