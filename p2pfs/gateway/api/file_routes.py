"""The routes that present pins, stored directories and buckets as one tree of folders and files."""

import gzip
import hashlib
import io
from typing import Any

from werkzeug.formparser import FormDataParser
from werkzeug.wrappers import Response

from p2pfs import errors
from p2pfs.formats.json_records import encode
from p2pfs.gateway.api.route_types import DRY_RUN, ApiCall, Parameter, Route, parse_body, read_document
from p2pfs.gateway.files import deletion, download, headers_and_tags, listing, lookup, move, search, upload, versions
from p2pfs.gateway.files.file_entries import FileRow, redact
from p2pfs.gateway.http.conditional import Validators, matches
from p2pfs.protocol.rights import Right
from p2pfs.protocol.wire import dump_json

PATH = Parameter("path", str, "a pin's name, `s3://BUCKET/KEY` or `ipfs://CID`; a folder's ends with a slash")
FILE = PATH._replace(is_required=True)
VERSION = Parameter("version", str, "the `version` of a row; default: the current one")
LIMIT = Parameter("limit", int, "page size; default 100", minimum=1, maximum=listing.MAX_ROWS)
AFTER = Parameter("after", str, "the `next` value of the previous page")
SELECT = Parameter("select", str, "a JSON array of paths, each without the folder's; default: the whole folder")
FRESH = Parameter("fresh", str, "any text; it makes a new URL, since a page never loads an image's URL twice")
TAR = "application/x-tar"


def _folder(call: ApiCall) -> Response:
    query = dict(call.query)
    folder = listing.list_folder(call.ctx.node, query.pop("path", ""), listing.Query(**query))
    folder = folder._replace(rows=[redact(call.ctx.node, it) for it in folder.rows])
    body, request = dump_json(encode(folder)), call.ctx.request
    etag = hashlib.blake2s(body, digest_size=16).hexdigest()
    headers = {"ETag": f'W/"{etag}"', "Cache-Control": "private, no-cache", "Vary": "Accept-Encoding"}
    if matches(request.headers.get("If-None-Match", ""), Validators(etag), is_strong=False):
        return Response(status=304, headers=headers)
    if request.accept_encodings["gzip"]:
        body, headers["Content-Encoding"] = gzip.compress(body, 1), "gzip"
    return Response(body, headers=headers, content_type="application/json")


def _file(call: ApiCall) -> FileRow:
    return lookup.find(call.ctx.node, call.query["path"], call.query.get("version", ""))


def _content(call: ApiCall) -> Response:
    ctx, row = call.ctx, _file(call)
    etag = download.opaque_etag(row) if ctx.principal.is_limited else ""
    return download.file_response(ctx.request, ctx.node, row, call.query.get("download", False), etag)


def _archive(call: ApiCall) -> Response:
    request, text = call.ctx.request, call.query.get("select")
    if request.method == "POST":
        # `request.form` would keep the body in memory while it arrives, and then for the whole download.
        body, parser = read_document(request), FormDataParser(max_form_parts=request.max_form_parts)
        _, form, _ = parser.parse(io.BytesIO(body), request.mimetype, len(body), request.mimetype_params)
        if list(form) != ["select"]:
            raise errors.UsageError("the body must be a form with the one field select")
        text = form["select"]
    strings: Any = list[str]
    select = None if text is None else parse_body(text.encode("utf-8", "surrogateescape"), strings)
    return download.tar_of_selection(request, call.ctx.node, call.query.get("path", ""), select)


def _upload(call: ApiCall) -> upload.Uploaded:
    ctx = call.ctx
    if "If-Match" in ctx.request.headers or "If-None-Match" in ctx.request.headers:
        raise errors.UsageError("conditional headers are not supported here; use replace=false")
    uploaded = upload.upload(ctx.request, ctx.node, call.query["path"], ctx.role, call.query.get("replace", True))
    return uploaded._replace(cid=None) if ctx.principal.is_limited else uploaded


def _history(call: ApiCall) -> versions.History:
    query = call.query
    page = versions.list_versions(call.ctx.node, query["path"], query.get("limit", 100), query.get("after"))
    return page._replace(rows=[redact(call.ctx.node, it) for it in page.rows])


def _find(call: ApiCall) -> search.Matches:
    query = call.query
    return search.find(
        call.ctx.node, query["pattern"], query.get("path", ""), query.get("versions", False), query.get("limit", 100),
        query.get("after"),
    )


_FIND = Route(
    "GET", "find", Right.READ, _find, "a page of the names and the entries of stored directories that match",
    search.Matches,
    (
        Parameter("pattern", str, "a part of a name, or a pattern such as `*.md`", is_required=True),
        Parameter("path", str, "the folder of pins or the stored directory to search; default: all"),
        Parameter("versions", bool, "also find what later versions have changed or removed"), LIMIT, AFTER,
    ),
    admits_limited=True,
)
"""It is only about pins, which a limited access key does not see."""
_ROUTES = (
    Route(
        "GET", "folder", Right.READ, _folder, "a page of a folder of pins, a stored directory or a bucket",
        listing.Folder,
        (
            PATH, LIMIT, AFTER,
            Parameter("search", str, "only paths that contain all these words, at any depth", pattern=".{0,200}"),
            Parameter("begins", str, "only names that begin like this"),
            Parameter("removed", bool, "list the removed files that can be restored, at any depth"),
            Parameter("grouped", bool, "with `removed`: list a subfolder in place of the removed files below it"),
            Parameter(
                "order", str, f"default: name; the others need a folder of at most {listing.MAX_SORTED_ROWS} rows",
                choices=("name", *listing.ORDERS),
            ),
        ),
        headers=(("If-None-Match", "an ETag: 304 if the page has not changed"),),
    ),
    Route(
        "GET", "file", Right.READ, lambda call: redact(call.ctx.node, _file(call), is_readable=True),
        "the row of one file or stored directory", FileRow, (FILE, VERSION),
    ),
    Route(
        "GET", "content", Right.READ, _content, "the bytes of a file with its content type, sandboxed for a browser",
        "*/*", (FILE, VERSION, Parameter("download", bool, "send it as an attachment"), FRESH), other_statuses=(206,),
        headers=(("Range", "only these bytes, as `bytes=0-99`"),),
    ),
    Route(
        "PUT", "content", Right.STORE, _upload, "store a file at a path, or a tar at the path of a folder",
        upload.Uploaded, (FILE, Parameter("replace", bool, "false: 412 if it exists")),
        ("application/octet-stream", TAR), 201,
    ),
    Route("GET", "archive", Right.READ, _archive, "a folder, or a selection in it, as a tar", TAR, (PATH, SELECT)),
    Route(
        "POST", "archive", Right.READ, _archive, "the same, with a long `select` as the field of a form", TAR, (PATH,),
        ("application/x-www-form-urlencoded",),
    ),
    Route(
        "GET", "history", Right.READ, _history, "the versions of a pin, an object or a file in a stored directory",
        versions.History, (FILE, LIMIT, AFTER),
    ),
    Route(
        "POST", "delete", Right.ADMINISTER, lambda call: deletion.delete(call.ctx.node, call.body, call.is_dry_run),
        "delete files and folders, and report what can be restored", deletion.Deleted, (DRY_RUN,),
        json_body=deletion.DeleteRequest,
    ),
    Route(
        "POST", "recover", Right.STORE,
        lambda call: versions.recover(call.ctx.node, call.body, call.ctx.role, call.is_dry_run),
        "restore removed files, or make a version the current one", versions.Recovered, (DRY_RUN,),
        json_body=versions.RecoverRequest,
    ),
    Route(
        "POST", "move", Right.ADMINISTER, lambda call: move.move(call.ctx.node, call.body, call.is_dry_run),
        "rename or move files and folders, without overwriting", move.Moved, (DRY_RUN,), json_body=move.MoveRequest,
    ),
    Route(
        "GET", "metadata", Right.READ,
        lambda call: headers_and_tags.read(call.ctx.node, call.query["path"], call.query.get("version", "")),
        "an object's metadata and tags", headers_and_tags.ObjectMetadata, (FILE, VERSION),
    ),
    Route(
        "PUT", "metadata", Right.STORE,
        lambda call: headers_and_tags.set_headers(call.ctx.node, call.query["path"], call.body),
        "replace an object's metadata, as a new version", headers_and_tags.ObjectMetadata, (FILE,),
        json_body=headers_and_tags.NewMetadata,
    ),
    Route(
        "PUT", "tags", Right.STORE,
        lambda call: headers_and_tags.set_tags(
            call.ctx.node, call.query["path"], call.query.get("version", ""), call.body
        ),
        "replace an object's tags", headers_and_tags.ObjectMetadata, (FILE, VERSION),
        json_body=headers_and_tags.NewTags,
    ),
)
_OF_PINS = ("folder", "file", "content", "archive", "history", "delete", "recover", "move")
ROUTES = (*(it._replace(admits_keys=True, admits_limited=it.path in _OF_PINS) for it in _ROUTES), _FIND)
