"""Reads and changes the metadata and the tags of an object, by the rules of S3."""

import contextlib
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import urlencode

from p2pfs import errors
from p2pfs.buckets import encryption
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files import lookup
from p2pfs.gateway.files.object_copy import NEEDS_CUSTOMER_KEY, ObjectCopy
from p2pfs.gateway.http.conditional import check_revision, revision_of
from p2pfs.gateway.s3.handlers.put_object import MAX_OBJECT_TAGS, stored_headers, user_metadata
from p2pfs.s3_formats.header_text import META, STORED_HEADERS, check_value
from p2pfs.s3_formats.website_config import REDIRECT_LOCATION
from p2pfs.s3_formats.xml_documents import check_tags


class ObjectMetadata(NamedTuple):
    """The metadata and the tags of an object."""

    headers: dict[str, str] | None
    """Content-Type and the like, and `x-amz-meta-*`. Null with SSE-C, where S3 shows them only with the key."""
    tags: dict[str, str] | None
    """Null if the caller may not read them."""
    revision: str
    """A change must repeat it, and gets 412 if the object is no longer the same."""


class NewMetadata(NamedTuple):
    """All metadata that an object is to have."""

    headers: dict[str, str]
    revision: str


class NewTags(NamedTuple):
    """All tags that an object is to have."""

    tags: dict[str, str]
    revision: str


def read(node: CallerNode, path: str, version: str) -> ObjectMetadata:
    """Describe a version of an object, by default the current one."""
    return _describe(node, *_find(node, path, version), version)


def set_tags(node: CallerNode, path: str, version: str, new: NewTags) -> ObjectMetadata:
    """Replace a version's tags in place."""
    bucket, old = _find(node, path, version)
    tags = check_tags(list(new.tags.items()), MAX_OBJECT_TAGS)

    def update(current: Object) -> Object:
        node.checks.authorize("PutObjectTagging", bucket, old.key, version, {"x-amz-tagging": urlencode(tags)})
        check_revision(new.revision, _describe(node, bucket, current, version).revision, "the object")
        return current.replace(tags=tags)

    backend = Backend(node).for_operation("PutObjectTagging")
    return _describe(node, bucket, backend.update_metadata(bucket, old.key, version, update), version)


def set_headers(node: CallerNode, path: str, new: NewMetadata) -> ObjectMetadata:
    """Replace the metadata by copying the object onto itself, since that of a version never changes."""
    bucket, old = _find(node, path, "")
    if encryption.is_customer(old.encryption):
        raise errors.Refused(f"{path[:200]!r} {NEEDS_CUSTOMER_KEY}")
    if not node.checks.may_overwrite(bucket, old.key):
        raise errors.Forbidden(f"this access key has the role {node.principal.role}, which cannot change an object")
    headers = _as_received(new.headers, old)
    changed = old.replace(headers=stored_headers(headers), meta=user_metadata(headers))
    backend, copy = Backend(node).for_operation("CopyObject"), ObjectCopy(bucket, changed, bucket, old.key, old.acl)
    copy.authorize(node, backend)
    check_revision(new.revision, _describe(node, bucket, old).revision, "the object")
    if changed != old:
        changed = copy.replace(node, backend, old)
    return _describe(node, bucket, changed)


def _find(node: CallerNode, path: str, version: str) -> tuple[str, Object]:
    node.require_token("metadata and tags")
    if (place := lookup.in_bucket(node, path)) is None or not place.key:
        raise errors.UsageError("only objects in buckets have metadata and tags")
    node.checks.authorize("GetObject", place.bucket.name, place.key, version)
    obj = Backend(node).object(place.bucket.name, place.key, version)
    if not obj.cid:
        raise errors.NotFound("this version is a delete marker")
    return place.bucket.name, obj


def _describe(node: CallerNode, bucket: str, obj: Object, version: str = "") -> ObjectMetadata:
    is_hidden = encryption.is_customer(obj.encryption)
    headers = None if is_hidden else {name: _as_text(value) for name, value in _headers_of(obj).items()}
    tags = obj.tags if node.checks.may("GetObjectTagging", bucket, obj.key, version) else None
    return ObjectMetadata(headers, tags, revision_of(obj.id, obj.etag, headers, tags))


def _headers_of(obj: Object) -> dict[str, str]:
    return obj.headers | {META + name: value for name, value in obj.meta.items()}


def _as_text(stored: str) -> str:
    """The bytes of a header are stored as Latin-1, and usually mean UTF-8."""
    with contextlib.suppress(UnicodeError):
        return stored.encode("latin-1").decode()
    return stored


def _as_received(texts: Mapping[str, str], old: Object) -> dict[str, str]:
    """Return the headers as an S3 request would carry them. A value that was not edited keeps its bytes."""
    unedited = {(name.lower(), _as_text(value)): value for name, value in _headers_of(old).items()}
    headers = {}
    for given, text in texts.items():
        name = given.lower()
        if name not in (*STORED_HEADERS, REDIRECT_LOCATION) and not (name.startswith(META) and name != META):
            known = ", ".join((*STORED_HEADERS.values(), REDIRECT_LOCATION))
            raise errors.UsageError(f"{given[:80]!r} is not metadata; use {META}NAME, or one of {known}")
        if name in headers:
            raise errors.UsageError(f"{given[:80]!r} is given twice")
        try:
            value = text.strip(" \t").encode().decode("latin-1")
        except UnicodeError:
            raise errors.UsageError(f"the value of {given[:80]!r} is not valid Unicode") from None
        headers[name] = unedited.get((name, text)) or check_value(name, value)
    return headers
