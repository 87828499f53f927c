"""Serves a file for a preview or a download, and streams a selection as one tar archive in constant memory."""

import re
import tarfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain

from werkzeug.wrappers import Request, Response

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.formats.ipld.directory import DirEntry
from p2pfs.gateway.common import block_loader, file_names, tar_response
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.file_response import add_sandbox, respond
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.tar_response import Piece, TarPath
from p2pfs.gateway.files import lookup, selection
from p2pfs.gateway.files.entry_sources import all_rows
from p2pfs.gateway.files.file_entries import BY_CID, EncryptedRow, FileRow, is_folder, last_segment, name_in
from p2pfs.gateway.http.conditional import (
    Validators,
    is_not_modified,
)
from p2pfs.gateway.http.streaming import CompositeBody
from p2pfs.shares.share_transfer import version_of

_LACKS_CHARSET = re.compile(r"text/(?!html|xml|.*charset=).*[^;\s]", re.IGNORECASE)
"""Browsers and S3 clients upload text so. HTML and XML name their encoding themselves."""

NOTE = "NOT-INCLUDED.txt"
MAX_NOTED = 1000


def file_response(request: Request, node: NodeClient, row: FileRow, is_download: bool, etag: str = "") -> Response:
    """Respond with a sandboxed file or ranges of it; `etag` replaces its CID. Raises UsageError, Refused."""
    if row.type != "file" or row.cid is None:
        raise errors.UsageError(f"{row.path[:200]!r} is a {row.type}, not a file; it can be downloaded as an archive")
    if row.encryption == "client":
        raise errors.Encrypted.by_client(row.path)
    if row.encrypted:
        raise errors.Refused(f"{row.path[:200]!r} is encrypted with SSE-C; read it through S3 with its key")
    if "Service-Worker" in request.headers:
        raise errors.UsageError("a service worker for this path would also control other content")
    cid, etag = row.cid, etag or str(row.cid)
    size = row.size if row.size is not None else node.resolve(str(cid)).size or 0
    read = partial(node.read_plain, row.content(node)) if isinstance(row, EncryptedRow) else partial(node.read, cid)

    def sniff[Guess](judge: Callable[[bytes, bool], Guess]) -> Guess:
        try:
            head = b"".join(read(0, file_names.SNIFF_BYTES))
        except (errors.NotFound, errors.Corrupt) as error:  # a 404 would say that the file was removed
            raise errors.Unavailable(f"the content cannot be read at the moment: {error}") from None
        return judge(head, size <= file_names.SNIFF_BYTES)

    is_cached = is_not_modified(request.headers, Validators(etag))
    stored, encoding = row.content_type or "", "" if is_download else row.content_encoding or ""
    is_shown = not (is_cached or is_download or encoding or "Range" in request.headers)
    if is_shown and _LACKS_CHARSET.fullmatch(stored) and sniff(file_names.is_utf8_text):
        stored += "; charset=utf-8"  # otherwise a browser assumes a legacy encoding
    content_type = stored or partial(sniff, file_names.type_by_content)
    response = Response(status=304) if is_cached else respond(request, read, size, content_type, etag, encoding)
    response.set_etag(etag)
    return sandboxed(response, "attachment" if is_download else "inline", last_segment(row.path))


def opaque_etag(row: FileRow) -> str:
    """Return an ETag that hides the CID."""
    return version_of(row.cid)


def sandboxed(response: Response, disposition: str, name: str) -> Response:
    """Add the headers that all stored content gets."""
    add_sandbox(response)
    response.headers.update({
        "Cache-Control": "private, no-cache", "Content-Disposition": file_names.disposition(disposition, name),
    })
    return response


def tar_of_selection(request: Request, node: CallerNode, folder: str, select: Sequence[str] | None = None) -> Response:
    """Respond with an archive of a folder, or of the paths in it that end with `select`. Raises NotFound."""
    if not is_folder(folder):
        raise errors.UsageError(f"the path of a folder ends with a slash, unlike {folder[:200]!r}")
    names = [""] if select is None else select[: selection.MAX_PATHS + 1]  # each gets a copy of the folder's path
    paths = selection.outermost([folder + it for it in names])
    if folder and any(path.startswith((SCHEME, BY_CID)) != folder.startswith((SCHEME, BY_CID)) for path in paths):
        raise errors.UsageError(f"the selection is not inside {folder[:200]!r}")
    for path in paths:  # afterwards, an error can only abort the download
        if (place := lookup.in_bucket(node, path)) and is_folder(path):
            node.checks.authorize_listing("ListBucket", place.bucket.name, place.key)
        else:
            rows, following = selection.expand(node, path)("", 1)
            if not rows and following is None:
                lookup.ask_others(node, path)
                raise errors.NotFound(f"there is no {path[:200]!r}")
    top = last_segment(folder).strip("/.") or "files"
    rows_found = chain.from_iterable(all_rows(selection.expand(node, path)) for path in paths)
    name = last_segment(paths[0]) if len(paths) == 1 else top
    return tar_of_rows(request, node, rows_found, folder, f"{top}/" if folder in paths else "", name)


def tar_of_rows(
    request: Request, node: CallerNode, rows: Iterator[FileRow], folder: str, top: str, name: str
) -> Response:
    """Respond with the archive `name` of these rows, in whose paths `top` replaces `folder`."""
    pieces = block_loader.batched(node, _tar_pieces(node, rows, folder, top))
    body = CompositeBody(pieces, is_chunked=request.environ["SERVER_PROTOCOL"] != "HTTP/1.0")
    response = Response(body, content_type="application/x-tar", direct_passthrough=True)
    return sandboxed(response, "attachment", f"{name}.tar")


def _tar_pieces(node: CallerNode, rows: Iterator[FileRow], folder: str, top: str) -> Iterator[Piece]:
    links: set[TarPath] = set()
    notes: list[str] = []
    omitted, taken = 0, set()
    for row in rows:
        name = name_in(row.path)[len(folder) :]
        name = top + (name if folder else name.removeprefix(SCHEME).removeprefix(BY_CID))
        if (first := name.partition("/")[0]).lstrip("_") == NOTE:
            taken.add(first)
        if reason := _denial(node, row) or _obstacle(row, name):
            omitted += 1
            notes += [f"{file_names.display_name(name)}: {reason}\n"] if omitted <= MAX_NOTED else []
        elif row.type == "file" and name.endswith("/"):  # an S3 client's mark for a folder
            yield partial(tar_response.generated_entry, name, tarfile.DIRTYPE)
        elif isinstance(row, EncryptedRow):
            yield from tar_response.decrypted_pieces(node, name.encode(), row.content(node), int(row.modified or 0))
        elif row.cid is not None:
            entry = DirEntry(name.strip("/").encode("utf-8", "surrogateescape"), row.cid, row.size or 0)
            yield from tar_response.tree_pieces(node, entry, links, int(row.modified or 0))
    if omitted:
        notes += [f"and {omitted - MAX_NOTED} more\n"] if omitted > MAX_NOTED else []
        note = "_" + max(taken, key=len) if NOTE in taken else NOTE  # it must not replace a stored file
        yield partial(tar_response.generated_entry, note, tarfile.REGTYPE, "".join(notes).encode())
    yield partial(bytes, tar_response.END_OF_ARCHIVE)


def _denial(node: CallerNode, row: FileRow) -> str:
    if row.kind == "object" and not node.checks.may("GetObject", *split_name(name_in(row.path))):
        return "your access key may not read it"
    return ""


def _obstacle(row: FileRow, name: str) -> str:
    """Return why a file cannot be in an archive, or an empty string."""
    segments = name.removesuffix("/").split("/")
    if row.encrypted:
        return "a client has encrypted it" if row.encryption == "client" else "it is encrypted with SSE-C"
    is_file_with_slash = row.type != "folder" and name.endswith("/") and bool(row.size)
    if is_file_with_slash or "\0" in name or not {"", ".", ".."}.isdisjoint(segments):
        return "its name is not a valid path"
    return ""
