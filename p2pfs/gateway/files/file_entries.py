"""The one row shape of pins, objects and directory entries, the paths that name them, and what a limited key sees.

A folder's path is empty or ends with a slash. `s3://BUCKET/KEY` is an object, and `ipfs://CID[/path]` is content by its
CID. Any other path is a pin's name, which may continue into the pinned directory. Paths are literal: `..` is a name.
"""

import contextlib
from functools import partial
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets import encryption, object_lock
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.buckets.rows import Object
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.cid import CID, DAG_PB
from p2pfs.gateway.buckets.encrypted_content import content_of
from p2pfs.gateway.common import block_loader, file_names
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.file_names import type_by_name
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.pins.verbs import ListedPin

BY_CID = "ipfs://"
FILE_MARK = "\0"
"""Ends the path of a file whose own name ends with a slash, which would otherwise mean the whole folder."""
UNKNOWN_TYPES = ("", "application/octet-stream", "binary/octet-stream", "application/x-www-form-urlencoded")
"""The content types that clients send when they know none."""


class FileRow(NamedTuple):
    """A file or a folder."""

    name: str
    """Relative to the listed folder."""
    path: str
    """Names it in other requests. That of a folder ends with a slash, unless it is removed."""
    type: str
    """`file`, `folder` or `symlink`."""
    kind: str
    """`bucket`, `object`, `pin`, `entry` of a stored directory, or `prefix`: a folder that is only part of names."""
    size: int | None = None
    modified: float | None = None
    """Unix time in seconds."""
    cid: CID | None = None
    versions: int | None = None
    """The number of versions of a pin or an object. Counting stops at 1000."""
    version: str | None = None
    """Names this version in other requests."""
    content_type: str | None = None
    content_encoding: str | None = None
    objects: int | None = None
    """The number of objects in a bucket."""
    encrypted: bool = False
    """Whether only a client has its key: an object with SSE-C, or a pin that a client has encrypted."""
    locked: bool = False
    """Whether object lock protects this version."""
    removed: bool = False
    until: float | None = None
    """For a removed pin, the Unix time until which it can be restored."""
    author: str | None = None
    """Who has stored this version of a pin."""
    tags: tuple[str, ...] = ()
    forked: bool = False
    """Whether the next version was stored without knowledge of this one."""
    encryption: str | None = None
    """For an encrypted object, `AES256`, `aws:kms` or `SSE-C`; for a pin, `client`. `cid` then gives the ciphertext."""
    change: str | None = None
    """In the history of an entry: `added`, `changed` or `removed`."""


class EncryptedRow(FileRow):
    """The row of an object whose key the cluster holds. The object is no field, so responses omit its wrapped key."""

    obj: Object

    def _replace(self, /, **changes: Any) -> EncryptedRow:
        return self.of(super()._replace(**changes), self.obj)

    @classmethod
    def of(cls, row: FileRow, obj: Object) -> EncryptedRow:
        """Attach an object to its row."""
        result = cls(*row)
        result.obj = obj
        return result

    def content(self, node: NodeClient) -> EncryptedContent:
        """Return the content with its key."""
        return content_of(self.obj, node.master_keys.unwrap(self.obj.encryption))


def is_folder(path: str) -> bool:
    """Return whether a path names a folder."""
    return not path or path.endswith("/")


def file_path(name: str) -> str:
    """Return the path of the file with this full name."""
    return name + FILE_MARK if name.rstrip(FILE_MARK).endswith("/") else name


def name_in(path: str) -> str:
    """Return the full name in a file's path. The inverse of `file_path`."""
    return path.removesuffix(FILE_MARK) if path.rstrip(FILE_MARK).endswith("/") else path


def last_segment(path: str) -> str:
    """Return the name of a file or folder without those of its parents."""
    return name_in(path).rstrip("/").rpartition("/")[2] or "/"


def relative_to(folder: str, row: FileRow) -> FileRow:
    """Return the row with its name relative to a folder that contains it."""
    return row._replace(name=name_in(row.path)[len(folder) :].removesuffix("/") or "/")


def pin_name(row: FileRow) -> str:
    """Return the name of a row's pin; empty if it is unnamed."""
    if row.path.startswith(BY_CID):
        return ""
    return row.path[:-1] if row.path.endswith("/") else name_in(row.path)


def object_row(bucket: str, obj: Object, now_ms: int) -> FileRow:
    """Return the row of an object's version, or of a delete marker."""
    path, stored_type = file_path(f"{SCHEME}{bucket}/{obj.key}"), obj.headers.get("Content-Type", "")
    row = FileRow(
        last_segment(path), path, "file", "object", obj.length, obj.at / 1000, CID.parse(obj.cid) if obj.cid else None,
        content_type=file_names.type_by_name(obj.key) if stored_type in UNKNOWN_TYPES else stored_type,
        content_encoding=obj.headers.get("Content-Encoding"), encrypted=encryption.is_customer(obj.encryption),
        locked=object_lock.is_locked(obj.lock, now_ms), removed=not obj.cid,
        encryption=encryption.mode(obj.encryption) if obj.encryption else None,
    )
    return EncryptedRow.of(row, obj) if encryption.is_managed(obj.encryption) else row


def pin_row(node: NodeClient, name: str, pin: ListedPin) -> FileRow:
    """Return the row of a pin."""
    cid, is_removed = pin.cid, pin.until is not None
    path = name or f"{BY_CID}{cid}"
    row = FileRow(
        "", "", "", "pin", pin.size, pin.created, cid, pin.versions, (pin.version or str(cid)) if is_removed else None,
        removed=is_removed, until=pin.until, author=pin.author, tags=pin.tags, forked=pin.is_forked,
    )
    if pin.encrypted:
        return as_encrypted(path, row)
    # A node that has just joined may lack the root, and then gives no type.
    return _typed(path, pin.type or ("file" if pin.sha256 else _describe(node, cid, None).type), row)


def as_encrypted(name: str, row: FileRow) -> FileRow:
    """Return the row of a pin that a client has encrypted. Even a directory is a file, so that nothing enters it."""
    return _typed(name, "file", row._replace(encrypted=True, encryption="client"))


def entry_row(node: NodeClient, name: str, cid: CID, leaf_size: int | None) -> FileRow:
    """Return the row of a directory's entry. `leaf_size` is its size if it is a single block."""
    kind, size, _, mtime = _describe(node, cid, leaf_size)
    return _typed(name, kind, FileRow("", "", "", "entry", size, mtime[0] if mtime else None, cid))


def described_row(name: str, kind: str | None, size: int | None, cid: CID | None) -> FileRow:
    """Like `entry_row`, for an entry that the node has described already."""
    return _typed(name, kind, FileRow("", "", "", "entry", size, None, cid))


def _typed(name: str, kind: str | None, row: FileRow) -> FileRow:
    if kind == "directory":
        return row._replace(name=last_segment(name), path=file_path(name) if row.removed else f"{name}/", type="folder")
    return row._replace(
        name=last_segment(name), path=file_path(name), type=kind or "file", content_type=file_names.type_by_name(name)
    )


def _describe(node: NodeClient, cid: CID, leaf_size: int | None) -> dag.Description:
    """Return what a branch says about itself. A lost block gives nothing, so that the rest can still be listed."""
    if cid.codec == DAG_PB:
        with contextlib.suppress(errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed):
            return dag.describe(cid, branch.fetch(partial(block_loader.load, node), cid))
    return dag.Description("", leaf_size if cid.is_leaf else None)


def redact(node: CallerNode, row: FileRow, is_readable: bool = False) -> FileRow:
    """Remove what S3 would not tell a limited access key. `is_readable` says that GetObject has been authorized.

    The CID would open the content wherever anonymous clients may read. An ordinary row needs no further check.
    """
    if not node.principal.is_limited or row.kind != "object":
        return row
    bucket, key = split_name(name_in(row.path))

    def may(*actions: str) -> bool:
        return all(node.checks.may(action, bucket, key, row.version or "") for action in actions)

    if not is_readable:
        row = row._replace(content_type=type_by_name(key), content_encoding=None)
        if row.encryption and not may("GetObject"):
            row = row._replace(encrypted=False, encryption=None)
    has_history = (row.versions or 0) > 1 and node.checks.may_list_all("ListBucketVersions", bucket, key)
    return row._replace(
        cid=None, versions=row.versions if has_history else None,
        locked=row.locked and may("GetObjectRetention", "GetObjectLegalHold"),
    )
