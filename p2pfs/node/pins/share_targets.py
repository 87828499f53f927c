"""Turns a REF into the target of a share link, and finds a visitor's path inside a target.

A target records which pin or bucket the REF meant. It is never resolved as a REF again, because names that are stored
later could give that REF another meaning.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Sequence
from typing import Any

from p2pfs import errors
from p2pfs.buckets.encryption import is_customer
from p2pfs.buckets.names import SCHEME, is_utf8, split_name
from p2pfs.buckets.rows import OBJECT, object_of
from p2pfs.catalog.pin_notes import PinNotes
from p2pfs.catalog.pins import Pin
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.formats.source_notes import SourceNotes, covers
from p2pfs.ledger.rows import RowKey, prefix_end
from p2pfs.node.pins.resolve_ref import ResolvedRef, Resolver
from p2pfs.node.services import Services
from p2pfs.shares.share_links import BUCKET, CONTENT, NAMES, PIN, Target, no_such_file

Found = dict[str, Any]
"""A file, a stored directory, or a folder of pins or objects, in the fields of `gateway.share.link_lookup.Opened`."""


def target_of(services: Services, ref: str) -> Target:
    """Return the target that a REF means now. Raises NotFound, and UsageError if it cannot be shared."""
    if not ref.removeprefix(SCHEME).strip("/"):
        raise errors.UsageError("name a file, a folder or a bucket; one link cannot open everything")
    try:
        resolved = Resolver(services).find(ref)
    except (errors.NotFound, errors.Unavailable):
        if folder := _folder_target(services, ref):
            return folder
        raise
    if resolved.row_key is not None:
        return _object_target(services, ref, resolved.row_key)
    kind = services.reader.entry(resolved.cid)["type"]
    if kind == "file" and ref.endswith("/") and (folder := _folder_target(services, ref)):
        return folder
    if kind not in ("file", "directory"):
        raise errors.UsageError(f"{ref!r} is a {kind}; only files and folders can be shared")
    return _stored_target(services, ref, resolved, kind == "directory")


def _stored_target(services: Services, ref: str, resolved: ResolvedRef, is_folder: bool) -> Target:
    names = [name.decode("utf-8", "surrogateescape") for name in resolved.path]
    path = "/".join([*names, ""] if is_folder else names)
    name, root = ref, resolved.trail[0]
    for _ in names:
        name = name.rstrip("/").rpartition("/")[0]
    for candidate in () if begins_with_cid(ref) else (name, name.rstrip("/")):
        if (pin := _pin(services, candidate)) and pin.cid == root:
            return Target(PIN, candidate, path, is_folder)
    if _pin_of(services, root) is None:
        raise errors.UsageError(f"no pin has the CID {root}; give its name, or a pin's CID and the path inside it")
    return Target(CONTENT, str(root), path, is_folder)


def _object_target(services: Services, ref: str, row_key: RowKey) -> Target:
    bucket, key = split_name(ref)
    if row_key != RowKey(OBJECT, bucket, key):
        raise errors.UsageError("a link shows the newest version of an object; copy this version to a name of its own")
    target = Target(BUCKET, bucket, key, key.endswith("/"), services.objects.bucket(bucket).at)
    try:
        _in_bucket(services, target, key)
    except errors.NotFound:
        raise errors.UsageError(f"{ref!r} is encrypted with a key of its S3 client, which a link lacks") from None
    return target


def _folder_target(services: Services, ref: str) -> Target | None:
    """Return the folder of pin names or of a bucket that has this name, if any."""
    prefix = ref.removesuffix("/") + "/"
    if not ref.startswith(SCHEME) and _has_pins(services, prefix):
        return Target(NAMES, prefix, "", True)
    bucket, key = split_name(prefix)
    if not services.objects.has_bucket(bucket) or (key and not _has_objects(services, bucket, key)):
        return None
    return Target(BUCKET, bucket, key, True, services.objects.bucket(bucket).at)


def find(services: Services, target: Target, path: str) -> Found:
    """Return what is at a path below a target. Raises Unavailable, and NotFound, whose text names nothing."""
    if not target.is_folder and path not in ("", target.name):
        raise no_such_file()
    path = path if target.is_folder else ""
    try:
        found = _find(services, target, target.path + path)
    except (errors.NotFound, errors.UsageError):
        raise no_such_file() from None
    # A link to a file must not open a folder that takes its name, nor the reverse.
    is_file = "size" in found
    if is_file == target.is_folder if not path else is_file and path.endswith("/"):
        raise no_such_file()
    return found


def is_gone(services: Services, target: Target) -> bool:
    """Return whether this node's catalog has nothing for a target among the pins."""
    if target.source == NAMES:
        return not _has_pins(services, target.root)
    if _pin_in(services, target) is None:
        return True
    try:
        find(services, target, "")
    except errors.P2pfsError as error:  # a directory that cannot be read now may still have the file
        return isinstance(error, errors.NotFound)
    return False


def _pin_in(services: Services, target: Target) -> Pin | None:
    return _pin_of(services, CID.parse(target.root)) if target.source == CONTENT else _pin(services, target.root)


def _find(services: Services, target: Target, path: str) -> Found:
    if target.source == BUCKET:
        return _in_bucket(services, target, path)
    if target.source == NAMES:
        return _among_names(services, target.root, path)
    if (pin := _pin_in(services, target)) is None:
        services.anti_entropy.require_witnesses(services.config.cluster.write_quorum)
        raise no_such_file()
    return _below(services, pin, path.split("/"))


def _below(services: Services, pin: Pin, names: Sequence[str]) -> Found:
    path = [name.encode("utf-8", "surrogateescape") for name in names if name]
    services.stripes.loader.reads.note_read(pin.cid)
    cid = dag.resolve_all(services.fetcher.branch, pin.cid, path)[-1]
    entry = services.reader.entry(cid)
    if entry["type"] not in ("file", "directory"):
        raise no_such_file()
    is_private = covers(_private_paths(pin.notes), "/".join(filter(None, names)))
    found = {"cid": str(cid), "pinned": pin.created, "is_private": is_private}
    return found | ({"size": entry["size"]} if entry["type"] == "file" else {})


@functools.lru_cache(16)  # a download asks for each file
def _private_paths(notes: PinNotes | None) -> frozenset[str]:
    with contextlib.suppress(errors.Malformed):  # they are encrypted, and so is all that the link gives
        return frozenset(SourceNotes.decode(notes.data).private if notes else ())
    return frozenset()


def _among_names(services: Services, prefix: str, path: str) -> Found:
    """As in a REF, the longest name wins. But a name shorter than the prefix is outside the link."""
    names = path.split("/")
    folder = (prefix + path).removesuffix("/") + "/"
    is_folder = _has_pins(services, folder)
    if is_folder and not names[-1]:
        return {"prefix": folder}
    for count in range(len(names) if path else 0, 0, -1):
        if pin := _pin(services, prefix + "/".join(names[:count])):
            try:
                return _below(services, pin, names[count:])
            except errors.NotFound:
                break
    if not is_folder:
        services.anti_entropy.require_witnesses(services.config.cluster.write_quorum)
        raise no_such_file()
    return {"prefix": folder}


def _in_bucket(services: Services, target: Target, key: str) -> Found:
    bucket = target.root
    if not is_utf8(key) or services.objects.bucket(bucket).at != target.bucket_created_ms:
        raise no_such_file()
    if key and not key.endswith("/"):
        row = services.raft_node.read(lambda reader: reader.row(RowKey(OBJECT, bucket, key)))
        if row is not None and not is_customer((obj := object_of(row)).encryption):
            services.stripes.loader.reads.note_rows([row.value])
            return {"cid": obj.cid, "size": obj.length, "object": row.value, "is_private": obj.is_private}
        key += "/"
    if not target.is_folder or (key != target.path and not _has_objects(services, bucket, key)):
        raise no_such_file()
    return {"prefix": f"{SCHEME}{bucket}/{key}", "is_bucket": True}


def _has_objects(services: Services, bucket: str, prefix: str) -> bool:
    first = RowKey(OBJECT, bucket, prefix)
    return is_utf8(prefix) and services.raft_node.read(
        lambda reader: bool(reader.row(first) or reader.after(first, 1, prefix_end(prefix)))
    )


def _has_pins(services: Services, prefix: str) -> bool:
    catalog = services.replicated_catalog
    return bool(catalog.run(catalog.catalog.names_with_prefix, prefix, 1))


def _pin(services: Services, name: str) -> Pin | None:
    catalog = services.replicated_catalog
    return catalog.run(catalog.catalog.find_name, name)


def _pin_of(services: Services, cid: CID) -> Pin | None:
    catalog = services.replicated_catalog
    return next(iter(catalog.run(catalog.catalog.find_cid, cid)), None)
