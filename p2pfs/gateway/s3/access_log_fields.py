"""Describes an S3 request for the access log, from what handling it has left behind. It makes no request."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from typing import Any
from urllib.parse import unquote

from p2pfs.gateway.http.access_log import caller_fields, redacted
from p2pfs.gateway.s3 import routing
from p2pfs.gateway.s3.handlers.copy_object import SOURCE, parse_source
from p2pfs.gateway.s3.request import S3Request
from p2pfs.gateway.s3.response import S3Response
from p2pfs.s3_formats.error_codes import S3Error

_CLAIM = re.compile(r"(?:Credential=|AWSAccessKeyId=|^AWS )([^/:&, ]*)")
_GENERATED_KEY = re.compile("[A-Z0-9]{20}")
HIDDEN = "(hidden)"


def describe(request: S3Request, response: S3Response) -> Iterator[dict[str, Any]]:
    """Yield the fields of the request's line, and of a further line for each object of a DeleteObjects."""
    fields = {"request_id": request.id, **_caller(request, response.error_code), "error": response.error_code}
    if operation := response.operation or request.sts_action:
        yield fields | {"operation": operation}
        return
    with contextlib.suppress(S3Error):  # a malformed request has only some of these
        fields |= {"bucket": request.bucket, "object": request.key, **({"path": ""} if request.bucket else {})}
        fields["version"] = response.headers.get("x-amz-version-id") or redacted(request.query.get("versionId", ""))
        address = request.address._replace(key="") if request.form else request.address  # the key is not in its URL
        fields["operation"] = routing.find_operation(request.method, address, request.query, request.headers).name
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
