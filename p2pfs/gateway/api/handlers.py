"""API handlers that upload, download, remove and restore content."""

from __future__ import annotations

import functools
from urllib.parse import quote

from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.client.answers import Imported, Removed, Restored
from p2pfs.client.parsing import plain
from p2pfs.core.auth.rights import ROLES
from p2pfs.core.protocol.wire import dump_json
from p2pfs.crypt import is_link
from p2pfs.gateway.api.table import Question
from p2pfs.gateway.common.error_status import ConditionFailed, refusal
from p2pfs.gateway.common.request_body import Upload, check_form, holding, wanted_sha256
from p2pfs.gateway.http.conditional import NOT_MODIFIED, Unsatisfiable, Validators, failed_precondition, single_range
from p2pfs.gateway.http.streaming import Content


def ref_of(question: Question) -> str:
    """Return the REF in the path. Raises UsageError for an encrypted link, whose key must stay with the client."""
    if is_link(question.word):
        raise errors.UsageError("encrypted links are not accepted over HTTP; use p2pfs-cli to decrypt")
    return question.word


def get(question: Question) -> Response:
    """Serve a file or a byte range of it."""
    request, node = question.visit.request, question.visit.node
    found = node.resolve(ref_of(question))
    if found.type != "file" or found.size is None:
        raise errors.UsageError(f"that is a {found.type}, not a file; /api/v1/ls/REF lists a directory")
    current = Validators(str(found.cid))
    headers = {
        "ETag": f'"{found.cid}"', "Accept-Ranges": "bytes", "Cache-Control": "no-cache",
        # Stored content must not run as a page in the gateway's origin, where it could use the viewer's cookie.
        "Content-Disposition": f"attachment; filename*=UTF-8''{_file_name(question.word)}",
        "Content-Security-Policy": "sandbox; default-src 'none'",
    }
    failed = failed_precondition(request.headers, current, is_read=True)
    if failed in NOT_MODIFIED:
        return Response(status=304, headers=headers)
    if failed is not None:
        raise ConditionFailed(f"{failed} does not hold: the ETag is {found.cid}")
    try:
        part = single_range(request.headers, current, found.size) if request.method == "GET" else None
    except Unsatisfiable:
        refused = refusal(errors.UsageError(f"the file has only {found.size} bytes"), request, 416)
        refused.headers["Content-Range"] = f"bytes */{found.size}"
        return refused
    start, stop, status = 0, found.size, 200
    if part is not None:
        (start, stop), status = part, 206
        headers["Content-Range"] = part.content_range(found.size)
    content = Content(functools.partial(node.read, found.cid), start, stop - start)
    response = Response(content, status, headers, content_type="application/octet-stream", direct_passthrough=True)
    response.content_length = stop - start
    return response


def _file_name(ref: str) -> str:
    return quote(ref.rstrip("/").rpartition("/")[2].encode("utf-8", "surrogateescape"), safe="")


def put(question: Question) -> Response:
    """Store the request body. It is pinned only if it arrives complete and passes the digest and precondition checks.
    """
    request, node, name = question.visit.request, question.visit.node, question.word
    check_form(request)
    sha256 = wanted_sha256(request, question.query.pop("sha256", None))
    with holding(request, node, name) as check:
        upload = Upload(request.environ["wsgi.input"], sha256, check)
        stored = node.keep(upload.pieces, {**question.query, "name": name, "role": _role(question)})
    return Response(dump_json(plain(stored)), 201, {"ETag": f'"{stored.cid}"'}, content_type="application/json")


def import_car(question: Question) -> Imported:
    """Import the CAR in the request body."""
    check_form(question.visit.request)
    upload = Upload(question.visit.request.environ["wsgi.input"])
    return question.visit.node.take_in(upload.pieces, {**question.query, "role": _role(question)})


def _role(question: Question) -> str:
    """Return the caller's role for the node to enforce, since the gateway's control socket has more rights."""
    return next(role for role in reversed(ROLES) if ROLES[role] in question.visit.rights)


def remove(question: Question) -> list[Removed]:
    """Remove the pins that the REF names, subject to If-Match and If-None-Match."""
    with holding(question.visit.request, question.visit.node, ref_of(question)):
        return question.visit.node.remove(question.word)


def restore(question: Question) -> list[Restored]:
    """Restore removed pins."""
    return question.visit.node.restore(ref_of(question))
