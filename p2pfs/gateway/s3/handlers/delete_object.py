"""Handlers for DeleteObject and DeleteObjects."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.auth.rights import Right
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.s3 import access
from p2pfs.gateway.s3.addressing import check_key
from p2pfs.gateway.s3.backend import Backend, named_version, places_of
from p2pfs.gateway.s3.conditions import ANYTHING, DeleteConditions
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers.objects import answer, version_header
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.rows import Object
from p2pfs.gateway.s3.transaction import MAX_PLACES, Transaction
from p2pfs.gateway.s3.xml_documents import ObjectIdentifier, read_delete

Outcome = Object | S3Error | None
"""The deleted version or the new delete marker, if any, or the error that prevented the deletion."""


class Removal(NamedTuple):
    """An authorized deletion of a key, or of one version."""

    key: str
    version_id: str = ""
    wanted: DeleteConditions = ANYTHING
    may_bypass: bool = False

    def apply(self, backend: Backend, bucket: str) -> Object | None:
        """Perform the deletion. Raises S3Error."""
        if self.version_id:
            return backend.delete_version(bucket, self.key, self.version_id, self.wanted, self.may_bypass)
        return backend.delete(bucket, self.key, self.wanted)


def delete(request: S3Request) -> Response:
    """Handle DeleteObject."""
    names = ("if-match", "x-amz-if-match-size", "x-amz-if-match-last-modified-time")
    wanted = DeleteConditions(*(request.headers.get(name, "") for name in names))
    found = _removal(request, request.key, named_version(request.query), wanted).apply(request.backend, request.bucket)
    headers = {} if found is None else version_header(found)
    if found is not None and not found.cid:
        headers["x-amz-delete-marker"] = "true"
    return Response(status=204, headers=headers)


def _removal(request: S3Request, key: str, version_id: str, wanted: DeleteConditions) -> Removal:
    return Removal(key, version_id, wanted, bool(version_id) and access.may_bypass_governance(request, key, version_id))


def delete_many(request: S3Request) -> Response:
    """Handle DeleteObjects. Each entry is authorized separately, and succeeds or fails on its own."""
    access.need_some(request, Right.STORE)
    deletion = read_delete(request.document())
    removals: dict[int, Removal] = {}
    outcomes: dict[int, Outcome] = {}
    for number, it in enumerate(deletion.objects):
        try:
            access.need(request, Right.STORE, "DeleteObject", request.bucket, check_key(it.key), it.version_id)
            removals[number] = _removal(
                request, it.key, it.version_id, DeleteConditions(it.etag, it.size, it.last_modified)
            )
        except S3Error as error:
            outcomes[number] = error
    try:
        done = remove_all(request.node, request.backend, request.bucket, list(removals.values()))
        outcomes.update(zip(removals, done, strict=True))  # keeps what was committed before an error
    except errors.P2pfsError as error:
        if outcomes.keys().isdisjoint(removals):
            raise  # so the client gets a status that it retries
        outcomes = dict.fromkeys(removals, S3Error("InternalError", str(error))) | outcomes
    return answer("DeleteResult", [
        _result(it, outcomes[number]) for number, it in enumerate(deletion.objects)
        if not deletion.is_quiet or isinstance(outcomes[number], S3Error)
    ])


def _result(entry: ObjectIdentifier, outcome: Outcome) -> tuple[str, Any]:
    named = [("Key", entry.key), ("VersionId", entry.version_id or None)]
    if isinstance(outcome, S3Error):
        return "Error", [*named, ("Code", outcome.code), ("Message", outcome.message)]
    if outcome is None or outcome.cid:
        return "Deleted", named
    return "Deleted", [*named, ("DeleteMarker", True), ("DeleteMarkerVersionId", outcome.version_id)]


def remove_all(node: NodeClient, backend: Backend, bucket: str, removals: Sequence[Removal]) -> Iterator[Outcome]:
    """Apply removals in order, in as few transactions as the ledger's limits allow. Yields only committed outcomes.

    A transaction that conflicts is repeated in halves, so a key that others keep writing delays only itself.
    """
    while len(removals) > 1:
        transaction = Transaction(node)
        staged = _stage(transaction, backend, bucket, removals)
        if transaction.commit():
            yield from staged
        else:
            for half in (removals[: len(staged) // 2], removals[len(staged) // 2 : len(staged)]):
                yield from remove_all(node, backend, bucket, half)
        removals = removals[len(staged) :]
    for removal in removals:
        yield _attempt(removal, backend, bucket)


def _stage(transaction: Transaction, backend: Backend, bucket: str, removals: Sequence[Removal]) -> list[Outcome]:
    """Stage as many of the leading removals as fit in the transaction, and return their outcomes."""
    view, step = backend.within(transaction), MAX_PLACES // 2
    staged: list[Outcome] = []
    for at, removal in enumerate(removals):
        if transaction.is_full:
            break
        if not at % step:
            upcoming = removals[at : at + step]
            transaction.prefetch(place for it in upcoming for place in places_of(bucket, it.key, it.version_id))
        staged.append(_attempt(removal, view, bucket))
    return staged


def _attempt(removal: Removal, backend: Backend, bucket: str) -> Outcome:
    try:
        return removal.apply(backend, bucket)
    except S3Error as error:
        return error
