"""Handles OBJECT and its variants, which make a stored file an object without copying it."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.handlers.write_objects import new_object
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.object_keys import new_metadata
from p2pfs.buckets.names import SCHEME, check_text, split_name
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.buckets.rows import ObjectContent
from p2pfs.buckets.verbs import MAX_WRITE_ID
from p2pfs.content.reading.reader import Reader
from p2pfs.content.reading.small_reads import SmallReader
from p2pfs.content.replicate import Replicator
from p2pfs.content.upload import Uploads
from p2pfs.formats.crypt import segments
from p2pfs.formats.crypt.encrypted_content import EncryptedContent
from p2pfs.formats.crypt.segments import KEY_BYTES
from p2pfs.formats.ipld.cid import CID
from p2pfs.net.handler_session import Session, handles
from p2pfs.pins import verbs
from p2pfs.pins.batch_verbs import LINKOBJECTS, Omitted, SmallLinks
from p2pfs.pins.resolve_ref import Resolver
from p2pfs.pins.verbs import FullLinkRequest, KeyedLinkRequest, Linked, LinkRequest
from p2pfs.transfers.records import ingest_progress
from p2pfs.transfers.streams import Streams


@dataclass
class LinkHandlers:
    """Gives stored files a name in a bucket."""

    objects: Objects
    master_keys: MasterKeys
    replicator: Replicator
    uploads: Uploads
    reader: Reader
    small_reader: SmallReader
    resolver: Resolver
    streams: Streams
    policies: Policies

    @handles(verbs.OBJECT)
    def put_object(self, session: Session, request: LinkRequest) -> Linked:
        """Also store the file at a REF as `s3://BUCKET/KEY`. Its blocks are replicated before it appears."""
        return self._put(session, request.name, lambda: self.resolver.find_plain(request.ref).cid, None)

    @handles(verbs.OBJECTWITHKEY)
    def put_encrypted_object(self, session: Session, request: KeyedLinkRequest) -> Linked:
        """Like OBJECT, for a stream that the caller encrypted. The body is its key."""
        if len(key := request.body) != KEY_BYTES:
            raise errors.ProtocolError(f"the body of OBJECTWITHKEY is a key of {KEY_BYTES} bytes")
        return self._put(session, request.name, lambda: request.cid, key)

    @handles(verbs.LINKOBJECT)
    def link_object(self, session: Session, request: FullLinkRequest) -> Linked:
        """Like OBJECTWITHKEY, or with an empty body like OBJECT, for a private file or a write that may be repeated."""
        if len(key := request.body) not in (0, KEY_BYTES):
            raise errors.ProtocolError(f"the body of LINKOBJECT is empty, or a key of {KEY_BYTES} bytes")
        if len(request.write_id) > MAX_WRITE_ID:
            raise errors.ProtocolError(f"the ID of a write has at most {MAX_WRITE_ID} characters")
        return self._put(
            session, request.name, lambda: request.cid, key or None, bool(request.is_private), request.write_id
        )

    @handles(LINKOBJECTS)
    def link_small_objects(self, session: Session, request: SmallLinks) -> Omitted:
        """Like LINKOBJECT for files of one small leaf, which share their requests to members and rounds of Raft."""
        bucket, keys = request.bucket, [it.key for it in request.links]
        if not all(keys) or len(set(keys)) < len(keys):
            raise errors.ProtocolError("LINKOBJECTS requires distinct keys")
        for key in keys:
            split_name(check_text(f"{bucket}/{key}"))
        self.objects.bucket(bucket)
        # Not one of `reader.buffers`: a block that is rebuilt or hedged needs another of those.
        with self.streams.paced_buffers.share_for(session.quota_key).buffer() as scratch:
            contents = dict(self.small_reader.read([it.cid for it in request.links], scratch))
        policy = self.policies.bucket_policy(bucket)
        with self.uploads.open_upload(policy, has_stripes=False) as upload:
            upload.include_blocks(contents)
            objects = []
            for key, cid, is_private in request.links:
                if (data := contents.get(cid)) is not None:
                    etag = hashlib.md5(data, usedforsecurity=False).hexdigest()
                    content = ObjectContent(str(cid), len(data), 1, policy.replicas, str(upload.coding or ""))
                    objects.append(new_object(key, etag, is_private, request.write_id).with_content(content))
            upload.commit(lambda: self.objects.put(bucket, objects, session.check_awaited))
        return Omitted([it.key for it in request.links if it.cid not in contents])

    def _put(
        self, session: Session, name: str, find: Callable[[], CID], object_key: bytes | None,
        is_private: bool = False, write_id: str = "",
    ) -> Linked:
        bucket, key = split_name(name)
        if not key:
            raise errors.UsageError(f"{name!r}: an object name must have the form {SCHEME}BUCKET/KEY")
        backend = self.objects
        backend.bucket(bucket)
        cid = find()
        kind, stored_size, *_ = self.reader.entry(cid)
        if kind != "file" or stored_size is None:
            raise errors.UsageError(f"{cid} is a {kind}, and an object is a file")
        size = stored_size if object_key is None else self.check_key(session, cid, stored_size, object_key)
        policy = self.policies.bucket_policy(bucket)
        upload = self.uploads.open_upload(policy)
        with ingest_progress(session, upload.ingest), upload:
            blocks = upload.include(cid)
            upload.finish()
            # Use the form of a multipart ETag, so that clients know it is not the MD5 of the content.
            new = new_object(key, f"{cid.multihash[-16:].hex()}-1", is_private, write_id).with_content(
                ObjectContent(str(cid), stored_size, blocks, policy.replicas, str(upload.coding or ""))
            )
            if object_key is not None:
                new = new.replace(encryption=new_metadata(self.master_keys, backend.bucket(bucket), object_key, size))
            upload.commit(lambda: backend.put(bucket, [new], session.check_awaited))
        self.replicator.uncommitted.end_sequel(cid)  # usually it was just stored for this
        return Linked(cid, f"{SCHEME}{bucket}/{key}", size)

    def check_key(self, session: Session, cid: CID, stored_size: int, key: bytes) -> int:
        """Return the plaintext size of a stream that a client encrypted. Raises Refused unless its end decrypts."""
        try:
            size = segments.plaintext_size(stored_size)
            list(self.streams.plaintext(session, EncryptedContent.of(cid, [size], key), size, size))
        except errors.Corrupt as error:
            raise errors.Refused(f"{cid} is not encrypted with the given key: {error}") from None
        return size
