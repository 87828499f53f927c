"""Handlers for DeleteObject and DeleteObjects."""

from typing import Any

from p2pfs import errors
from p2pfs.gateway.buckets.batch_deletion import DeleteOp, Outcome, delete_all
from p2pfs.gateway.buckets.preconditions import DeleteConditions
from p2pfs.gateway.s3 import authorization
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response, version_header, xml_response
from p2pfs.protocol.rights import Right
from p2pfs.s3_formats.checks import check_key
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import ObjectIdentifier, read_delete


def delete(request: S3Request) -> S3Response:
    """Handle DeleteObject."""
    names = ("if-match", "x-amz-if-match-size", "x-amz-if-match-last-modified-time")
    conditions = DeleteConditions(*(request.headers.get(name, "") for name in names))
    op = _make_op(request, request.key, request.query.get("versionId", ""), conditions)
    deleted = op.apply(request.backend, request.bucket)
    headers = {} if deleted is None else version_header(deleted)
    if deleted is not None and not deleted.cid:
        headers["x-amz-delete-marker"] = "true"
    return S3Response(status=204, headers=headers)


def _make_op(request: S3Request, key: str, version_id: str, conditions: DeleteConditions) -> DeleteOp:
    return DeleteOp(
        key, version_id, conditions, bool(version_id) and authorization.may_bypass_governance(request, key, version_id)
    )


def delete_many(request: S3Request) -> S3Response:
    """Handle DeleteObjects. Each entry is authorized separately, and succeeds or fails on its own."""
    authorization.precheck(request, Right.STORE)
    deletion = read_delete(request.document())
    ops: dict[int, DeleteOp] = {}
    outcomes: dict[int, Outcome] = {}
    for index, entry in enumerate(deletion.objects):
        try:
            authorization.authorize(
                request, Right.STORE, "DeleteObject", request.bucket, check_key(entry.key), entry.version_id
            )
            ops[index] = _make_op(
                request, entry.key, entry.version_id, DeleteConditions(entry.etag, entry.size, entry.last_modified)
            )
        except S3Error as error:
            outcomes[index] = error
    try:
        results = delete_all(request.node.ledger, request.backend, request.bucket, list(ops.values()))
        outcomes.update(zip(ops, results, strict=True))  # keeps what was committed before an error
    except errors.P2pfsError as error:
        if outcomes.keys().isdisjoint(ops):
            raise  # so the client gets a status that it retries
        code = "SlowDown" if isinstance(error, errors.Busy) else "InternalError"
        outcomes = dict.fromkeys(ops, S3Error(code, str(error))) | outcomes
    response = xml_response("DeleteResult", [
        _result(entry, outcomes[index]) for index, entry in enumerate(deletion.objects)
        if not deletion.is_quiet or isinstance(outcomes[index], S3Error)
    ])
    response.deletions = (_logged(entry, outcomes[index]) for index, entry in enumerate(deletion.objects))
    return response


def _logged(entry: ObjectIdentifier, outcome: Outcome) -> tuple[str, str, str]:
    if isinstance(outcome, S3Error):
        return entry.key, entry.version_id, outcome.code
    return entry.key, entry.version_id or (outcome.version_id if outcome else ""), ""


def _result(entry: ObjectIdentifier, outcome: Outcome) -> tuple[str, Any]:
    identity = [("Key", entry.key), ("VersionId", entry.version_id or None)]
    if isinstance(outcome, S3Error):
        return "Error", [*identity, ("Code", outcome.code), ("Message", outcome.message)]
    if outcome is None or outcome.cid:
        return "Deleted", identity
    return "Deleted", [*identity, ("DeleteMarker", True), ("DeleteMarkerVersionId", outcome.version_id)]
