"""Represents an S3 request: its bucket and key, the access key that signed it, and that key's permissions."""

from __future__ import annotations

import functools
import logging
import random
from datetime import UTC, datetime
from typing import Any

from werkzeug.wrappers import Request

from p2pfs import errors, green
from p2pfs.core.auth.rights import BACKUP, KEY_ROLES, Right
from p2pfs.core.meta.ledger import MAX_ORIGIN_CHARS, Origin
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.error_codes import S3Error
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.common.ttl_cache import TtlCache
from p2pfs.gateway.http.body import Body
from p2pfs.gateway.http.gather import gather
from p2pfs.gateway.http.server import FIELDS
from p2pfs.gateway.s3 import inputs
from p2pfs.gateway.s3.addressing import S3Address, parse_address
from p2pfs.gateway.s3.form_parser import Form
from p2pfs.gateway.s3.payload import Payload
from p2pfs.gateway.s3.signing import SignatureClaim, SigningKey, parse_signature
from p2pfs.gateway.s3.xml_documents import MAX_BYTES

log = logging.getLogger(__name__)

MAX_CACHED_KEYS = 1024
NO_RIGHTS = Right(0)
ENTITY_HEADERS = ("content-", "cache-control", "expires")
"""In a form upload, these headers describe the form and not the file in it."""
FORM_HEADERS = (*ENTITY_HEADERS, "x-amz-", "if-")


class AccessKeyCache:
    """A short-lived cache of access keys."""

    def __init__(self, node: NodeClient) -> None:
        self._node = node
        self._cache: TtlCache[dict[str, Any]] = TtlCache(MAX_CACHED_KEYS)
        self._group = green.Group("key-use")

    def find(self, access_key: str) -> dict[str, Any]:
        """Return the key's role, buckets and secret. Raises S3Error InvalidAccessKeyId, also if it has expired."""
        entry = self._cache.get(access_key)
        if entry is None:
            try:
                entry = self._node.signer(access_key)
            except errors.NotFound:
                raise S3Error("InvalidAccessKeyId", AWSAccessKeyId=access_key) from None
            entry.setdefault("buckets", [entry["bucket"]] if entry["bucket"] else [])  # an older node omits it
            self._cache.put(access_key, entry)
        if entry.get("expires") is not None and entry["expires"] * 1000 <= self._node.stamp_ms():
            raise S3Error("InvalidAccessKeyId", "This access key has expired", AWSAccessKeyId=access_key)
        return entry

    def note_use(self, entry: dict[str, Any]) -> None:
        """Record a valid signature in the background, if the node asked for that when `find` fetched the entry."""
        if entry.pop("is_use_due", False):
            self._group.spawn("record", self._record_use, entry["access_key"])

    def _record_use(self, access_key: str) -> None:
        try:
            self._node.record_key_use(access_key)
        except errors.P2pfsError as error:  # the node asks again when the entry has expired
            log.info("cannot record the use of the access key %s: %s", access_key, error)


ANONYMOUS = {"access_key": "", "role": "", "buckets": ["-"]}
"""The identity of an anonymous caller: it has no role and is limited to an invalid bucket name."""


class S3Request:
    """The state of one S3 request. The address is parsed and the signature verified on first use."""

    def __init__(
        self, environ: dict[str, Any], node: NodeClient, backend: Backend, access_keys: AccessKeyCache,
        domains: list[str]
    ) -> None:
        self._environ = environ
        self.body: Body = environ["wsgi.input"]
        self.node = node
        self.backend = backend
        self.method: str = environ["REQUEST_METHOD"]
        self.id = f"{random.getrandbits(64):016X}"
        """Identifies the request in responses and in the log."""
        self._access_keys = access_keys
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
        return Request(self._environ)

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
            self.method, self.path, self.raw_query, self._environ[FIELDS], datetime.now(UTC), host_bucket=host_bucket
        )

    @functools.cached_property
    def _identity(self) -> tuple[dict[str, Any], SigningKey | None]:
        if self.claim is None:
            return ANONYMOUS, None
        signer = self._access_keys.find(self.claim.access_key)
        signing_key = self.claim.check(signer["secret_key"])
        self._access_keys.note_use(signer)
        return signer, signing_key

    def authenticate(self, claim: SignatureClaim) -> None:
        """Verify a form's signature and make its signer the caller. Raises S3Error SignatureDoesNotMatch."""
        signer = self._access_keys.find(claim.access_key)
        claim.verify(signer["secret_key"])
        self._access_keys.note_use(signer)
        self.claim, self._identity = claim, (signer, None)

    @property
    def access_key(self) -> str:
        """The access key that signed the request, or an empty string if it is anonymous."""
        name: str = self._identity[0]["access_key"]
        return name

    @property
    def verified_access_key(self) -> str:
        """Like `access_key`, but never raises: empty unless a signature has been verified already."""
        return self.access_key if "_identity" in vars(self) else ""

    @property
    def bucket_scope(self) -> list[str]:
        """The buckets to which the access key is restricted, or an empty list if it is unrestricted."""
        names: list[str] = self._identity[0]["buckets"]
        return names

    @property
    def key_prefix(self) -> str:
        """The prefix of the object keys to which the access key is restricted, or an empty string."""
        prefix: str = self._identity[0].get("prefix", "")
        return prefix

    @property
    def is_write_once(self) -> bool:
        """Whether the access key has the role that cannot delete or overwrite."""
        role: str = self._identity[0]["role"]
        return role == BACKUP

    def is_in_scope(self, bucket: str) -> bool:
        """Return whether the access key is for this bucket."""
        return not self.bucket_scope or bucket in self.bucket_scope

    def may(self, right: Right) -> bool:
        """Return whether the access key's role has this right. Raises S3Error for an invalid signature."""
        return right in KEY_ROLES.get(self._identity[0]["role"], NO_RIGHTS)

    def denial(self, right: Right, bucket: str) -> S3Error | None:
        """Return the error if the access key does not have this right on the bucket, or None. Raises like `may`."""
        if not self.access_key:
            return S3Error("AccessDenied", "Sign the request: p2pfs-cli s3 key new makes an access key")
        if not self.may(right):
            return S3Error("AccessDenied", f"This access key has the role {self._identity[0]['role']}")
        if bucket and not self.is_in_scope(bucket):
            scope = f"bucket{'s' * (len(self.bucket_scope) > 1)} {', '.join(self.bucket_scope)}"
            return S3Error("AccessDenied", f"This access key is for the {scope} only")
        return None

    def origin(self, operation: str) -> Origin:
        """Return what events say about this request. Raises S3Error for an invalid signature."""
        return Origin(operation, self.access_key, self._environ.get("REMOTE_ADDR", "")[:MAX_ORIGIN_CHARS], self.id)

    def payload(self, *extra: str) -> Payload:
        """Return the body as a verifying stream that also computes the checksums named in `extra`."""
        return Payload(self.body, self.headers, self._identity[1], extra)

    def document(self, ignore_prefix: str = "\0") -> bytes:
        """Read and verify a short body, ignoring headers with the prefix `ignore_prefix`. Raises S3Error."""
        if self._document is None:  # a policy's condition may have read it before the handler does
            self._document = self._read_document(ignore_prefix)
        return self._document

    def _read_document(self, ignore_prefix: str) -> bytes:
        headers = {name: value for name, value in self.headers.items() if not name.startswith(ignore_prefix)}
        payload = Payload(self.body, headers, self._identity[1])
        document = gather(lambda size: self.body.read(size, payload), MAX_BYTES + 1)
        if len(document) > MAX_BYTES:
            raise S3Error("MalformedXML", f"The document is longer than {MAX_BYTES} bytes")
        return document
