"""Stores an uploaded file or folder at a path: as objects, as a pin, or as a new version of a pinned directory."""

import functools
import tarfile
from collections.abc import Callable, Iterator
from typing import IO, Any, NamedTuple, cast

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import Object
from p2pfs.catalog.history import NONE
from p2pfs.client.rpc.request_stream import RequestStream
from p2pfs.client.upload.changing_files import SMALL_BYTES
from p2pfs.client.upload.receipts import Stored, parse_receipt
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import check_name
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.file_names import type_by_name
from p2pfs.gateway.common.node_api.uploads import ChunkSource
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.upload_body import UploadBody, check_plain_body, expected_sha256
from p2pfs.gateway.files import lookup
from p2pfs.gateway.files.file_entries import BY_CID, UNKNOWN_TYPES, is_folder, name_in, pin_name
from p2pfs.gateway.http.conditional import ConditionFailed
from p2pfs.local.file_selection import FileSelection
from p2pfs.net.pacing.sending import Chunks
from p2pfs.pins.gateway_verbs import REPIN, RepinRequest
from p2pfs.pins.verbs import StoreOptions
from p2pfs.s3_formats.checks import check_key
from p2pfs.s3_formats.header_text import check_value


class Uploaded(NamedTuple):
    """What an upload stored."""

    path: str
    files: int
    """The number of objects, or 1."""
    size: int
    cid: CID | None
    """Null for a folder in a bucket."""
    pin: str | None = None
    """The pin that got a new version."""


def upload(request: Request, node: CallerNode, path: str, role: str, may_replace: bool) -> Uploaded:
    """Store the request's body, which is a tar if the path is that of a folder."""
    check_plain_body(request)
    if path.startswith(BY_CID) or not path or (path.startswith(SCHEME) and "/" not in path.removeprefix(SCHEME)):
        raise errors.UsageError(f"nothing can be stored as {path[:200]!r}; give a name, or {SCHEME}BUCKET/KEY")
    body = UploadBody(request.environ["wsgi.input"], expected_sha256(request, None))
    place = lookup.in_bucket(node, path)
    if place is None:
        return _into_pins(node, body, path, role, may_replace)
    backend, bucket = Backend(node), place.bucket.name
    if not is_folder(path):
        content_type = check_value("Content-Type", request.headers.get("Content-Type", ""))
        obj = _put_object(node, backend, bucket, place.key, body.chunks, content_type, may_replace)
        return Uploaded(path, 1, obj.length, CID.parse(obj.cid))
    files = size = 0

    def add(tar: tarfile.TarFile, entry: tarfile.TarInfo) -> None:
        nonlocal files, size
        key = place.key + "/".join(entry_segments(entry))
        if entry.isdir():
            return
        if not entry.isreg() or (file := tar.extractfile(entry)) is None:
            raise errors.UsageError(f"{entry.name[:200]!r} is not a file, so it cannot be an object")

        def chunks(keepalive: Callable[[], None]) -> Chunks:
            with body.keeping_alive(keepalive):
                yield from file_chunks(file)

        size += _put_object(node, backend, bucket, key, chunks, "", may_replace).length
        files += 1

    read_tar(body, add)
    return Uploaded(path, files, size, None)


def _put_object(
    node: CallerNode, backend: Backend, bucket: str, key: str, source: ChunkSource, content_type: str, may_replace: bool
) -> Object:
    def require_absent(current: Object | None) -> None:
        if current is not None:
            raise ConditionFailed(f"{SCHEME}{bucket}/{key} already exists")
        if backend.cached_bucket(bucket).versioning and backend.replaced_version(bucket, key):
            raise ConditionFailed(f"{SCHEME}{bucket}/{key} has a removed version that this would destroy")

    check_key(key)
    node.checks.authorize("PutObject", bucket, key)
    if not node.checks.may_overwrite(bucket, key):
        backend = backend.without_overwrites()
    if content_type in UNKNOWN_TYPES:
        content_type = type_by_name(key) or "application/octet-stream"
    encryption_key = sse.new_key(node, backend.cached_bucket(bucket), {})
    with backend.open_upload(bucket) as upload:
        obj = upload.write(source, Object(key, 0, 0, 0, headers={"Content-Type": content_type}), encryption_key)
        obj = obj.replace(at=node.ledger.stamp_ms())
        return backend.committing(upload).put(bucket, obj, None if may_replace else require_absent)


def _into_pins(node: CallerNode, body: UploadBody, path: str, role: str, may_replace: bool) -> Uploaded:
    def check_absent() -> None:
        if not may_replace and (found := lookup.in_pin(node, path)) and lookup.entry_at(node, found):
            raise ConditionFailed(f"{path[:200]!r} already exists")

    check_absent()
    body.check = check_absent
    place = lookup.in_pin(node, path)
    name = path[:-1] if is_folder(path) else name_in(path)
    if place is not None and place.pin.type != "folder":
        place = None
    for segment in place.inner.split("/") if place and place.inner else ():
        check_name(segment.encode("utf-8", "surrogateescape"))
    options = StoreOptions(name, role=role, author=node.author, if_version=None if may_replace else NONE)
    if place is not None:
        options = StoreOptions(pinned=False, sha256=False)
    stored = store_tar(body, node, options) if is_folder(path) else node.uploads.store_chunks(body.chunks, options)
    if place is not None:
        name = pin_name(place.pin)
        node.transport.call(REPIN, RepinRequest(name, role, changes=[(place.inner, stored.cid)], author=node.author))
    return Uploaded(path, 1, stored.size, stored.cid, name)


# --- tar -----------------------------------------------------------------------------------------------
# Stores a tar request body as a directory. The console uses this to upload a dropped folder.
#
# Nothing is unpacked to disk: entries are streamed to the node. The upload is committed only after the whole body
# arrives.

MAX_DEPTH = 512
CHUNK_BYTES = 128 * 1024
"""Files are forwarded in pieces of this size, which is what a slow client costs in memory."""


def store_tar(upload: UploadBody, node: NodeClient, options: StoreOptions) -> Stored:
    """Store a tar as a directory, with these options of STORE. Raises UsageError for an invalid tar or entry."""
    with node.uploads.open_store(options) as out, upload.keeping_alive(out.keepalive):
        out.record("DIR", b"-")
        converter = _TarConverter(out)
        read_tar(upload, converter.add)
        converter.close_dirs(0)
        out.record("END")
        return parse_receipt(out.end(), FileSelection())


def read_tar(upload: UploadBody, add: Callable[[tarfile.TarFile, tarfile.TarInfo], None]) -> None:
    """Call `add` for each entry as it arrives. Raises UsageError if the tar is invalid."""
    try:
        with tarfile.open(fileobj=cast(Any, upload), mode="r|", errorlevel=2) as tar:
            for entry in tar:
                add(tar, entry)
    except (tarfile.TarError, UnicodeError, EOFError, ValueError, OverflowError) as error:
        raise errors.UsageError(f"the body is not a complete tar archive: {error}") from None
    while upload.read(CHUNK_BYTES):
        pass  # drain the padding after the archive, which also detects a disconnect


def file_chunks(file: IO[bytes]) -> Iterator[bytes]:
    """Yield the content of an entry."""
    return iter(functools.partial(file.read, CHUNK_BYTES), b"")


def entry_segments(entry: tarfile.TarInfo) -> list[str]:
    """Return an entry's path. Raises UsageError if it leaves the folder."""
    segments = [segment for segment in entry.name.split("/") if segment not in ("", ".")]
    if ".." in segments or entry.name.startswith("/") or len(segments) > MAX_DEPTH or not (segments or entry.isdir()):
        raise errors.UsageError(f"{entry.name[:200]!r} is not inside the folder")
    return segments


class _TarConverter:
    """Converts tar entries to STORE records and tracks the current directory."""

    def __init__(self, out: RequestStream[Any]) -> None:
        self._out = out
        self._open_dirs: list[str] = []

    def add(self, tar: tarfile.TarFile, entry: tarfile.TarInfo) -> None:
        """Send an entry and any parent directories that are not open yet. A directory's entries must be contiguous."""
        segments = entry_segments(entry)
        parents = segments if entry.isdir() else segments[:-1]
        common = 0
        while common < min(len(parents), len(self._open_dirs)) and parents[common] == self._open_dirs[common]:
            common += 1
        if not entry.isdir() or common < len(parents):
            self.close_dirs(common)
        for segment in parents[common:]:
            self._out.buffer_record("DIR", _encoded(segment))
            self._open_dirs.append(segment)
        if entry.issym():
            self._out.buffer_record("LINK", _encoded(segments[-1]), body=_encoded(entry.linkname))
        elif entry.isreg():
            self._send_file(tar, entry, _encoded(segments[-1]))
        elif not entry.isdir():
            raise errors.UsageError(f"{entry.name[:200]!r} is neither file, directory nor symbolic link")

    def close_dirs(self, depth: int) -> None:
        """Close the open directories below this depth."""
        for _ in self._open_dirs[depth:]:
            self._out.buffer_record("END")
        del self._open_dirs[depth:]

    def _send_file(self, tar: tarfile.TarFile, entry: tarfile.TarInfo, name: bytes) -> None:
        file = tar.extractfile(entry)
        assert file is not None
        if entry.size <= SMALL_BYTES:
            self._out.buffer_record("SMALL", name, body=file.read())
            return
        self._out.record("FILE", name)
        for chunk in file_chunks(file):
            self._out.record("PART", body=chunk)
        self._out.record("END")


def _encoded(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")
