"""Removes from rows what S3 would not tell a limited access key."""

from __future__ import annotations

from p2pfs.core.buckets.names import split_name
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.gateway.common.file_names import type_by_name
from p2pfs.gateway.files.file_rows import FileRow, name_in


def redact(node: CallerNode, row: FileRow, is_readable: bool = False) -> FileRow:
    """Return the row as the caller may see it. `is_readable` says that GetObject has been authorized.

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
