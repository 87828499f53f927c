"""Chooses the key for an object's server-side encryption, and describes it in the row.

With SSE-C the client sends the key (`sse_c`). With SSE-S3 and SSE-KMS each object has a random key, which its row
holds wrapped by a master key of the cluster (`buckets/encryption.py`).
The two differ only in who names the master key.
"""

import base64
import contextlib
import json
import os
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets import encryption
from p2pfs.buckets.encryption import SSE_KMS, Metadata, Settings
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY
from p2pfs.buckets.rows import BucketInfo, Object
from p2pfs.formats.crypt import part_binding
from p2pfs.formats.crypt.encrypted_content import runs_of
from p2pfs.formats.crypt.segments import KEY_BYTES
from p2pfs.gateway.buckets import sse_c
from p2pfs.gateway.buckets.sse_c import CustomerKey
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.s3_formats.encryption_config import ALGORITHM, BUCKET_KEY, CONTEXT, KEY_ID, check_algorithm, parse_key_id
from p2pfs.s3_formats.error_codes import S3Error, invalid_argument

HEADERS = (ALGORITHM, KEY_ID, CONTEXT, BUCKET_KEY)
MAX_CONTEXT_BYTES = 2048


class ManagedKey(NamedTuple):
    """The key of one object with SSE-S3 or SSE-KMS."""

    key: bytes
    settings: Settings
    is_part: bool = False
    """Whether it encrypts a part, whose key is stored in the row of the upload."""
    binding: str = ""
    """The binding of the upload whose parts it encrypts (`formats/crypt/part_binding.py`)."""

    def new_metadata(self, node: NodeClient) -> dict[str, Any]:
        """Return the encryption metadata without the size. Call it just before the commit: keys may be rotated."""
        if self.is_part:
            return {"sse": self.settings["sse"]}
        with _master_key_errors():
            return {**self.settings, **node.master_keys.wrap(self.key, self.settings.get("kms", DEFAULT_KEY))}


Key = CustomerKey | ManagedKey


# --- choosing a key ----------------------------------------------------------------------------------

def new_key(node: NodeClient, bucket: BucketInfo, headers: Mapping[str, str]) -> Key | None:
    """Return the key for a new object as the headers or else the bucket demand, or None. Raises S3Error."""
    settings = requested_settings(headers, bucket.encryption)
    if (customer := sse_c.read_key(headers)) is not None:
        if bucket.encryption.get("blocks_sse_c"):
            raise S3Error("AccessDenied", "The bucket's encryption configuration blocks SSE-C")
        return customer
    return managed_key(node, settings) if settings else None


def managed_key(node: NodeClient, settings: Settings) -> ManagedKey:
    """Return a random key for a new object. Raises S3Error if its master key cannot be used."""
    check_master_key(node, settings.get("kms", DEFAULT_KEY))
    return ManagedKey(os.urandom(KEY_BYTES), settings)


def stored_key(node: NodeClient, obj: Object, customer: CustomerKey | None) -> Key | None:
    """Return the key of an existing object or upload, given the request's SSE-C key. Raises S3Error."""
    sse_c.check_key(obj.encryption, customer)
    if not encryption.is_managed(obj.encryption):
        return customer
    return ManagedKey(node.master_keys.unwrap(obj.encryption), {"sse": obj.encryption["sse"]}, is_part=True)


def part_key(node: NodeClient, upload: Object, customer: CustomerKey | None) -> Key | None:
    """Like `stored_key`, for a new part of an upload."""
    key = stored_key(node, upload, customer)
    return None if key is None else key._replace(binding=part_binding.binding_of(upload.encryption))


def differs(key: Key | None, stored: Metadata) -> bool:
    """Return whether a new key asks for other encryption than `stored` has. No key does not ask to decrypt."""
    if isinstance(key, ManagedKey):
        return any(key.settings.get(field) != stored.get(field) for field in ("sse", "kms", "bucket_key"))
    return key is not None


def check_master_key(node: NodeClient, name: str) -> None:
    """Raise S3Error unless new objects can be encrypted with this master key."""
    with _master_key_errors():
        node.master_keys.check(name)


@contextlib.contextmanager
def _master_key_errors() -> Iterator[None]:
    try:
        yield
    except errors.NotFound as error:
        raise S3Error("KMS.NotFoundException", str(error)) from None
    except errors.Refused as error:
        if type(error) is not errors.Refused:
            raise
        raise S3Error("NotImplemented", str(error)) from None


# --- request and response headers --------------------------------------------------------------------

def requested_settings(headers: Mapping[str, str], default: Mapping[str, Any]) -> Settings:
    """Return the managed encryption that the headers or else a bucket's default ask for. Raises S3Error."""
    if headers.keys().isdisjoint(HEADERS) and "sse" not in default:
        return {}
    requested: dict[str, Any] = {}
    if ALGORITHM in headers:
        requested["sse"] = check_algorithm(headers[ALGORITHM], ALGORITHM)
        if any(name.startswith(sse_c.HEADER_PREFIX) for name in headers):
            raise invalid_argument(ALGORITHM, "cannot be combined with a key of the client (SSE-C)")
    for name in (KEY_ID, CONTEXT):
        if name in headers and headers.get(ALGORITHM) != SSE_KMS:
            raise invalid_argument(name, f"needs {ALGORITHM}: {SSE_KMS}")
    if BUCKET_KEY in headers:
        if headers[BUCKET_KEY].lower() not in ("true", "false"):
            raise invalid_argument(BUCKET_KEY, "must be true or false")
        requested["bucket_key"] = headers[BUCKET_KEY].lower() == "true"
    if KEY_ID in headers:
        requested |= {"key": parse_key_id(headers[KEY_ID], KEY_ID), "key_id": headers[KEY_ID]}
    if CONTEXT in headers:
        requested["context"] = _check_context(headers[CONTEXT])
    return encryption.choose(default, requested, DEFAULT_KEY)


def _check_context(text: str) -> str:
    with contextlib.suppress(ValueError, RecursionError):
        pairs = json.loads(base64.b64decode(text, validate=True)) if len(text) <= MAX_CONTEXT_BYTES else None
        if isinstance(pairs, dict) and all(isinstance(value, str) for value in pairs.values()):
            return text
    raise invalid_argument(CONTEXT, f"must be a JSON object of strings, in at most {MAX_CONTEXT_BYTES} bytes of base64")


def reject_on_read(headers: Mapping[str, str]) -> None:
    """Raise S3Error InvalidArgument if a read has a header of managed encryption."""
    for name in HEADERS:
        if name in headers:
            raise invalid_argument(name, "is only valid on writes")


def check_repeated(headers: Mapping[str, str], upload: Object) -> None:
    """Raise S3Error if a later request of a multipart upload asks for other encryption than the upload has."""
    if headers.keys().isdisjoint(HEADERS):
        return
    settings = requested_settings(headers, {})
    for name, field in zip(HEADERS, ("sse", "kms", "context", "bucket_key"), strict=True):
        if name in headers and settings.get(field) != upload.encryption.get(field):
            raise S3Error("InvalidRequest", f"{name} differs from what the upload was created with")


def response_headers(stored: Metadata, key: Key | None = None, has_context: bool = False) -> dict[str, str]:
    """Return the headers that report an object's encryption. `key` matters only for SSE-C."""
    if not encryption.is_managed(stored):
        return key.headers() if isinstance(key, CustomerKey) else {}
    headers = {
        ALGORITHM: stored["sse"], KEY_ID: stored.get("kms_id") or stored.get("kms"),
        CONTEXT: has_context and stored.get("context"), BUCKET_KEY: stored.get("bucket_key") and "true",
    }
    return {name: value for name, value in headers.items() if value}


# --- metadata ----------------------------------------------------------------------------------------

def with_metadata(node: NodeClient, obj: Object, key: Key, length: int) -> Object:
    """Return the object with the encryption metadata for `length` bytes of plaintext under this key."""
    return obj.replace(encryption={**new_metadata(node, key), "size": length})


def new_metadata(node: NodeClient, key: Key) -> dict[str, Any]:
    """Return the encryption metadata for a key, without a size."""
    return key.new_verifier() if isinstance(key, CustomerKey) else key.new_metadata(node)


# --- binding the parts of multipart objects ----------------------------------------------------------

def upload_metadata(node: NodeClient, key: Key | None) -> dict[str, Any]:
    """Return the encryption metadata for a new upload."""
    if key is None:
        return {}
    fields = {"binding": part_binding.new_binding()}
    if isinstance(key, CustomerKey):  # clients need not send their key on completion
        fields["mac_key"] = part_binding.mac_key(key.key, fields["binding"]).hex()
    return new_metadata(node, key) | fields


def bind(obj: Object, upload: Object, key: Key | None) -> Object:
    """Return content from an upload's parts with the MAC that readers demand. Only SSE-C needs no `key`."""
    if not (binding := part_binding.binding_of(upload.encryption)):
        return obj
    mac_key = part_binding.stored_mac_key(upload.encryption) if key is None else part_binding.mac_key(key.key, binding)
    runs = runs_of(obj.parts or [obj.length])
    return obj.replace(encryption=part_binding.with_mac(obj.encryption, binding, mac_key, obj.cid, runs))


def with_binding_of(source: Object, copy: Object) -> Object:
    """Return a copy that shares its source's content and key with the source's MAC, valid or not."""
    fields = {name: value for name, value in source.encryption.items() if name in part_binding.FIELDS}
    return copy.replace(encryption=copy.encryption | fields)
