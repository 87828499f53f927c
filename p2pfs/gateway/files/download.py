"""Serves a file for a preview or a download, in the sandbox of stored pages."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.gateway.common import file_names
from p2pfs.gateway.common.error_status import ConditionFailed
from p2pfs.gateway.common.file_response import add_sandbox, respond, set_etag
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.files.file_rows import EncryptedRow, FileRow, last_segment
from p2pfs.gateway.http.conditional import NOT_MODIFIED, Validators, failed_precondition

_LACKS_CHARSET = re.compile(r"text/(?!html|xml|.*charset=).*[^;\s]", re.IGNORECASE)
"""Browsers and S3 clients upload text so. HTML and XML name their encoding themselves."""
_Guess = TypeVar("_Guess")


def file_response(request: Request, node: NodeClient, row: FileRow, is_download: bool, etag: str = "") -> Response:
    """Respond with a file or ranges of it; `etag` replaces its CID. Raises UsageError, and Refused for SSE-C."""
    if row.type != "file" or row.cid is None:
        raise errors.UsageError(f"{row.path[:200]!r} is a {row.type}, not a file; it can be downloaded as an archive")
    if row.encrypted:
        raise errors.Refused(f"{row.path[:200]!r} is encrypted with SSE-C; read it through S3 with its key")
    if "Service-Worker" in request.headers:
        raise errors.UsageError("a service worker for this path would also control other content")
    cid, etag = row.cid, etag or str(row.cid)
    size = row.size if row.size is not None else node.resolve(str(cid)).size or 0
    read = partial(node.read_plain, row.content(node)) if isinstance(row, EncryptedRow) else partial(node.read, cid)

    def sniff(judge: Callable[[bytes, bool], _Guess]) -> _Guess:
        try:
            head = b"".join(read(0, file_names.SNIFF_BYTES))
        except (errors.NotFound, errors.Corrupt) as error:  # a 404 would say that the file was removed
            raise errors.Unavailable(f"the content cannot be read at the moment: {error}") from None
        return judge(head, size <= file_names.SNIFF_BYTES)

    failed = failed_precondition(request.headers, Validators(etag), is_read=True)
    if failed is not None and failed not in NOT_MODIFIED:
        raise ConditionFailed(f"{failed} does not hold: the ETag is {etag}")
    stored, encoding = row.content_type or "", "" if is_download else row.content_encoding or ""
    is_shown = not (failed or is_download or encoding or "Range" in request.headers)
    if is_shown and _LACKS_CHARSET.fullmatch(stored) and sniff(file_names.is_utf8_text):
        stored += "; charset=utf-8"  # otherwise a browser assumes a legacy encoding
    content_type = stored or partial(sniff, file_names.type_by_content)
    response = Response(status=304) if failed else respond(request, read, size, content_type, etag, encoding)
    set_etag(response, etag)
    return sandboxed(response, "attachment" if is_download else "inline", last_segment(row.path))


def opaque_etag(row: FileRow) -> str:
    """Return an ETag that hides the CID, which outlasts a credential wherever anonymous clients may read /ipfs/."""
    return hashlib.sha256(f"share {row.cid}".encode()).hexdigest()[:32]


def sandboxed(response: Response, disposition: str, name: str) -> Response:
    """Add the headers that all stored content gets."""
    add_sandbox(response)
    response.headers.update({
        "Cache-Control": "private, no-cache", "Content-Disposition": file_names.disposition(disposition, name),
    })
    return response
