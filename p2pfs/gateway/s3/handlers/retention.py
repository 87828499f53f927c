"""Handlers for Object Lock: a bucket's default retention, and a version's retention and legal hold."""

from __future__ import annotations

from typing import Any

from p2pfs.core.meta import object_lock
from p2pfs.gateway.s3 import lock_documents
from p2pfs.gateway.s3.access import may_bypass_governance
from p2pfs.gateway.s3.error_codes import S3Error
from p2pfs.gateway.s3.handlers.objects import answer, require_content
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import Response
from p2pfs.gateway.s3.rows import Object


def configuration(request: S3Request) -> Response:
    """Handle GetObjectLockConfiguration and PutObjectLockConfiguration."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.lock:
            raise S3Error("ObjectLockConfigurationNotFoundError", BucketName=request.bucket)
        rule = [(name.capitalize(), bucket.lock[name]) for name in ("mode", "days", "years") if name in bucket.lock]
        return answer("ObjectLockConfiguration", [
            ("ObjectLockEnabled", "Enabled"), ("Rule", [("DefaultRetention", rule)] if rule else None),
        ])
    if bucket.versioning != "Enabled":
        raise S3Error("InvalidBucketState", "Versioning must be 'Enabled' on the bucket to apply Object Lock")
    request.backend.set(bucket, "versioning", lock=lock_documents.read_configuration(request.document()))
    return Response(status=200)


def retention(request: S3Request) -> Response:
    """Handle GetObjectRetention and PutObjectRetention."""
    found = _lockable(request)
    if request.method == "GET":
        if "mode" not in found.lock:
            raise S3Error("NoSuchObjectLockConfiguration", Key=request.key)
        return answer("Retention", [
            ("Mode", found.lock["mode"]), ("RetainUntilDate", lock_documents.date(found.lock["until"])),
        ])
    now_ms = request.node.confirmed_ms()
    may_bypass = may_bypass_governance(request, request.key, request.query.get("versionId", ""))
    wanted = lock_documents.read_retention(request.document(), request.node.stamp_ms())

    def change(it: Object) -> Object:
        if not object_lock.may_become(it.lock, wanted, now_ms, may_bypass):
            raise lock_documents.denied("The retention of this version can only be extended", now_ms)
        return it.but(lock={**_only(it.lock, "hold"), **wanted})

    request.backend.describe(request.bucket, found, change)
    return Response(status=200)


def legal_hold(request: S3Request) -> Response:
    """Handle GetObjectLegalHold and PutObjectLegalHold."""
    found = _lockable(request)
    if request.method == "GET":
        return answer("LegalHold", [("Status", "ON" if found.lock.get("hold") else "OFF")])
    wanted = lock_documents.read_hold(request.document())
    request.backend.describe(
        request.bucket, found, lambda it: it.but(lock={**_only(it.lock, "mode", "until"), **wanted})
    )
    return Response(status=200)


def _lockable(request: S3Request) -> Object:
    """Return the requested version. Raises S3Error, for example if the bucket does not have Object Lock enabled."""
    lock_documents.check_bucket(request.backend.bucket(request.bucket), {"hold": True})
    return require_content(
        request, request.backend.object(request.bucket, request.key, request.query.get("versionId", ""))
    )


def _only(lock: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: lock[name] for name in names if name in lock}
