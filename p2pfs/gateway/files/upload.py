"""Stores an uploaded file or folder at a path: as objects, as a pin, or as a new version of a pinned directory."""

from __future__ import annotations

import tarfile
from collections.abc import Callable
from typing import NamedTuple

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import Object
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import check_name
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.error_status import ConditionFailed
from p2pfs.gateway.common.file_names import type_by_name
from p2pfs.gateway.common.node_api.uploads import ChunkSource
from p2pfs.gateway.common.tar_upload import entry_segments, file_chunks, read_tar, store_tar
from p2pfs.gateway.common.upload_body import Upload, check_plain_body, expected_sha256
from p2pfs.gateway.files import lookup
from p2pfs.gateway.files.file_rows import BY_CID, UNKNOWN_TYPES, is_folder, name_in, pin_name
from p2pfs.net.pacing.sending import Chunks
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
    body = Upload(request.environ["wsgi.input"], expected_sha256(request, None))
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


def _into_pins(node: CallerNode, body: Upload, path: str, role: str, may_replace: bool) -> Uploaded:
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
    options = {"name": name, "role": role} if place is None else {"pinned": False, "sha256": False}
    stored = store_tar(body, node, options) if is_folder(path) else node.uploads.store_chunks(body.chunks, options)
    if place is not None:
        name = pin_name(place.pin)
        node.catalog.repin(name, role, changes=[(place.inner, str(stored.cid))])
    return Uploaded(path, 1, stored.size, stored.cid, name)
