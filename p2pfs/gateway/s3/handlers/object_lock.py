"""Handlers for Object Lock: a bucket's default retention, and a version's retention and legal hold."""

from p2pfs.buckets import object_lock
from p2pfs.buckets.rows import BucketInfo, Object
from p2pfs.gateway.s3.authorization import may_bypass_governance
from p2pfs.gateway.s3.request import S3Request, requested_version, update_version
from p2pfs.gateway.s3.response import S3Response, xml_response
from p2pfs.s3_formats import checks, object_lock_xml
from p2pfs.s3_formats.error_codes import S3Error


def configuration(request: S3Request) -> S3Response:
    """Handle GetObjectLockConfiguration and PutObjectLockConfiguration."""
    bucket = request.backend.bucket(request.bucket)
    if request.method == "GET":
        if not bucket.lock:
            raise S3Error("ObjectLockConfigurationNotFoundError", BucketName=request.bucket)
        rule = [(name.capitalize(), bucket.lock[name]) for name in ("mode", "days", "years") if name in bucket.lock]
        return xml_response("ObjectLockConfiguration", [
            ("ObjectLockEnabled", "Enabled"), ("Rule", [("DefaultRetention", rule)] if rule else None),
        ])
    checks.check_lock(bucket)
    lock = object_lock_xml.read_configuration(request.document())

    def decide(current: BucketInfo) -> dict[str, object]:
        checks.check_lock(current)
        return {"lock": lock}

    request.backend.change_bucket(request.bucket, decide)
    return S3Response(status=200)


def retention(request: S3Request) -> S3Response:
    """Handle GetObjectRetention and PutObjectRetention."""
    obj = _lockable_version(request)
    if request.method == "GET":
        if "mode" not in obj.lock:
            raise S3Error("NoSuchObjectLockConfiguration", Key=request.key)
        return xml_response("Retention", [
            ("Mode", obj.lock["mode"]), ("RetainUntilDate", object_lock_xml.format_date(obj.lock["until"])),
        ])
    now_ms = request.node.ledger.confirmed_ms()
    may_bypass = may_bypass_governance(request, request.key, request.query.get("versionId", ""))
    requested = object_lock_xml.read_retention(request.document(), request.node.ledger.stamp_ms())

    def update(current: Object) -> Object:
        if not object_lock.may_change_lock(current.lock, requested, now_ms, may_bypass):
            raise checks.lock_denial("The retention of this version can only be extended", now_ms)
        others = {name: value for name, value in current.lock.items() if name not in object_lock.RETENTION}
        return current.replace(lock=others | requested)

    update_version(request, update)
    return S3Response(status=200)


def legal_hold(request: S3Request) -> S3Response:
    """Handle GetObjectLegalHold and PutObjectLegalHold."""
    obj = _lockable_version(request)
    if request.method == "GET":
        return xml_response("LegalHold", [("Status", "ON" if obj.lock.get("hold") else "OFF")])
    is_on, now_ms = bool(object_lock_xml.read_hold(request.document())), request.node.ledger.stamp_ms()
    update_version(request, lambda it: it.replace(lock=object_lock.with_hold(it.lock, is_on, now_ms)))
    return S3Response(status=200)


def _lockable_version(request: S3Request) -> Object:
    """Return the requested version. Raises S3Error, for example if the bucket does not have Object Lock enabled."""
    checks.check_lockable(request.backend.bucket(request.bucket), {"hold": True})
    return requested_version(request)
