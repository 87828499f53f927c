"""The values of condition keys for a request.

A key has a value only for the actions that use it. Otherwise a caller could satisfy a condition with an input that has
no effect, such as `?prefix=public/` on GetObject.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

from werkzeug.wrappers import Request

from p2pfs.access.principal import Principal
from p2pfs.buckets import rows
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http import proxies
from p2pfs.gateway.http.proxies import source_addresses
from p2pfs.gateway.s3.request import S3Request, decode_source
from p2pfs.gateway.s3.signing import UNSIGNED_PAYLOAD
from p2pfs.ledger.rows import RowKey
from p2pfs.s3_formats import encryption_config, object_lock_xml
from p2pfs.s3_formats.access import acls, policies
from p2pfs.s3_formats.access.policies import LISTINGS, undefined_for
from p2pfs.s3_formats.access.policy_conditions import (
    MASTER_KEY,
    MASTER_KEY_ARN,
    TAG_KEYS,
    TLS_VERSION,
    Context,
    Value,
    identity_values,
    one_of,
    tag_value,
)
from p2pfs.s3_formats.error_codes import S3Error
from p2pfs.s3_formats.xml_documents import read_tagging

DAY_MS = 86_400_000
SOURCE = "x-amz-copy-source"
HEADER_KEYS = {"aws:referer": "referer", "aws:useragent": "user-agent"}
DEFAULT_MAX_KEYS = "1000"


def decide_for(
    request: Request, policy: str, caller: str, action: str, resource: str, context: Context,
    explicit_only: bool = False
) -> bool | None:
    """Call `policies.decide` for each address that the request may come from, and return the strictest result."""
    results = {
        policies.decide(policy, caller, action, resource, _from_address(address, context), explicit_only)
        for address in source_addresses(request.environ)
    }
    return False if False in results else None if None in results else True


def session_allows(check: AccessCheck) -> bool:
    """Return whether the caller has no session policy, or one that allows this from each of its possible addresses."""
    policy = check.request.principal.policy
    return not policy or check.resource.startswith(policies.session_prefixes(policy, check.action)) or all(
        policies.session_allows(policy, check.action, check.resource, _from_address(address, check.value))
        for address in source_addresses(check.request.environ)
    )


def _from_address(address: str, context: Context) -> Context:
    return lambda name: address or None if name == "aws:sourceip" else context(name)


def global_value(name: str, request: Request, caller: Principal, node: NodeClient) -> Value:
    """Return the value of a key that any request has, other than SourceIp and the headers."""
    if name == TLS_VERSION:  # a proxy does not tell it, and current ones accept no older version
        return request.environ.get(proxies.TLS_VERSION) or one_of("1.2", "1.3") if request.is_secure else None
    if name in ("aws:currenttime", "aws:epochtime"):
        now_ms = node.ledger.stamp_ms()
        return object_lock_xml.format_date(now_ms) if name == "aws:currenttime" else str(now_ms // 1000)
    return str(request.is_secure).lower() if name == "aws:securetransport" else identity_values(caller).get(name)


class AccessCheck(NamedTuple):
    """One permission that a request needs."""

    request: S3Request
    action: str
    bucket: str
    key: str = ""
    version_id: str = ""
    tags: Mapping[str, str] | None = None
    """The tags that the object will get, if the request itself does not carry them."""
    prefix: str | None = None
    """The prefix of a ListBucket check on behalf of a request that is not a listing."""

    @property
    def resource(self) -> str:
        """The resource's ARN without the `arn:aws:s3:::` prefix."""
        return f"{self.bucket}/{self.key}" if self.key else self.bucket

    def value(self, name: str) -> Value:
        """Look up a condition key, as a `policy_conditions.Context`. Raises S3Error for a malformed input."""
        value = self._value(name)
        # Earlier versions gave the value. Dropping it would silently disable a stored Deny that protects something.
        return one_of(value, None) if self.action in undefined_for(name) else value

    def _value(self, name: str) -> Value:
        request, detail = self.request, name.partition(":")[2]
        if name in HEADER_KEYS:
            return request.headers.get(HEADER_KEYS[name])
        if not name.startswith("s3:") or name == TLS_VERSION:
            return global_value(name, request.wsgi, request.principal, request.node)
        if detail == "versionid":
            return self.version_id or None
        if detail.startswith("existingobjecttag/"):
            return tag_value(self._existing_tags(), name)
        if detail in ("prefix", "delimiter", "max-keys"):
            query = request.query if self.prefix is None else {"prefix": self.prefix}
            if detail == "max-keys" and detail not in query and self.action in ("ListBucket", "ListBucketVersions"):
                return one_of(DEFAULT_MAX_KEYS, None)  # omitting it must not evade a limit
            return query.get(detail) if self.action in LISTINGS else None
        if detail == "x-amz-content-sha256":  # a presigned URL lacks the header, and a stored Deny may count on that
            is_signed = request.principal.access_key and request.claim and not request.form
            return request.headers.get(detail, one_of(UNSIGNED_PAYLOAD, None) if is_signed else None)
        if detail == "x-amz-server-side-encryption-customer-algorithm":
            return request.headers.get(detail)
        if not self.action.startswith(("Put", "Create", "Bypass")) or self._is_deletion():
            return None
        if detail == encryption_config.ALGORITHM:
            return self._upload_encryption().get("sse") or request.headers.get(detail)
        if name == MASTER_KEY:
            key_id = self._upload_encryption().get("kms") or request.headers.get(detail)
            return None if key_id is None else MASTER_KEY_ARN + encryption_config.parse_key_id(key_id, detail)
        if name == TAG_KEYS:
            return list(self._new_tags())
        if detail.startswith("requestobjecttag/"):
            return tag_value(self._new_tags(), name)
        return self._lock_value(detail) if detail.startswith("object-lock-") else self._header(detail)

    def _existing_tags(self) -> Mapping[str, str]:
        try:
            return self.request.backend.object(self.bucket, self.key, self.version_id).tags
        except S3Error as error:
            if not error.code.startswith("NoSuch"):
                raise
            return {}

    def _upload_encryption(self) -> Mapping[str, Any]:
        """Return the encryption metadata of the request's multipart upload, if any: only its first request names it."""
        if "uploadId" not in self.request.query:
            return {}
        text, backend = self.request.query["uploadId"], self.request.backend
        _, (upload, latest) = backend.read_rows(
            self.bucket, RowKey(rows.UPLOAD, self.bucket, self.key, rows.upload_number(text)),
            RowKey(rows.OBJECT, self.bucket, self.key),
        )
        if upload is None and latest is not None and rows.upload_id(latest.upload) == text:
            upload = latest  # a retry of CompleteMultipartUpload
        return {} if upload is None else upload.encryption

    def _is_deletion(self) -> bool:
        return self.request.method == "DELETE" or "delete" in self.request.query

    def _is_put_to(self, subresource: str) -> bool:
        return self.request.method == "PUT" and subresource in self.request.query

    def _new_tags(self) -> Mapping[str, str]:
        if self.tags is not None:
            return self.tags
        if self.key and self._is_put_to("tagging"):
            return read_tagging(self.request.document())
        return upload_tags(self.request.headers)

    def _lock_value(self, name: str) -> str | None:
        request, now_ms = self.request, self.request.node.ledger.stamp_ms()
        lock: Mapping[str, Any]
        if name == "object-lock-legal-hold":
            if self._is_put_to("legal-hold"):
                return "ON" if object_lock_xml.read_hold(request.document()) else "OFF"
            return request.headers.get(object_lock_xml.HOLD)
        if self._is_put_to("retention"):
            lock = object_lock_xml.read_retention(request.document(), now_ms)
        else:
            lock = object_lock_xml.from_headers(request.headers, now_ms)
        if "mode" not in lock:
            return None
        until_ms = int(lock["until"])
        return {
            "object-lock-mode": str(lock["mode"]),
            "object-lock-retain-until-date": object_lock_xml.format_date(until_ms),
            "object-lock-remaining-retention-days": str(math.ceil((until_ms - now_ms) / DAY_MS)),
        }[name]

    def _header(self, name: str) -> str | None:
        """Return a header's value in canonical form, so that another spelling cannot evade a Deny."""
        headers = self.request.headers
        if name == "x-amz-acl":
            body = self.request.document() if self._is_put_to("acl") else b""
            return acls.from_request(headers, body) or headers.get(name) or None
        if name == SOURCE and name in headers:
            return decode_source(headers[name])
        if name == "x-amz-storage-class" and name in headers:
            return headers[name].upper()
        if name.endswith("-directive") and SOURCE not in headers:
            return None
        return headers.get(name)


def upload_tags(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the tags that the headers set on a new object. A copy uses them only with the REPLACE directive."""
    if SOURCE in headers and headers.get("x-amz-tagging-directive") != "REPLACE":
        return {}
    return dict(parse_qsl(headers.get("x-amz-tagging", ""), keep_blank_values=True))
