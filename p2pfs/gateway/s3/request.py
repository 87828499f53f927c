"""Represents an S3 request: its bucket and key, its inputs, who signed it, and the version that it names.

Its URL is path-style (`/bucket/key`) or virtual-hosted (`bucket.s3.example.com/key`).
"""

import contextlib
import functools
import random
from collections.abc import Callable, Collection
from datetime import UTC, datetime
from typing import NamedTuple
from urllib.parse import unquote_plus, unquote_to_bytes
from wsgiref.types import WSGIEnvironment

from werkzeug.wrappers import Request

from p2pfs import errors
from p2pfs.access.principal import ANONYMOUS, Principal
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.object_headers import marker_headers
from p2pfs.gateway.common.credentials import Credentials, SessionExpired, Signer, UnknownKey
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.http.body import Body, gather_document
from p2pfs.gateway.http.server import FIELDS
from p2pfs.gateway.s3 import inputs
from p2pfs.gateway.s3.form_parser import Form
from p2pfs.gateway.s3.payload import Payload
from p2pfs.gateway.s3.signing import SignatureClaim, SigningKey, parse_signature
from p2pfs.ledger.rows import MAX_ORIGIN_CHARS, Origin
from p2pfs.s3_formats.checks import check_key
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument
from p2pfs.s3_formats.xml_documents import MAX_BYTES

VIRTUAL_HOST_HINT = (
    "If the client puts the bucket into the host name, add the rest of that name to [s3] domains, "
    "or set the client to path style (forcePathStyle)"
)
SESSION_TOKEN = "x-amz-security-token"
ENTITY_HEADERS = ("content-", "cache-control", "expires")
"""In a form upload, these headers describe the form and not the file in it."""
FORM_HEADERS = (*ENTITY_HEADERS, "x-amz-", "if-")


class S3Address(NamedTuple):
    """The bucket and key of a request. Each is empty if the request does not name it."""

    bucket: str = ""
    key: str = ""
    is_virtual_hosted: bool = False
    """Whether the request is virtual-hosted-style, with the bucket in the host name."""


def parse_address(path: str, host: str = "", domains: Collection[str] = ()) -> S3Address:
    """Parse the raw path, taking the bucket from the Host header if that is a subdomain of one of `domains`.

    Percent-escapes are decoded once. Raises S3Error InvalidURI or KeyTooLongError. Bucket names are validated only on
    creation (`check_bucket_name`); otherwise an invalid name is simply a bucket that does not exist.
    """
    name = host.lower().partition(":")[0].rstrip(".")
    # One domain may be below another. The longest counts, and it is no bucket of the other.
    domain = max((it for it in domains if f".{name}".endswith(f".{it.lower()}")), key=len, default=name)
    if len(name) > len(domain):
        return S3Address(name[: -len(domain) - 1], decode_key(path[1:]), True)
    bucket, _, key = path[1:].partition("/")
    return S3Address(_unquote(bucket), decode_key(key))


def decode_key(raw: str) -> str:
    """Percent-decode a key. Raises S3Error InvalidURI or KeyTooLongError."""
    return check_key(_unquote(raw))


def decode_source(text: str) -> str:
    """Return `BUCKET/KEY` of an `x-amz-copy-source`. As on Amazon S3, `+` is a space there. Raises S3Error."""
    with contextlib.suppress(UnicodeError):
        text = text.encode("latin-1").decode()  # header bytes arrive as Latin-1
    try:
        return unquote_plus(text.partition("?")[0], errors="strict").removeprefix("/")
    except UnicodeError:
        raise invalid_argument("x-amz-copy-source", "must be percent-encoded UTF-8") from None


def _unquote(raw: str) -> str:
    """Percent-decode a path as UTF-8. WSGI passes the path's bytes as Latin-1."""
    if raw.isascii() and "%" not in raw:
        return raw
    try:
        return unquote_to_bytes(raw.encode("latin-1")).decode()
    except UnicodeError:
        raise S3Error("InvalidURI", "The path is not UTF-8") from None


class S3Request:
    """The state of one S3 request. The address is parsed and the signature verified on first use."""

    sts_action = ""
    """Set if the request is for STS, which has its own form of errors."""
    _signing_key: SigningKey | None = None

    def __init__(
        self, environ: WSGIEnvironment, node: NodeClient, backend: Backend, credentials: Credentials, domains: list[str]
    ) -> None:
        self.environ = environ
        self.body: Body = environ["wsgi.input"]
        self.node = node
        self.backend = backend
        self.method: str = environ["REQUEST_METHOD"]
        self.id = f"{random.getrandbits(64):016X}"
        """Identifies the request in responses and in the log."""
        self.credentials = credentials
        self._domains = domains
        self.path, _, self.raw_query = environ["RAW_URI"].partition("?")
        self.headers: dict[str, str] = environ[FIELDS]
        """The headers by lowercase name. `read_query` and `adopt_form` add inputs from the query and the form."""
        self.query: dict[str, str] = {}
        self.form: Form | None = None
        self._document: bytes | None = None

    def read_query(self) -> None:
        """Split the query into parameters and headers. Raises S3Error."""
        if self.raw_query:
            self.query, self.headers = inputs.from_query(self.method, self.raw_query, self.headers)

    def adopt_form(self, form: Form, key: str) -> None:
        """Take the key and the object's headers from a form, as if this were a PutObject. Raises S3Error."""
        fields = inputs.from_form(form.fields)
        # Other fields belong to the page and must not be mistaken for headers such as Referer or Origin.
        headers = {name: value for name, value in fields.items() if name.startswith(FORM_HEADERS)}
        transport = {name: value for name, value in self.headers.items() if not name.startswith(ENTITY_HEADERS)}
        self.headers = inputs.add(transport, headers.items())
        self.address = self.address._replace(key=key)
        self.form = form

    @property
    def wsgi(self) -> Request:
        """A werkzeug request, for the few operations that need the client's address or the URL."""
        return Request(self.environ)

    @functools.cached_property
    def address(self) -> S3Address:
        """The bucket and key. Raises S3Error."""
        return parse_address(self.path, self.headers.get("host", ""), self._domains)

    @property
    def bucket(self) -> str:
        """The bucket name, or an empty string if the request has none."""
        return self.address.bucket

    @property
    def key(self) -> str:
        """The object key, or an empty string if the request has none."""
        return self.address.key

    @functools.cached_property
    def claim(self) -> SignatureClaim | None:
        """The unverified signature from the header or URL, or None if there is none. Raises S3Error."""
        host_bucket = self.address.bucket if self.address.is_virtual_hosted else ""
        return parse_signature(
            self.method, self.path, self.raw_query, self.environ[FIELDS], datetime.now(UTC), host_bucket=host_bucket
        )

    @functools.cached_property
    def principal(self) -> Principal:
        """The caller. Raises S3Error for invalid credentials."""
        if self.claim is None:
            return ANONYMOUS
        principal, secret = self._signer(self.claim, self.headers.get(SESSION_TOKEN, ""))
        self._signing_key = self.claim.check(secret)
        self.credentials.note_use(principal.access_key)
        return principal

    def authenticate(self, claim: SignatureClaim, session_token: str) -> Signer:
        """Verify the signature of a form or of a call to STS, and make its signer the caller. Raises S3Error."""
        principal, secret = self._signer(claim, session_token)
        claim.verify(secret)
        self.credentials.note_use(principal.access_key)
        self.claim, self.principal = claim, principal
        return Signer(principal, secret)

    def _signer(self, claim: SignatureClaim, session_token: str) -> Signer:
        try:
            return self.credentials.signer(claim.access_key, session_token)
        except UnknownKey as error:
            raise S3Error.of("InvalidAccessKeyId", error, AWSAccessKeyId=claim.access_key) from None
        except errors.IdentityRefused as error:
            raise S3Error.of("ExpiredToken" if isinstance(error, SessionExpired) else "InvalidToken", error) from None

    @property
    def verified_principal(self) -> Principal:
        """Like `principal`, but never raises: anonymous unless the credentials have been verified already."""
        return self.principal if "principal" in vars(self) else ANONYMOUS

    def origin(self, operation: str) -> Origin:
        """Return what events say about this request. Raises S3Error for an invalid signature."""
        address = self.environ.get("REMOTE_ADDR", "")[:MAX_ORIGIN_CHARS]
        return Origin(operation, self.principal.access_key, address, self.id, self.principal.user)

    def confirm_caller(self) -> None:
        """Raise S3Error if the caller's key was removed or narrowed while it sent the body, which it can drag out."""
        known = self.verified_principal
        if known.access_key:
            try:
                parent = self.credentials.signer(known.access_key).principal
            except UnknownKey as error:
                raise S3Error.of("InvalidAccessKeyId", error, AWSAccessKeyId=known.access_key) from None
            if parent.key_id != known.key_id:
                raise S3Error("AccessDenied", "The access key was changed during this request")

    def _chunk_key(self) -> SigningKey | None:
        return None if self.principal.is_anonymous else self._signing_key

    def payload(self, *extra: str) -> Payload:
        """Return the body as a verifying stream that also computes the checksums named in `extra`."""
        return Payload(self.body, self.headers, self._chunk_key(), extra)

    def document(self, ignore_prefix: str = "\0") -> bytes:
        """Read and verify a short body, ignoring headers with the prefix `ignore_prefix`. Raises S3Error."""
        if self._document is None:  # a policy's condition may have read it before the handler does
            self._document = self._read_document(ignore_prefix)
            self.confirm_caller()
        return self._document

    def _read_document(self, ignore_prefix: str) -> bytes:
        headers = {name: value for name, value in self.headers.items() if not name.startswith(ignore_prefix)}
        payload = Payload(self.body, headers, self._chunk_key())
        document = gather_document(self.environ, lambda size: self.body.read(size, payload), MAX_BYTES + 1)
        if len(document) > MAX_BYTES:
            raise S3Error("MalformedXML", f"The document is longer than {MAX_BYTES} bytes")
        return document


def require_content(request: S3Request, obj: Object) -> Object:
    """Return a version. Raises S3Error MethodNotAllowed if it is a delete marker."""
    if not obj.cid:
        raise S3Error(
            "MethodNotAllowed", headers=marker_headers(obj), Method=request.method, ResourceType="DeleteMarker"
        )
    return obj


def requested_version(request: S3Request) -> Object:
    """Return the version that `versionId` names, or else the current one. Raises S3Error, also for a delete marker."""
    version_id = request.query.get("versionId", "")
    return require_content(request, request.backend.object(request.bucket, request.key, version_id))


def update_version(request: S3Request, update: Callable[[Object], Object]) -> Object:
    """Apply `update` to the version that `versionId` names, or else to the current one. Returns the result."""
    return request.backend.update_metadata(
        request.bucket, request.key, request.query.get("versionId", ""), lambda it: update(require_content(request, it))
    )
