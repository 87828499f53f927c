"""The S3 gateway's WSGI application: parses a request, checks its inputs, authorizes it, handles it and logs it."""

import contextlib
import json
import logging
import re
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any
from urllib.parse import parse_qs, unquote
from wsgiref.types import WSGIEnvironment

from p2pfs import errors, green
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.credentials import Credentials
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.settings import GatewaySettings
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.gateway.http import access_log, memory_admission, metrics
from p2pfs.gateway.http.access_log import caller_fields, redacted
from p2pfs.gateway.http.server import refuse_overload
from p2pfs.gateway.oidc.federation import Federation
from p2pfs.gateway.s3 import authorization, operations, sts
from p2pfs.gateway.s3.handlers import copy_object, cors, post_object
from p2pfs.gateway.s3.handlers.copy_object import SOURCE, parse_source
from p2pfs.gateway.s3.request import VIRTUAL_HOST_HINT, S3Request
from p2pfs.gateway.s3.response import S3Response
from p2pfs.health.verbs import CLUSTER_READINESS, NODE_READINESS, Readiness
from p2pfs.s3_formats import xml_documents
from p2pfs.s3_formats.error_codes import S3Error, code_for

log = logging.getLogger(__name__)

ROUTE = "s3"
OPERATION = "p2pfs.operation"
"""The WSGI environ key for the name of the operation, once the request is routed."""

_CLAIM = re.compile(r"(?:Credential=|AWSAccessKeyId=|^AWS )([^/:&, ]*)")
_GENERATED_KEY = re.compile("[A-Z0-9]{20}")
HIDDEN = "(hidden)"


class S3Application:
    """The WSGI application of the S3 gateway."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._backend = Backend(node)
        self._credentials = Credentials(node)
        self._federation = Federation()
        self._domains: list[str] = []
        self._minio = MinioEndpoints()

    def configure(self, config: GatewaySettings) -> None:
        """Apply the configuration sent by the node."""
        self._domains = config["domains"].split()
        self._federation.configure(config["oidc"])

    def __call__(self, environ: WSGIEnvironment, start_response: Callable[..., Any]) -> Iterable[bytes]:
        """Handle one request, add the common response headers and record metrics."""
        started = time.monotonic()
        request = S3Request(environ, self._node, self._backend, self._credentials, self._domains)
        response = self._respond(request, environ)
        response.headers["x-amz-request-id"] = request.id
        response.headers.setdefault("Server", "p2pfs")
        response.headers.update(cors.headers(request))
        environ[metrics.ROUTE_KEY] = ROUTE
        if access_log.ACCESS_LOG.is_on:
            environ[access_log.DETAILS] = _log_fields(request, response)
        seconds = time.monotonic() - started
        metrics.record_request(ROUTE, request.method, response.status_code, seconds)
        operation = environ.get(OPERATION) or response.operation or request.sts_action or "Unknown"
        environ[metrics.S3_KEY] = operation, str(response.status_code), response.error_code, seconds
        return response(environ, start_response)

    def _respond(self, request: S3Request, environ: WSGIEnvironment) -> S3Response:
        try:
            refuse_overload(environ)
            if request.path.startswith(MINIO_PREFIX) and (response := self._minio.respond(request)):
                return response
            return sts.respond(request, self._federation) if sts.is_for_sts(request) else _handle(request, environ)
        except S3Error as error:
            return _error_response(request, _with_hint(request, error))
        except errors.P2pfsError as error:
            log.warning("request %s: %s", request.id, error)
            return _error_response(request, S3Error(code_for(error), str(error)))
        except Exception:
            log.exception("request %s: %s %s failed", request.id, request.method, request.path[:200])
            return _error_response(request, S3Error("InternalError"))


def _handle(request: S3Request, environ: WSGIEnvironment) -> S3Response:
    request.read_query()
    operation = operations.find_operation(request.method, request.address, request.query, request.headers)
    environ[OPERATION] = operation.name
    operations.check_inputs(operation, request.query, request.headers)
    if operation.handler is post_object.post:
        post_object.read_form(request)
        operations.check_inputs(operation, request.query, request.headers)
    if operation.right:
        if operation.name in ("CopyObject", "UploadPartCopy"):
            copy_object.choose_source(request)
        version_id = request.query.get("versionId", "")
        authorization.authorize(request, operation.right, operation.action, request.bucket, request.key, version_id)
        authorization.authorize_inputs(request, operation.action)
    if request.method in ("PUT", "POST", "DELETE"):
        request.backend = request.backend.for_origin(request.origin(operation.name))
    if operation.name.startswith("List"):
        memory_admission.take_for_listing(environ)
    return operation.handler(request)


def _with_hint(request: S3Request, error: S3Error) -> S3Error:
    """Add a hint to the error if the request looks virtual-hosted-style but was parsed as path-style."""
    label, dot, _ = request.headers.get("host", "").partition(".")
    if error.code not in ("NoSuchBucket", "InvalidBucketName", "MethodNotAllowed") or not dot or label.isdigit():
        return error
    try:
        if request.address.is_virtual_hosted or not request.backend.cached_bucket(label):
            return error
    except errors.P2pfsError:
        return error
    return S3Error(error.code, f"{error.message}. {VIRTUAL_HOST_HINT}", error.headers, **error.fields)


def _error_response(request: S3Request, error: S3Error) -> S3Response:
    if request.sts_action:
        return sts.error_response(request, error)
    if error.status == 304:
        return S3Response(status=304, headers=error.headers)
    body = b"" if request.method == "HEAD" else xml_documents.error_document(error, request.path, request.id)
    response = S3Response(body, error.status, error.headers, content_type="application/xml")
    response.error_code = error.code
    if error.status == 503:
        response.headers["Retry-After"] = "1"
    return response


def _log_fields(request: S3Request, response: S3Response) -> Iterator[dict[str, str]]:
    """Yield the fields of the request's line in the access log, and of one for each object of a DeleteObjects.

    It uses only what handling the request has left behind, and asks the node nothing.
    """
    fields = {"request_id": request.id, **_caller(request, response.error_code), "error": response.error_code}
    if operation := response.operation or request.sts_action:
        yield fields | {"operation": operation}
        return
    with contextlib.suppress(S3Error):  # a malformed request has only some of these
        fields |= {"bucket": request.bucket, "object": request.key, **({"path": ""} if request.bucket else {})}
        fields["version"] = response.headers.get("x-amz-version-id") or redacted(request.query.get("versionId", ""))
        address = request.address._replace(key="") if request.form else request.address  # the key is not in its URL
        fields["operation"] = operations.find_operation(request.method, address, request.query, request.headers).name
        if SOURCE in request.headers:
            source = parse_source(request.headers[SOURCE])
            version = response.headers.get("x-amz-copy-source-version-id") or redacted(source.version_id)
            fields |= {"source_bucket": source.bucket, "source_object": source.key, "source_version": version}
    if response.error_code:  # the name of an object that exists is always logged in full
        for prefix in ("", "source_"):
            if bucket := fields.get(f"{prefix}bucket"):
                path = redacted(f"{bucket}/{fields[f'{prefix}object']}")
                fields[f"{prefix}bucket"], _, fields[f"{prefix}object"] = path.partition("/")
    yield fields
    for key, version_id, error_code in response.deletions:
        yield fields | {"operation": "DeleteObjects.Object", "object": key, "version": version_id, "error": error_code}


def _caller(request: S3Request, error_code: str) -> dict[str, str]:
    if any(principal := request.verified_principal):
        return caller_fields(principal)
    match = _CLAIM.search(request.headers.get("authorization", "")) or _CLAIM.search(unquote(request.raw_query))
    if match is None:
        return {"claimed_key": HIDDEN if error_code in ("SignatureDoesNotMatch", "InvalidAccessKeyId") else ""}
    # What is not known to be an access key may be a secret that was given in its place.
    is_key = error_code == "SignatureDoesNotMatch" or _GENERATED_KEY.fullmatch(match[1])
    return {"claimed_key": match[1] if is_key else HIDDEN}


# --- MinIO's endpoints ---------------------------------------------------------------------------------
# Answers what MinIO serves beside S3: its health checks, and its admin API with a pointer to our commands.
#
# A bucket may be named `minio`. It loses only unsigned path-style reads of the four keys that are health checks.

MINIO_PREFIX = "/minio/"
LIVE, READY, WRITE, READ = (f"{MINIO_PREFIX}health/{name}" for name in ("live", "ready", "cluster", "cluster/read"))
ADMIN_AGENT = "madmin-go/"
"""The library with which `mc admin` and other programs call MinIO's admin API."""
PROBE_S = 2.0
"""How long a check waits for the node, and so for the Raft leader."""
CACHE_S = 0.5
"""Checks need no credentials, so their rate must not decide how often the leader is asked."""
_KEYS = "p2pfs-cli s3 key new, ls or rm"
_COMMANDS = {
    "user": _KEYS, "service-account": _KEYS, "access-key": _KEYS, "group": _KEYS,
    "polic": "p2pfs-cli s3 key new --role=ROLE --bucket=BUCKET, or a bucket policy", "quota": "p2pfs-cli s3 quota",
    "kms": "p2pfs-cli s3 kms", "config": "node.ini, which p2pfs-node --print-config explains",
    "heal": "p2pfs-cli audit", "info": "p2pfs-cli status",
}
"""The command to suggest for a MinIO admin request, by a word in its path."""


class MinioEndpoints:
    """The endpoints below /minio/."""

    def __init__(self) -> None:
        self._cache: TtlCache[Readiness] = TtlCache(2)

    def respond(self, request: S3Request) -> S3Response | None:
        """Answer a request below MINIO_PREFIX, or return None if it is an S3 request. Raises S3Error."""
        if request.address.is_virtual_hosted:
            return None
        if ADMIN_AGENT in request.headers.get("user-agent", "") and request.path not in (LIVE, READY, WRITE, READ):
            response = _refuse_admin(request)
            response.operation, response.error_code = "MinioAdmin", "NotImplemented"
            return response
        if request.method in ("GET", "HEAD") and request.path in (LIVE, READY, WRITE, READ) and request.claim is None:
            response = self._check_health(request)
            response.operation = "HealthCheck"
            return response
        return None

    def _check_health(self, request: S3Request) -> S3Response:
        headers = {"Cache-Control": "no-store"}
        if request.path == LIVE:
            return S3Response(headers=headers)
        state = self._readiness(request, is_local=request.path == READY)
        if state.write_quorum is not None and request.path == WRITE:
            headers["X-Minio-Write-Quorum"] = str(state.write_quorum)
        is_up = state.is_up and (state.can_write or request.path != WRITE)
        if request.path != READY and parse_qs(request.raw_query).get("maintenance") == ["true"]:
            may_stop = is_up and (state.others_can_write if request.path == WRITE else state.others_can_read)
            return S3Response(status=200 if may_stop else 412, headers=headers)
        return S3Response(status=200 if is_up else 503, headers=headers)

    def _readiness(self, request: S3Request, is_local: bool) -> Readiness:
        def fetch() -> Readiness:
            try:
                with green.deadline(PROBE_S, "a health check"):
                    return request.node.transport.call(NODE_READINESS if is_local else CLUSTER_READINESS, None)
            except errors.P2pfsError:
                return Readiness()

        return self._cache.get_or_fetch("node" if is_local else "cluster", fetch, CACHE_S)


def _refuse_admin(request: S3Request) -> S3Response:
    """Refuse in JSON, the only form of error that `mc admin` prints."""
    command = next((text for word, text in _COMMANDS.items() if word in request.path), "p2pfs-cli --help")
    message = f"This server is p2pfs, which does not have MinIO's admin API. Use {command} (p2pfs-cli manual migration)"
    body = json.dumps({"Code": "NotImplemented", "Message": message, "RequestId": request.id})
    return S3Response(body.encode(), 501, content_type="application/json")
