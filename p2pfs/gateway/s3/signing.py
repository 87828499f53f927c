"""Verifies AWS Signature Versions 4 and 2, in the Authorization header or in a presigned URL.

There are two steps, because the secret must be looked up in between: `parse_signature` extracts the access key and the
signature, and `SignatureClaim.check` verifies them.

Sources: "Authenticating Requests (AWS Signature Version 4)" and "Signing and authenticating REST requests" (version 2)
in Amazon S3's documentation.
"""

import base64
import functools
import hmac
import re
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import NamedTuple
from urllib.parse import quote, unquote_to_bytes

from p2pfs.formats.ipld.multibuffer_hashes import sha256
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument

MAX_SKEW_S = 15 * 60
MAX_EXPIRES_S = 7 * 24 * 3600
UNSIGNED_PAYLOAD = "UNSIGNED-PAYLOAD"
_V4 = "AWS4-HMAC-SHA256"
_TIME = re.compile("[0-9]{8}T[0-9]{6}Z")
_EPOCH = datetime.fromtimestamp(0, UTC)
_EMPTY_SHA256 = sha256().digest().hex()
_SECONDS = re.compile("[0-9]{1,11}")
_UNESCAPED = re.compile("[A-Za-z0-9/_.~-]*")

SUBRESOURCES = frozenset((
    "accelerate", "acl", "analytics", "attributes", "cors", "defaultObjectAcl", "delete", "encryption", "inventory",
    "legal-hold", "lifecycle", "location", "logging", "metrics", "notification", "object-lock", "ownershipControls",
    "partNumber", "policy", "policyStatus", "publicAccessBlock", "replication", "requestPayment",
    "response-cache-control", "response-content-disposition", "response-content-encoding", "response-content-language",
    "response-content-type", "response-expires", "restore", "retention", "select", "select-type", "storageClass",
    "tagging", "torrent", "uploadId", "uploads", "versionId", "versioning", "versions", "website",
))
"""The parameters that version 2 signs. They include every one that selects an operation."""
_ATTRIBUTES = "x-amz-object-attributes"
_JOINED_PARAMETER = re.compile(f"&(?:{'|'.join(SUBRESOURCES)})(?:[=&]|$)")


class SigningKey(NamedTuple):
    """Computes the signatures of the chunks and the trailer of a signed aws-chunked body."""

    key: bytes
    time: str
    scope: str
    signature: str
    """The request's seed signature, from which the first chunk's signature is chained."""

    def chunk(self, previous: str, sha256: str) -> str:
        """Return the signature of a chunk with this SHA-256 that follows the signature `previous`."""
        return self._sign(f"{_V4}-PAYLOAD\n{self.time}\n{self.scope}\n{previous}\n{_EMPTY_SHA256}\n{sha256}")

    def trailer(self, previous: str, sha256: str) -> str:
        """Return the signature of a trailer with this SHA-256 that follows the signature `previous`."""
        return self._sign(f"{_V4}-TRAILER\n{self.time}\n{self.scope}\n{previous}\n{sha256}")

    def _sign(self, text: str) -> str:
        return _hmac(self.key, text).hex()


class SignatureClaim(NamedTuple):
    """An access key and a signature that has not been verified yet."""

    access_key: str
    version: int
    """The signature version: 4 or 2."""
    scope: str
    """The credential scope (date, region, service, `aws4_request`), or empty for version 2. Any region is accepted."""
    string_to_sign: str
    canonical_request: str
    """The text whose SHA-256 appears in `string_to_sign`, or empty for version 2."""
    signature: str
    also_accepted: tuple[str, ...] = ()
    """Other strings to sign for the same request, in version 2."""

    @property
    def region(self) -> str:
        """The region that the client signed for; empty for version 2."""
        return self.scope.split("/")[1] if self.scope else ""

    def check(self, secret: str) -> SigningKey | None:
        """Verify the signature. Raises S3Error SignatureDoesNotMatch.

        Returns the key for verifying the body's chunks, or None for version 2, which has no signed chunks.
        """
        key = self.verify(secret)
        if self.version == 2:
            return None
        return SigningKey(key, self.string_to_sign.split("\n")[1], self.scope, self.signature)

    def verify(self, secret: str) -> bytes:
        """Verify the signature like `check`, and return the raw signing key."""
        key = secret.encode()
        if self.version == 2:
            texts = (self.string_to_sign, *self.also_accepted)
            self._compare(*(base64.b64encode(hmac.digest(key, _raw(it), "sha1")).decode() for it in texts))
            return key
        key = _derive_key(secret, self.scope)
        self._compare(_hmac(key, self.string_to_sign).hex())
        return key

    def _compare(self, *expected: str) -> None:
        if not any(hmac.compare_digest(it.encode(), _raw(self.signature)) for it in expected):
            raise S3Error(
                "SignatureDoesNotMatch", AWSAccessKeyId=self.access_key, StringToSign=self.string_to_sign,
                SignatureProvided=self.signature, CanonicalRequest=self.canonical_request,
            )


def parse_signature(method: str, path: str, query: str, headers: Mapping[str, str], now: datetime, *,
               host_bucket: str = "", service: str = "s3", body_sha256: str = "") -> SignatureClaim | None:
    """Extract the access key and signature from a request, or return None if it is anonymous.

    `path` and `query` are undecoded. `headers` has lowercase names, repeated values joined by commas, and bytes as
    Latin-1. `host_bucket` is the bucket of a virtual-hosted-style request. Services other than S3 sign `body_sha256`
    without sending it. Raises S3Error if the signature is malformed, expired or not yet valid.
    """
    parameters = _parameters(query) if query else []
    names = dict(reversed(parameters))  # the first value of a repeated name wins
    request = _SignedRequest(method, path, parameters, names, headers, now, host_bucket, service, body_sha256)
    authorization = headers.get("authorization", "")
    sources = [bool(authorization), "X-Amz-Algorithm" in names, "AWSAccessKeyId" in names]
    if sum(sources) > 1:
        raise S3Error("InvalidArgument", "Sign either in the Authorization header or in the URL, not both",
                      ArgumentName="Authorization", ArgumentValue=authorization)
    if "X-Amz-Algorithm" in names:
        return _v4_in_url(request)
    if "AWSAccessKeyId" in names:
        return _v2_in_url(request)
    if not authorization:
        return None
    kind, _, rest = authorization.partition(" ")
    if kind == _V4:
        return _v4_in_header(request, rest)
    if kind == "AWS":
        return _v2_in_header(request, rest)
    _reject_ecdsa(kind)
    raise S3Error("InvalidArgument", f"Unsupported authorization type: {_V4} is required",
                  ArgumentName="Authorization", ArgumentValue=authorization)


def parse_form_signature(fields: Mapping[str, str]) -> SignatureClaim:
    """Extract the signature of a form's POST policy. `fields` has lowercase names. Raises S3Error."""
    policy = fields.get("policy", "")
    if not (policy and policy.isascii()):
        raise S3Error("AccessDenied", "A form needs a signed policy")
    if "x-amz-signature" not in fields:
        access_key, signature = fields.get("awsaccesskeyid", ""), fields.get("signature", "")
        if not signature:
            raise S3Error("InvalidArgument", "A form with a policy must have a signature", ArgumentName="signature")
        return SignatureClaim(access_key, 2, "", policy, "", _as_header(signature))
    if fields.get("x-amz-algorithm") != _V4:
        raise invalid_argument("x-amz-algorithm", f"must be {_V4}")
    time = _signing_time(fields)
    access_key, scope = _credential(_as_header(fields.get("x-amz-credential", "")), time, "InvalidArgument")
    return SignatureClaim(access_key, 4, scope, policy, "", _as_header(fields["x-amz-signature"]))


def _as_header(text: str) -> str:
    return text.encode().decode("latin-1")


class _SignedRequest(NamedTuple):
    method: str
    path: str
    parameters: list[tuple[str, str]]
    """The percent-decoded query parameters, with bytes as Latin-1."""
    by_name: dict[str, str]
    """The first value of each parameter."""
    headers: Mapping[str, str]
    now: datetime
    host_bucket: str
    service: str
    body_sha256: str

    def parameter(self, name: str) -> str:
        return self.by_name.get(name, "")


def _parameters(query: str) -> list[tuple[str, str]]:
    def decoded(text: str) -> str:
        return unquote_to_bytes(_raw(text.replace("+", " "))).decode("latin-1")

    parts = (part.partition("=") for part in query.split("&") if part)
    return [(decoded(name), decoded(value)) for name, _, value in parts]


# --- version 4 -----------------------------------------------------------------------------------------------------

def _v4_in_header(request: _SignedRequest, text: str) -> SignatureClaim:
    code = "AuthorizationHeaderMalformed"
    fields = dict(part.strip().partition("=")[::2] for part in text.split(","))
    missing = {"Credential", "SignedHeaders", "Signature"} - fields.keys()
    if missing:
        raise S3Error(code, f"The Authorization header has no {' and no '.join(sorted(missing))}")
    payload = request.body_sha256 or request.headers.get("x-amz-content-sha256")
    if payload is None:
        raise S3Error("InvalidRequest", "Missing required header for this request: x-amz-content-sha256")
    time = _signing_time(request.headers)
    _check_skew(time, request.now)
    access_key, scope = _credential(fields["Credential"], time, code, request.service)
    return _v4_claim(request, access_key, scope, time, fields["SignedHeaders"], payload, fields["Signature"])


def _v4_in_url(request: _SignedRequest) -> SignatureClaim:
    code = "AuthorizationQueryParametersError"
    algorithm = request.parameter("X-Amz-Algorithm")
    _reject_ecdsa(algorithm)
    if algorithm != _V4:
        raise S3Error(code, f"X-Amz-Algorithm must be {_V4}")
    required = ("X-Amz-Credential", "X-Amz-Date", "X-Amz-Expires", "X-Amz-SignedHeaders", "X-Amz-Signature")
    missing = [name for name in required if not request.parameter(name)]
    if missing:
        raise S3Error(code, f"The URL has no {' and no '.join(missing)}")
    time = _parse_time(request.parameter("X-Amz-Date"))
    if time is None:
        raise S3Error(code, "X-Amz-Date must have the form 20260102T030405Z")
    expires = request.parameter("X-Amz-Expires")
    if not (_SECONDS.fullmatch(expires.removeprefix("-")) and int(expires) <= MAX_EXPIRES_S):
        raise S3Error(code, f"X-Amz-Expires must be a number of seconds, up to {MAX_EXPIRES_S} (a week)")
    access_key, scope = _credential(request.parameter("X-Amz-Credential"), time, code, request.service)
    if (time - request.now).total_seconds() > MAX_SKEW_S:
        raise S3Error("AccessDenied", "Request is not valid yet", ServerTime=_iso(request.now))
    if int(expires) <= 0:
        raise S3Error("AccessDenied", "Request has expired: X-Amz-Expires is not above 0")
    _check_expiry(time + timedelta(seconds=int(expires)), request.now)
    sent = request.body_sha256 or request.headers.get("x-amz-content-sha256", UNSIGNED_PAYLOAD)
    payload = request.parameter("X-Amz-Content-Sha256") or sent
    if payload != sent:  # the body is verified against the header only
        raise S3Error("AccessDenied", "The URL is for a request with the header x-amz-content-sha256: " + payload)
    return _v4_claim(request, access_key, scope, time, request.parameter("X-Amz-SignedHeaders"), payload,
                     request.parameter("X-Amz-Signature"))


def _v4_claim(request: _SignedRequest, access_key: str, scope: str, time: datetime, signed: str, payload: str,
        signature: str) -> SignatureClaim:
    headers, path = request.headers, request.path
    if not _UNESCAPED.fullmatch(path):
        path = _escape(unquote_to_bytes(_raw(path)).decode("latin-1"), "/")
    query = _canonical_query(request.parameters) if request.parameters else ""
    fields = [f"{name}:{_trim(headers.get(name, ''))}" for name in _signed_names(signed, tuple(headers))]
    canonical = "\n".join((request.method, path, query, *fields, "", signed, payload))
    text = "\n".join((_V4, _format_time(time), scope, sha256(_raw(canonical)).digest().hex()))
    return SignatureClaim(access_key, 4, scope, text, canonical, signature)


def _canonical_query(parameters: list[tuple[str, str]]) -> str:
    escaped = sorted((_escape(name), _escape(value)) for name, value in parameters)
    return "&".join(f"{name}={value}" for name, value in escaped if name != "X-Amz-Signature")


@functools.lru_cache(32)  # a client sends the same header names with each request
def _signed_names(signed: str, sent: tuple[str, ...]) -> tuple[str, ...]:
    """Split SignedHeaders. Raises S3Error if the request has a header that must be signed but is not."""
    names = tuple(signed.split(";"))
    required = {name for name in sent if name == "host" or name.startswith("x-amz-")}
    unsigned = required - {*names, "x-amz-content-sha256"}  # that header is signed as the payload hash
    if unsigned:
        raise S3Error("AccessDenied", "There were headers present in the request which were not signed",
                      HeadersNotSigned=", ".join(sorted(unsigned)))
    return names


@functools.lru_cache(32)
def _credential(text: str, time: datetime, code: str, expected_service: str = "s3") -> tuple[str, str]:
    """Split a credential into the access key, which may contain slashes, and the scope."""
    parts = text.rsplit("/", 4)
    if len(parts) != 5 or not parts[0]:
        raise S3Error(code, "The credential must be ACCESS_KEY/YYYYMMDD/REGION/s3/aws4_request")
    access_key, day, _, service, end = parts
    if day != _format_time(time)[:8]:
        raise S3Error(code, f"The date of the credential, {day}, does not match the request")
    if (service, end) != (expected_service, "aws4_request"):
        raise S3Error(code, f"The credential is for {service}/{end}; {expected_service}/aws4_request is required")
    return access_key, "/".join(parts[1:])


def _reject_ecdsa(algorithm: str) -> None:
    if algorithm.startswith("AWS4-ECDSA"):
        raise S3Error("NotImplemented", f"Signatures of {algorithm} (SigV4A) are not supported: use {_V4}")


# --- version 2 -----------------------------------------------------------------------------------------------------

def _v2_in_header(request: _SignedRequest, text: str) -> SignatureClaim:
    access_key, _, signature = text.strip().rpartition(":")
    if not access_key:
        raise S3Error("InvalidArgument", "AWS authorization header is invalid: AWS ACCESS_KEY:SIGNATURE is required",
                      ArgumentName="Authorization", ArgumentValue=text)
    _check_skew(_signing_time(request.headers), request.now)
    date = "" if "x-amz-date" in request.headers else request.headers.get("date", "")
    return _v2_claim(request, access_key, date, signature)


def _v2_in_url(request: _SignedRequest) -> SignatureClaim:
    access_key, signature, expires = map(request.parameter, ("AWSAccessKeyId", "Signature", "Expires"))
    if not (access_key and signature and expires):
        raise S3Error("AccessDenied", "Query-string authentication requires the Signature, Expires and AWSAccessKeyId "
                                      "parameters")
    if not _SECONDS.fullmatch(expires):
        raise S3Error("AccessDenied", "Invalid date (should be seconds since epoch)")
    _check_expiry(datetime.fromtimestamp(int(expires), UTC), request.now)
    return _v2_claim(request, access_key, expires, signature)


def _v2_claim(request: _SignedRequest, access_key: str, date: str, signature: str) -> SignatureClaim:
    # boto3 moves some headers into the query
    headers = {name.lower(): value for name, value in request.parameters} | dict(request.headers)
    amz = sorted((name, value.strip(" \t")) for name, value in headers.items() if name.startswith("x-amz-"))
    query = sorted((name, value) for name, value in request.parameters if name in SUBRESOURCES)
    # Version 2 does not escape its separators: two signed inputs could be sent as one, which would remove the second.
    lines = [headers.get("content-md5", ""), headers.get("content-type", ""), *(name + value for name, value in amz)]
    if (any("\n" in line for line in lines) or any(":" in name for name, _ in amz)
            or any(_JOINED_PARAMETER.search(value) for _, value in query)):
        raise S3Error("AccessDenied", "This request is ambiguous in signature version 2: sign it with version 4")
    resource = (f"/{request.host_bucket}" if request.host_bucket else "") + request.path
    if resource.count("/") == 1 and resource != "/":
        resource += "/"  # a bare bucket path is signed with a trailing slash, but often sent without one
    head = "\n".join((
        request.method, headers.get("content-md5", ""), headers.get("content-type", ""), date,
        *(f"{name}:{value}" for name, value in amz), resource,
    ))
    also_accepted = []
    # botocore does not sign `attributes`. The signed header stands for it, so a request must have both or neither.
    if _ATTRIBUTES in headers:
        if "attributes" not in request.by_name:
            raise S3Error("AccessDenied", f"In signature version 2, {_ATTRIBUTES} is only for GetObjectAttributes")
        also_accepted = [head + _v2_query([it for it in query if it[0] != "attributes"])]
    return SignatureClaim(access_key, 2, "", head + _v2_query(query), "", signature, tuple(also_accepted))


def _v2_query(parameters: list[tuple[str, str]]) -> str:
    return "?" * bool(parameters) + "&".join(f"{name}={value}" if value else name for name, value in parameters)


# --- both versions -------------------------------------------------------------------------------------------------

@functools.lru_cache
def _derive_key(secret: str, scope: str) -> bytes:
    key = b"AWS4" + secret.encode()
    for part in scope.split("/"):
        key = _hmac(key, part)
    return key


@functools.lru_cache
def _parse_time(text: str) -> datetime | None:
    """Parse a timestamp like `20260102T030405Z`, or return None."""
    try:
        return datetime.fromisoformat(text) if _TIME.fullmatch(text) else None
    except ValueError:
        return None


@functools.lru_cache
def _format_time(time: datetime) -> str:
    """The inverse of `_parse_time`."""
    return f"{time:%Y%m%dT%H%M%SZ}"


def _signing_time(headers: Mapping[str, str]) -> datetime:
    """Return the signing time. Version 4 sends it as `20260102T030405Z`, and version 2 as an HTTP date."""
    text = headers.get("x-amz-date", headers.get("date", ""))
    if time := _parse_time(text):
        return time
    try:
        time = parsedate_to_datetime(text)
        time = time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except (ValueError, OverflowError):
        time = _EPOCH
    if time <= _EPOCH:
        raise S3Error("AccessDenied", "AWS authentication requires a valid Date or x-amz-date header")
    return time


def _check_skew(time: datetime, now: datetime) -> None:
    if abs((time - now).total_seconds()) > MAX_SKEW_S:
        raise S3Error("RequestTimeTooSkewed", RequestTime=_iso(time), ServerTime=_iso(now),
                      MaxAllowedSkewMilliseconds=str(MAX_SKEW_S * 1000))


def _check_expiry(until: datetime, now: datetime) -> None:
    if now > until:
        raise S3Error("AccessDenied", "Request has expired", Expires=_iso(until), ServerTime=_iso(now))


def _iso(time: datetime) -> str:
    return f"{time:%Y-%m-%dT%H:%M:%SZ}"


def _hmac(key: bytes, text: str) -> bytes:
    mac = _cached_hmac(key).copy()
    mac.update(_raw(text))
    return mac.digest()


@functools.lru_cache
def _cached_hmac(key: bytes) -> hmac.HMAC:
    """Cache a keyed HMAC for copying, because OpenSSL 3 takes longer to initialize one than to sign."""
    return hmac.new(key, digestmod="sha256")


def _raw(text: str) -> bytes:
    """Recover the bytes that WSGI passed as Latin-1."""
    return text.encode("latin-1")


def _escape(text: str, safe: str = "") -> str:
    return quote(_raw(text), safe="-_.~" + safe)


def _trim(value: str) -> str:
    """Trim and collapse whitespace. This works on bytes, since a UTF-8 continuation byte can look like a space."""
    return b" ".join(_raw(value).split()).decode("latin-1")
