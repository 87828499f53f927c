"""Handles CREATEBUCKET and DELETEBUCKET, which follow the rules of S3, and the settings PARITY and ENCRYPTS."""

import os
from dataclasses import dataclass
from functools import partial

from p2pfs import errors
from p2pfs.buckets import orphaned_uploads, verbs
from p2pfs.buckets.bucket_objects import Objects
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.buckets.master_keys.object_keys import new_metadata
from p2pfs.buckets.names import NAME_RULE, SCHEME, is_bucket_name
from p2pfs.buckets.redundancy_policies import Policies
from p2pfs.buckets.rows import VERSION_KINDS, BucketInfo, bucket_row_key
from p2pfs.buckets.transactions import deletion, write_bucket
from p2pfs.buckets.verbs import Bucket, BucketName, BucketParity, ByBucket, Encrypts, NewBucket, ParityRequest
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.formats.crypt import segments
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import ABSENT, RowKey, Txn
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol.rights import Right


@dataclass
class BucketHandlers:
    """Manages buckets for clients that have no S3 gateway."""

    clock: ClusterClock
    ledger: ReplicatedLedger
    objects: Objects
    master_keys: MasterKeys
    policies: Policies

    @handles(verbs.CREATEBUCKET)
    def create(self, session: Session, request: NewBucket) -> Bucket:
        """Create an empty, private bucket."""
        name = _bare(request.bucket)
        if not is_bucket_name(name):
            raise errors.UsageError(f"{name[:80]!r} is not a valid bucket name: {NAME_RULE}")
        self.ledger.raft_cluster.ensure_ledger()
        bucket = BucketInfo(name, ABSENT, self.clock.object_stamp_ms())
        change = write_bucket(bucket.with_object_lock() if request.object_lock else bucket)
        if isinstance(orphaned_uploads.apply(self.ledger.raft_node, self.ledger.proposer, change), RowKey):
            raise errors.Refused(f"there is a bucket {name} already")
        return Bucket(name, 0, 0, bucket.at / 1000)

    @handles(verbs.DELETEBUCKET)
    def delete(self, session: Session, request: BucketName) -> Bucket:
        """Delete an empty bucket."""
        name = _bare(request.bucket)

        def plan() -> tuple[Txn, BucketInfo]:
            bucket = self.objects.bucket(name)
            # Unlike an access key with the role store, such a client cannot delete versions.
            if Right.ADMINISTER not in session.peer.rights and (
                names := bucket.admin_settings(may_delete_versions=False)
            ):
                raise errors.Forbidden(f"deleting a bucket with settings ({', '.join(names)}) needs the role admin")
            current, older = self.ledger.raft_node.read(
                lambda it: [it.usage(kind, name).rows for kind in VERSION_KINDS]
            )
            if current or older:
                raise errors.Refused(
                    f"the bucket {name} is not empty (objects: {current}; older versions and delete markers: {older}); "
                    f"p2pfs-cli ls --versions {SCHEME}{name} lists them"
                )
            return deletion(name, bucket.seq), bucket

        submit = partial(orphaned_uploads.apply, self.ledger.raft_node, self.ledger.proposer)
        return Bucket(name, 0, 0, self.objects.turns.commit(bucket_row_key(name), plan, submit).at / 1000)

    @handles(verbs.PARITY)
    def parity(self, session: Session, request: ParityRequest) -> BucketParity:
        """Return a bucket's parity setting, after changing it if the request has one."""
        if not is_bucket_name(bucket := _bare(request.bucket)):
            raise errors.NotFound(f"there is no bucket {bucket[:63]!r}")
        if request.setting is None:
            self.objects.bucket(bucket)
        else:
            self.policies.set_bucket_parity(bucket, request.setting)
        setting = self.policies.read_settings([bucket])[bucket]
        policy = self.policies.policy_of(setting)
        return BucketParity(bucket, setting, str(policy) if policy.is_coded else None, policy.replicas)

    @handles(verbs.ENCRYPTS)
    def bucket_encrypts(self, session: Session, request: ByBucket) -> Encrypts:
        """Return whether a bucket takes only encrypted objects. Raises NotFound, also for its master key."""
        bucket = self.objects.bucket(request.bucket)
        if bucket.requires_encryption:  # fail before the upload, not after
            new_metadata(self.master_keys, bucket, os.urandom(segments.KEY_BYTES), 0)
        return Encrypts(bucket.requires_encryption)


def _bare(name: str) -> str:
    return name.removeprefix(SCHEME).rstrip("/")
