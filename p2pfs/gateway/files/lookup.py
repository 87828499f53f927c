"""Finds what a path names: an object, a pin, or an entry of a stored directory."""

import contextlib
from typing import NamedTuple

from p2pfs import errors
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.buckets.rows import BucketInfo
from p2pfs.catalog.pins import MAX_NAME_BYTES
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.version_refs import PIN_SCHEME
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common import block_loader
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.files.file_entries import (
    BY_CID,
    FileRow,
    as_encrypted,
    entry_row,
    is_folder,
    name_in,
    object_row,
    pin_name,
    pin_row,
)
from p2pfs.pins.gateway_verbs import Scan
from p2pfs.s3_formats.error_codes import S3Error


class InBucket(NamedTuple):
    """A path in a bucket."""

    bucket: BucketInfo
    key: str


class InPin(NamedTuple):
    """A path that is a pin, or continues into a pinned directory. It need not exist there."""

    pin: FileRow
    inner: str
    """The path below the root, without a slash at either end."""


def in_bucket(node: CallerNode, path: str) -> InBucket | None:
    """Return the bucket and key of a path, or None if it is that of a pin. Raises NotFound, Forbidden.

    Afterwards, the node's replica has every write that was acknowledged before.
    """
    if not path.startswith(SCHEME) or "/" not in path.removeprefix(SCHEME):
        if node.principal.is_limited:
            raise errors.Forbidden(f"this access key reaches only buckets, whose paths begin with {SCHEME}BUCKET/")
        return None
    if node.limit:
        raise errors.Forbidden("a limited token has no buckets")
    name, key = split_name(name_in(path))
    if not key.isascii() and any("\ud800" <= char <= "\udfff" for char in key):
        raise errors.UsageError("a key must be valid UTF-8")
    if not node.checks.may_show(name_in(path)):
        raise errors.Forbidden(f"the bucket {name} does not allow this without a token; log in")
    if bucket := node.ledger.find_bucket(name):
        return InBucket(bucket, key)
    if node.browse(Scan(f"{SCHEME}{name}/", 1))[0]:  # versions without buckets allowed such names for pins
        return None
    raise errors.NotFound(f"there is no bucket {name[:63]!r}")


def removed_pin(node: CallerNode, name: str) -> FileRow | None:
    """Return the version to restore if all versions of a name are removed."""
    entries = node.browse(Scan("", 1, begins=name, is_recursive=True), state="removed")[0]
    return next((pin_row(node, name, it.pin) for it in entries if it.pin and it.key == name), None)


def in_pin(node: CallerNode, path: str) -> InPin | None:
    """Return the pin that a path is, or else the pinned directory with the longest name that contains it."""
    name = path[:-1] if is_folder(path) else name_in(path)
    if path.startswith(BY_CID):
        root, _, inner = name.removeprefix(BY_CID).partition("/")
        cid = CID.parse(root)
        size = node.resolve(root).size if cid.is_leaf and not inner else None
        row = entry_row(node, f"{BY_CID}{cid}", cid, size)._replace(kind="pin")
        return InPin(as_encrypted(f"{BY_CID}{cid}", row) if node.is_encrypted_cid(root) else row, inner)
    found, is_overlap = None, False
    for end in (it for it in range(1, min(len(name), MAX_NAME_BYTES) + 1) if name[it : it + 1] in ("", "/")):
        entries = node.browse(Scan("", 1, begins=name[:end], is_recursive=True))[0]
        if not entries:
            break  # no longer name exists either, so the work does not grow with the depth of the path
        if entries[0].pin and entries[0].key == name[:end] and name[end:] != "/":  # `a//` is not the pin `a`
            pin = pin_row(node, name[:end], entries[0].pin)
            if pin.type == "folder" or name[:end] == name_in(path):
                is_overlap, found = found is not None, InPin(pin, name[end + 1 :])
    if is_overlap:
        with contextlib.suppress(errors.NotFound):
            node.resolve(PIN_SCHEME + name)  # the node refuses a path that has two contents
    return found


def ask_others(node: CallerNode, path: str) -> bool:
    """Return whether a path that seems unused is in a pin after all. Raises Unavailable if absent members may know."""
    if not node.principal.is_limited and not path.startswith((SCHEME, BY_CID)):
        with contextlib.suppress(errors.NotFound, errors.UsageError, errors.Refused):
            return bool(node.resolve(PIN_SCHEME + (path[:-1] if is_folder(path) else name_in(path))))
    return False


def _pinned_entry(node: CallerNode, path: str) -> FileRow | None:
    place = in_pin(node, path)
    return place and entry_at(node, place)


def entry_at(node: CallerNode, place: InPin, root: CID | None = None) -> FileRow | None:
    """Return what is at a place, optionally in another version of the pin, or None."""
    if not place.inner:
        return place.pin
    root = root or place.pin.cid
    assert root is not None
    is_encrypted = place.pin.encrypted if root == place.pin.cid else node.is_encrypted_cid(str(root))
    if is_encrypted:
        return None
    segments = place.inner.encode("utf-8", "surrogateescape").split(b"/")

    def load(cid: CID) -> bytes:
        try:
            return block_loader.load(node, cid)
        except errors.NotFound as error:  # a lost directory must not look like a name that is free
            raise errors.Unavailable(str(error)) from error

    try:
        cid = dag.resolve(load, root, segments)
    except errors.NotFound:
        return None
    return entry_row(node, place.pin.path + place.inner, cid, node.resolve(str(cid)).size if cid.is_leaf else None)


def find(node: CallerNode, path: str, version: str = "") -> FileRow:
    """Return the file or stored directory at a path, or one of its versions. Raises NotFound, Forbidden."""
    row = None
    if place := in_bucket(node, path):
        if version:
            node.require_token("older versions of objects")
        node.checks.authorize("GetObject", place.bucket.name, place.key, version)
        with contextlib.suppress(S3Error):
            obj = Backend(node).object(place.bucket.name, place.key, version)
            row = object_row(place.bucket.name, obj, node.ledger.stamp_ms()) if obj.cid else None
    elif version:
        row = _pin_version(node, path, version)
    elif (row := _pinned_entry(node, path)) is None and ask_others(node, path):
        row = _pinned_entry(node, path)
    if row is None:
        raise errors.NotFound(f"there is no {'such version of ' if version else ''}{path[:200]!r}")
    return row._replace(version=version or None)


def _pin_version(node: CallerNode, path: str, version: str) -> FileRow | None:
    place = in_pin(node, path)
    if place is not None and place.inner:
        return entry_at(node, place, CID.parse(version))
    name = name_in(path) if place is None else pin_name(place.pin)
    pin = node.one_pin(name, version)
    return pin_row(node, name, pin) if pin and not (pin.until and node.principal.is_anonymous) else None
