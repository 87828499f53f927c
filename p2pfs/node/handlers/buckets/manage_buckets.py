"""Handles CREATEBUCKET and DELETEBUCKET, which follow the rules of S3, and the settings PARITY and ENCRYPTS."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

from p2pfs import errors
from p2pfs.buckets import orphaned_uploads
from p2pfs.buckets.master_keys.object_keys import new_metadata
from p2pfs.buckets.names import NAME_RULE, SCHEME, is_bucket_name
from p2pfs.buckets.rows import VERSION_KINDS, BucketInfo, bucket_row_key
from p2pfs.buckets.transactions import deletion, write_bucket
from p2pfs.formats.crypt import segments
from p2pfs.ledger.rows import ABSENT, RowKey, Txn
from p2pfs.net.handler_session import Session
from p2pfs.node.content.redundancy_policy import policy_of, read_settings, set_bucket_parity
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.rights import Right
from p2pfs.protocol.wire import Line


def create(services: Services, session: Session, line: Line) -> None:
    """CREATEBUCKET: create an empty, private bucket."""
    name, request = _read_request(session, object_lock=bool)
    if not is_bucket_name(name):
        raise errors.UsageError(f"{name[:80]!r} is not a valid bucket name: {NAME_RULE}")
    services.raft_cluster.ensure_ledger()
    bucket = BucketInfo(name, ABSENT, services.clock.object_stamp_ms())
    change = write_bucket(bucket.with_object_lock() if request.get("object_lock") else bucket)
    if isinstance(orphaned_uploads.apply(services.raft_node, services.proposer, change), RowKey):
        raise errors.Refused(f"there is a bucket {name} already")
    _reply(session, bucket)


def delete(services: Services, session: Session, line: Line) -> None:
    """DELETEBUCKET: delete an empty bucket."""
    name, _ = _read_request(session)

    def plan() -> tuple[Txn, BucketInfo]:
        bucket = services.objects.bucket(name)
        # Unlike an access key with the role store, such a client cannot delete versions.
        if Right.ADMINISTER not in session.peer.rights and (names := bucket.admin_settings(may_delete_versions=False)):
            raise errors.Forbidden(f"deleting a bucket with settings ({', '.join(names)}) needs the role admin")
        current, older = services.raft_node.read(lambda it: [it.usage(kind, name).rows for kind in VERSION_KINDS])
        if current or older:
            raise errors.Refused(
                f"the bucket {name} is not empty (objects: {current}; older versions and delete markers: {older}); "
                f"p2pfs-cli ls --versions {SCHEME}{name} lists them"
            )
        return deletion(name, bucket.seq), bucket

    submit = partial(orphaned_uploads.apply, services.raft_node, services.proposer)
    _reply(session, services.objects.turns.commit(bucket_row_key(name), plan, submit))


def _read_request(session: Session, **options: type) -> tuple[str, dict[str, Any]]:
    """Return the bucket's name and the options that are not null. Raises ProtocolError."""
    request = {key: value for key, value in wire.parse_json(session.body(), dict).items() if value is not None}
    name = request.pop("bucket", None)
    if not isinstance(name, str) or any(type(value) is not options.get(key) for key, value in request.items()):
        raise errors.ProtocolError(f"the fields of this request are {', '.join(['bucket', *options])}")
    return name.removeprefix(SCHEME).removesuffix("/"), request


def _reply(session: Session, bucket: BucketInfo) -> None:
    session.reply(wire.dump_json({"name": bucket.name, "objects": 0, "bytes": 0, "created": bucket.at / 1000}))


def parity(services: Services, session: Session, line: Line) -> None:
    """PARITY: return a bucket's parity setting, after changing it if the body has one."""
    request: dict[str, Any] = wire.parse_json(session.body(), dict)
    bucket, setting = request.get("bucket"), request.get("setting")
    if not isinstance(bucket, str) or not isinstance(setting, str | None):
        raise errors.ProtocolError("bucket and setting must be strings")
    bucket = bucket.removeprefix(SCHEME).rstrip("/")
    if not is_bucket_name(bucket):
        raise errors.NotFound(f"there is no bucket {bucket[:63]!r}")
    if setting is None:
        services.objects.bucket(bucket)
    else:
        set_bucket_parity(services, bucket, setting)
    setting = read_settings(services, [bucket])[bucket]
    policy = policy_of(services, setting)
    session.reply(wire.dump_json({
        "name": bucket, "setting": setting, "parity": str(policy) if policy.is_coded else None,
        "replicas": policy.replicas,
    }))


def bucket_encrypts(services: Services, session: Session, line: Line) -> None:
    """ENCRYPTS: return whether a bucket takes only encrypted objects. Raises NotFound, also for its master key."""
    bucket = services.objects.bucket(line.args[0])
    if bucket.requires_encryption:  # fail before the upload, not after
        new_metadata(services.master_keys, bucket, os.urandom(segments.KEY_BYTES), 0)
    session.reply(wire.dump_json({"encrypts": bucket.requires_encryption}))
