"""What S3 clients reach: one table of operations, by what is named, method and query; the first that fits."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.rights import Right
from p2pfs.doors import tallies
from p2pfs.doors.node import Node
from p2pfs.doors.s3 import (
    access,
    attributes,
    copying,
    cors,
    deletion,
    documents,
    lifecycle,
    listings,
    multipart,
    objects,
    permissions,
    posting,
    retention,
    settings,
    uploads,
    versions,
)
from p2pfs.doors.s3.asking import NOTHING, Asked, Signers
from p2pfs.doors.s3.refusals import S3Error
from p2pfs.doors.s3.responses import Response
from p2pfs.doors.s3.shelves import Shelves

log = logging.getLogger(__name__)

ROOM = "s3"
READ, STORE, ADMINISTER = Right.READ, Right.STORE, Right.ADMINISTER


class Operation(NamedTuple):
    """A row of the table."""

    about: str
    """`service`, `bucket` or `object`."""
    methods: str
    query: tuple[str, ...]
    """Any of these parameters makes it this one; none: whatever is left."""
    needs: Right
    """NOTHING: the operation looks itself who signed, or anybody may."""
    action: str
    """What policies call it; a star stands for Get, or Put."""
    do: Callable[[Asked], Response]


OPERATIONS = (
    Operation("service", "GET", (), READ, "ListAllMyBuckets", listings.buckets),
    Operation("bucket", "GET PUT DELETE", tuple(settings.LACKING), READ, "*BucketSettings", settings.lacking),
    Operation("bucket", "GET PUT", tuple(settings.FIXED), READ, "*BucketSettings", settings.fixed),
    Operation("bucket", "GET", ("acl",), READ, "GetBucketAcl", permissions.acl),
    Operation("bucket", "PUT", ("acl",), STORE, "PutBucketAcl", permissions.acl),
    Operation("bucket", "GET", ("policy",), READ, "GetBucketPolicy", permissions.policy),
    Operation("bucket", "PUT", ("policy",), ADMINISTER, "PutBucketPolicy", permissions.policy),
    Operation("bucket", "DELETE", ("policy",), ADMINISTER, "DeleteBucketPolicy", permissions.policy),
    Operation("bucket", "GET", ("policyStatus",), READ, "GetBucketPolicyStatus", permissions.policy_status),
    Operation("bucket", "GET", ("publicAccessBlock",), READ, "*BucketPublicAccessBlock",
              permissions.public_access_block),
    Operation("bucket", "PUT DELETE", ("publicAccessBlock",), ADMINISTER, "*BucketPublicAccessBlock",
              permissions.public_access_block),
    Operation("bucket", "GET", ("ownershipControls",), READ, "*BucketOwnershipControls", permissions.ownership),
    Operation("bucket", "PUT DELETE", ("ownershipControls",), ADMINISTER, "*BucketOwnershipControls",
              permissions.ownership),
    Operation("bucket", "GET", ("location",), READ, "GetBucketLocation", settings.location),
    Operation("bucket", "GET", ("versioning",), READ, "*BucketVersioning", settings.versioning),
    Operation("bucket", "PUT", ("versioning",), ADMINISTER, "*BucketVersioning", settings.versioning),
    Operation("bucket", "GET", ("tagging",), READ, "*BucketTagging", settings.tagging),
    Operation("bucket", "PUT DELETE", ("tagging",), ADMINISTER, "*BucketTagging", settings.tagging),
    Operation("bucket", "GET", ("lifecycle",), READ, "*LifecycleConfiguration", lifecycle.configuration),
    Operation("bucket", "PUT DELETE", ("lifecycle",), ADMINISTER, "*LifecycleConfiguration", lifecycle.configuration),
    Operation("bucket", "GET", ("cors",), READ, "*BucketCORS", cors.configuration),
    Operation("bucket", "PUT DELETE", ("cors",), ADMINISTER, "*BucketCORS", cors.configuration),
    Operation("bucket", "GET", ("object-lock",), READ, "*BucketObjectLockConfiguration", retention.configuration),
    Operation("bucket", "PUT", ("object-lock",), ADMINISTER, "*BucketObjectLockConfiguration",
              retention.configuration),
    Operation("bucket", "GET", ("versions",), READ, "ListBucketVersions", versions.listing),
    Operation("bucket", "GET", ("uploads",), READ, "ListBucketMultipartUploads", uploads.listing),
    Operation("bucket", "POST", ("delete",), NOTHING, "", deletion.delete_many),
    Operation("bucket", "POST", (), NOTHING, "", posting.post),
    Operation("bucket", "GET", (), READ, "ListBucket", listings.objects),
    Operation("bucket", "HEAD", (), READ, "ListBucket", settings.head),
    Operation("bucket", "PUT", (), STORE, "CreateBucket", settings.make),
    Operation("bucket", "DELETE", (), STORE, "DeleteBucket", settings.remove),
    Operation("bucket", "OPTIONS", (), NOTHING, "", cors.preflight),
    Operation("object", "GET", ("acl",), READ, "GetObjectAcl", permissions.acl),
    Operation("object", "PUT", ("acl",), STORE, "PutObjectAcl", permissions.acl),
    Operation("object", "GET", ("attributes",), READ, "GetObjectAttributes", attributes.attributes),
    Operation("object", "GET", ("tagging",), READ, "GetObjectTagging", settings.tagging),
    Operation("object", "PUT", ("tagging",), STORE, "PutObjectTagging", settings.tagging),
    Operation("object", "DELETE", ("tagging",), STORE, "DeleteObjectTagging", settings.tagging),
    Operation("object", "GET", ("retention",), READ, "*ObjectRetention", retention.retention),
    Operation("object", "PUT", ("retention",), STORE, "*ObjectRetention", retention.retention),
    Operation("object", "GET", ("legal-hold",), READ, "*ObjectLegalHold", retention.legal_hold),
    Operation("object", "PUT", ("legal-hold",), ADMINISTER, "*ObjectLegalHold", retention.legal_hold),
    Operation("object", "POST", ("uploads",), STORE, "PutObject", multipart.begin),
    Operation("object", "GET", ("uploadId",), READ, "ListMultipartUploadParts", multipart.parts),
    Operation("object", "PUT", ("uploadId",), STORE, "PutObject", multipart.put_part),
    Operation("object", "POST", ("uploadId",), STORE, "PutObject", multipart.complete),
    Operation("object", "DELETE", ("uploadId",), STORE, "AbortMultipartUpload", multipart.abort),
    Operation("object", "GET HEAD", (), READ, "GetObject", objects.get),
    Operation("object", "PUT", (), STORE, "PutObject", copying.put),
    Operation("object", "DELETE", (), STORE, "DeleteObject", deletion.delete),
    Operation("object", "OPTIONS", (), NOTHING, "", cors.preflight),
)
_BY_METHOD = {
    (about, method): [it for it in OPERATIONS if it.about == about and method in it.methods.split()]
    for about in ("service", "bucket", "object") for method in ("GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS")
}
UNKNOWN = frozenset((
    "analytics", "intelligent-tiering", "inventory", "metrics", "restore", "select", "torrent",
))
"""Parameters of operations that are not there: without this they would be taken for others."""
CODES: dict[type[errors.P2pfsError], str] = {
    errors.QuotaExceeded: "QuotaExceeded",
    errors.NoSpace: "InsufficientStorage", errors.Unreachable: "ServiceUnavailable", errors.Busy: "SlowDown",
    errors.TooFewNodes: "ServiceUnavailable", errors.DeadlinePassed: "ServiceUnavailable",
    errors.Interrupted: "RequestTimeout", errors.P2pfsError: "InternalError",
}
"""What errors of the node are to S3 clients; a class without a row has that of its parent."""


class S3Site:
    """The WSGI application."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._shelves = Shelves(node)
        self._signers = Signers(node)
        self._domains: list[str] = []

    def obey(self, orders: dict[str, Any]) -> None:
        """Take over what the configuration says."""
        self._domains = orders["domains"].split()

    def __call__(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Answer one request."""
        began = time.monotonic()
        asked = Asked(environ, self._node, self._shelves, self._signers, self._domains)
        response = self._answer(asked)
        response.headers["x-amz-request-id"] = asked.id
        response.headers.setdefault("Server", "p2pfs")
        response.headers.update(cors.headers(asked))
        environ[tallies.ROOM] = ROOM
        tallies.count(ROOM, asked.method, response.status_code, time.monotonic() - began)
        return response(environ, start_response)

    @staticmethod
    def _answer(asked: Asked) -> Response:
        try:
            operation = find(asked)
            if operation.needs:
                action = operation.action.replace("*", "Get" if asked.method == "GET" else "Put")
                access.need(asked, operation.needs, action, asked.bucket, asked.key, asked.query.get("versionId", ""))
            return operation.do(asked)
        except S3Error as error:
            return _refusal(asked, error)
        except errors.P2pfsError as error:
            code = next(CODES[kind] for kind in type(error).__mro__ if kind in CODES)
            log.warning("request %s: %s", asked.id, error)
            return _refusal(asked, S3Error(code, str(error)))
        except Exception:
            log.exception("request %s: %s %s failed", asked.id, asked.method, asked.path[:200])
            return _refusal(asked, S3Error("InternalError"))


def find(asked: Asked) -> Operation:
    """The operation that is meant. Raises S3Error."""
    about = "object" if asked.key else "bucket" if asked.bucket else "service"
    if strange := UNKNOWN.intersection(asked.query):
        raise S3Error("NotImplemented", f"?{min(strange)} is not there")
    for operation in _BY_METHOD.get((about, asked.method), ()):
        if not operation.query or (asked.query and not asked.query.keys().isdisjoint(operation.query)):
            return operation
    raise S3Error("MethodNotAllowed", Method=asked.method, ResourceType=about.upper())


def _refusal(asked: Asked, error: S3Error) -> Response:
    if error.status == 304:
        return Response(status=304, headers=error.headers)
    body = b"" if asked.method == "HEAD" else documents.refusal(error, asked.path, asked.id)
    response = Response(body, error.status, error.headers, content_type="application/xml")
    if error.status == 503:
        response.headers["Retry-After"] = "1"
    return response
