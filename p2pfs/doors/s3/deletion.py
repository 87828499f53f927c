"""DeleteObject and DeleteObjects."""

from __future__ import annotations

from typing import Any

from p2pfs import errors
from p2pfs.core.rights import Right
from p2pfs.doors.s3 import access, locking
from p2pfs.doors.s3.asking import Asked
from p2pfs.doors.s3.conditions import Wanted
from p2pfs.doors.s3.documents import read_delete
from p2pfs.doors.s3.objects import answer, version_header
from p2pfs.doors.s3.refusals import S3Error
from p2pfs.doors.s3.responses import Response
from p2pfs.doors.s3.rows import Object


def delete(asked: Asked) -> Response:
    """DeleteObject."""
    names = ("if-match", "x-amz-if-match-size", "x-amz-if-match-last-modified-time")
    wanted = Wanted(*(asked.headers.get(name, "") for name in names))
    mark, is_mark = remove(asked, asked.key, asked.query.get("versionId", ""), wanted)
    headers = {} if mark is None else version_header(mark)
    if is_mark:
        headers["x-amz-delete-marker"] = "true"
    return Response(status=204, headers=headers)


def remove(asked: Asked, key: str, version_id: str, wanted: Wanted) -> tuple[Object | None, bool]:
    """Remove a key or one version; the version or mark that this is about, and whether it is a mark."""
    shelves = asked.shelves
    if version_id:
        gone = shelves.delete_version(asked.bucket, key, version_id, wanted, ends_governance(asked))
        return gone, gone is not None and not gone.cid
    mark = shelves.delete(asked.bucket, key, wanted)
    return mark, mark is not None


def ends_governance(asked: Asked) -> bool:
    """Does the client want to end locks before their time, as far as it may?"""
    return asked.headers.get(locking.BYPASS, "").lower() == "true" and asked.may(Right.ADMINISTER)


def delete_many(asked: Asked) -> Response:
    """DeleteObjects: each on its own."""
    access.need_some(asked, Right.STORE)
    deletion = read_delete(asked.document())
    told: list[tuple[str, Any]] = []
    for doomed in deletion.objects:
        wanted = Wanted(doomed.etag, doomed.size, doomed.last_modified)
        try:
            access.need(asked, Right.STORE, "DeleteObject", asked.bucket, doomed.key, doomed.version_id)
            mark, is_mark = remove(asked, doomed.key, doomed.version_id, wanted)
        except S3Error as error:
            told.append(("Error", [("Key", doomed.key), ("VersionId", doomed.version_id or None),
                                   ("Code", error.code), ("Message", error.message)]))
            continue
        except errors.P2pfsError as error:
            told.append(("Error", [("Key", doomed.key), ("Code", "InternalError"), ("Message", str(error))]))
            continue
        if not deletion.is_quiet:
            told.append(("Deleted", [
                ("Key", doomed.key), ("VersionId", doomed.version_id or None),
                ("DeleteMarker", True if is_mark else None),
                ("DeleteMarkerVersionId", mark.version_id if is_mark and mark is not None else None),
            ]))
    return answer("DeleteResult", told)
