"""Makes a new version from an existing one, as CopyObject does: for a restore, a move or a change of metadata."""

from collections.abc import Callable, Mapping
from typing import NamedTuple
from urllib.parse import urlencode

from p2pfs.buckets import encryption
from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.backend import Backend
from p2pfs.gateway.buckets.copy_by_reference import share_content
from p2pfs.gateway.buckets.object_upload import ObjectUpload
from p2pfs.gateway.common.caller_node import CallerNode
from p2pfs.s3_formats.website_config import REDIRECT_LOCATION

NEEDS_CUSTOMER_KEY = "is encrypted with SSE-C; copy it through S3 with its key"


class ObjectCopy(NamedTuple):
    """A copy of `source`, which is in `bucket`. It has the target's default lock, and never loses its encryption."""

    bucket: str
    source: Object
    to_bucket: str
    to_key: str
    acl: str = ""

    def authorize(self, node: CallerNode, backend: Backend, version: str = "") -> None:
        """Raise Forbidden unless the caller may read the source and upload the copy."""
        old = self.source
        node.checks.authorize("GetObject", self.bucket, old.key, version)
        if old.tags:
            node.checks.authorize("GetObjectTagging", self.bucket, old.key, version)
        kept = {  # an S3 client would have to ask for these, so a policy's conditions apply to them
            "x-amz-tagging": urlencode(old.tags), "x-amz-storage-class": old.storage, "x-amz-acl": self.acl,
            REDIRECT_LOCATION: old.headers.get(REDIRECT_LOCATION), **self._kept_encryption(backend),
        }
        headers = {name: it for name, it in kept.items() if it}
        node.checks.authorize("PutObject", self.to_bucket, self.to_key, headers=headers)

    def put(self, node: CallerNode, backend: Backend, check: Callable[[Object | None], None]) -> Object:
        """Commit the copy with `Backend.put`."""
        with backend.open_upload(self.to_bucket) as upload:
            return backend.committing(upload).put(self.to_bucket, self._build(node, backend, upload), check)

    def replace(self, node: CallerNode, backend: Backend, old: Object) -> Object:
        """Commit the copy with `Backend.replace`."""
        with backend.open_upload(self.to_bucket) as upload:
            new = self._build(node, backend, upload)
            return backend.committing(upload).replace(self.bucket, old, self.to_bucket, new)

    def _build(self, node: CallerNode, backend: Backend, upload: ObjectUpload) -> Object:
        """Return the version to commit. Content is copied only to encrypt it."""
        old, target = self.source, backend.cached_bucket(self.to_bucket)
        new = old.as_copy(lock={}, acl=self.acl).replace(key=self.to_key, at=node.ledger.stamp_ms())
        if target.requires_encryption and not old.encryption:
            whole = new.replace(parts=[], part_sums=[], sums={} if old.parts else old.sums)
            stored = upload.write(lambda _: (it for it in node.read(old.cid)), whole, sse.new_key(node, target, {}))
            return stored.replace(at=node.ledger.stamp_ms())
        if encryption.is_managed(old.encryption):
            # Also under the same master key: a rotation that is running may already have passed the new row.
            settings = sse.requested_settings(self._kept_encryption(backend), target.encryption)
            key = sse.ManagedKey(node.master_keys.unwrap(old.encryption), settings)
            new = sse.with_binding_of(old, sse.with_metadata(node, new, key, old.length))
        return share_content(node.ledger, target.name, old, new)

    def _kept_encryption(self, backend: Backend) -> Mapping[str, str]:
        """Return the headers that ask for the source's encryption, unless another bucket's default replaces it."""
        if self.to_bucket != self.bucket and backend.cached_bucket(self.to_bucket).requires_encryption:
            return {}
        return sse.response_headers(self.source.encryption, has_context=True)
