"""Authorizes the console's requests of an access key, by asking what the equivalent S3 request would be told."""

from collections.abc import Mapping

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.access.principal import Principal
from p2pfs.buckets.names import SCHEME
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.common.caller_node import Checks
from p2pfs.gateway.common.credentials import Credentials
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.token_auth import token_of
from p2pfs.gateway.s3 import authorization
from p2pfs.gateway.s3.authorization import UPLOAD_INPUTS
from p2pfs.gateway.s3.operations import OPERATIONS
from p2pfs.gateway.s3.policy_context import HEADER_KEYS
from p2pfs.gateway.s3.request import S3Address, S3Request
from p2pfs.s3_formats.error_codes import S3Error

_RIGHTS = {it.action: it.right for it in sorted(OPERATIONS, key=lambda it: it.right.value)}
"""The highest right that an operation with each action needs."""


class KeyChecks(Checks):
    """The checks for one request of a caller who logged in with an access key."""

    def __init__(self, node: NodeClient, request: Request, principal: Principal, credentials: Credentials) -> None:
        self._node, self._request, self._principal = node, request, principal
        self._key_lookup = credentials
        self._backend = Backend(node)

    def authorize(
        self, action: str, bucket: str, key: str = "", version: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Raise Forbidden unless an S3 request with these headers may perform the action."""
        request = self._s3_request(bucket, key)
        request.headers |= headers or {}
        if action in UPLOAD_INPUTS:  # without its subresource it would pass as a part of an upload, which needs less
            request.query = {UPLOAD_INPUTS[action]: ""}
        self._enforce(request, action, version)

    def may_overwrite(self, bucket: str, key: str) -> bool:
        """Return whether an upload may replace an object."""
        return authorization.may_overwrite(self._s3_request(bucket, key))

    def authorize_listing(self, action: str, bucket: str, prefix: str, delimiter: str = "") -> str:
        """Return the prefix that is to be listed in place of `prefix`. Raises Forbidden."""
        request = self._s3_request(bucket)
        request.query = {"prefix": prefix, **({"delimiter": delimiter} if delimiter else {})}
        self._enforce(request, action)
        return authorization.listing_bound(request, action, prefix) or prefix

    def may_show(self, name: str) -> bool:
        """Allow it, since the listing was authorized. `redact` in `files/file_entries.py` hides the CID."""
        return True

    def may_list_bucket(self, bucket: str) -> bool:
        """Return whether the bucket is among the caller's, as in ListBuckets."""
        return self._principal.is_in_scope(bucket)

    def _s3_request(self, bucket: str, key: str = "") -> S3Request:
        request = S3Request(self._request.environ, self._node, self._backend, self._key_lookup, [])
        request.principal, request.address, request.method = self._principal, S3Address(bucket, key), "POST"
        request.claim = None
        # Any other header would satisfy a policy's condition without having an effect.
        request.headers = {name: value for name, value in request.headers.items() if name in HEADER_KEYS.values()}
        return request

    def _enforce(self, request: S3Request, action: str, version: str = "") -> None:
        # One tar is many S3 requests, and its sender could keep it open long after the key was removed.
        self._key_lookup.bearer(token_of(self._request) or "")
        try:
            authorization.authorize(request, _RIGHTS[action], action, request.bucket, request.key, version)
            authorization.authorize_inputs(request, action)
            if acl := request.headers.get("x-amz-acl"):
                authorization.authorize_acl(request, self._backend.bucket(request.bucket), acl)
        except S3Error as error:
            kind = errors.NotFound if error.status == 404 else errors.Forbidden
            raise kind(f"{SCHEME}{request.bucket[:63]}/{request.key[:200]}: {error.message}") from None
