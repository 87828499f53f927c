"""Describes a bucket's usage and settings for the API."""

import json
from typing import Any, Literal, NamedTuple

from p2pfs.buckets.encryption import SSE_KMS
from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.buckets.master_keys.wrapping import DEFAULT_KEY
from p2pfs.buckets.rows import DEFAULT_PARITY, OBJECT, PART, UPLOAD, VERSION, BucketInfo, parity_row_key
from p2pfs.formats.redundancy import Redundancy
from p2pfs.gateway.common.request_context import RequestContext
from p2pfs.gateway.http.conditional import revision_of
from p2pfs.protocol.rights import Right
from p2pfs.s3_formats.access import public_access
from p2pfs.s3_formats.lifecycle_rules import LifecycleRule, from_stored


class BucketLock(NamedTuple):
    """Object Lock, with the default retention of new versions if it has one."""

    mode: Literal["GOVERNANCE", "COMPLIANCE"] | None = None
    days: int | None = None
    years: int | None = None


class BucketRedundancy(NamedTuple):
    """How new objects are stored."""

    setting: str
    """`K+M`, `off` for replicas, or `default` for the cluster's setting."""
    parity: str | None
    """The code in effect, or null for replicas."""
    replicas: int


class BucketEncryption(NamedTuple):
    """How new objects are encrypted if their upload names no encryption."""

    algorithm: Literal["off", "AES256", "aws:kms"]
    """`AES256` is SSE-S3, and `aws:kms` is SSE-KMS."""
    key: str | None = None
    """The name of the master key for `aws:kms`."""


class BucketWebsite(NamedTuple):
    """The static website configuration."""

    index_document: str | None
    error_document: str | None
    redirect_to: str | None
    """The host to which all requests are redirected, with the protocol if one is set."""
    routing_rules: int
    """The number of redirect rules."""


class BucketDetails(NamedTuple):
    """A bucket's usage and settings."""

    name: str
    created: float
    objects: int
    versions: int
    """Noncurrent versions and delete markers."""
    uploads: int
    """Unfinished multipart uploads."""
    bytes: int
    """The size of all versions and parts, which is what the quota counts."""
    quota: int | None
    """In bytes, or 0 for none. Null for a limited access key, like `redundancy`."""
    versioning: str
    """`off`, `enabled` or `suspended`."""
    lock: BucketLock | None
    access: str
    """`private`, `public`, or `custom` if an S3 client set a policy or an ACL, or enabled those of objects."""
    is_public: bool
    """Whether the policy or the ACL grants anything to everyone, or the ACLs of objects can."""
    access_note: str
    """What else decides who can read the bucket, or empty."""
    policy: str | None
    """The text of the policy; null without one, and for roles below admin."""
    redundancy: BucketRedundancy | None
    lifecycle: list[LifecycleRule]
    encryption: BucketEncryption
    website: BucketWebsite | None
    cors_rules: int | None
    """The number of CORS rules; null if the caller may not read them."""
    revisions: dict[str, str]
    """For `access`, `encryption`, `lock`, `quota` and each `lifecycle/ID`; empty for roles below admin."""


def access_of(bucket: BucketInfo) -> str:
    """Return `private`, `public` or `custom`."""
    has_acls = bucket.acl or public_access.honours_object_acls(bucket)
    if has_acls or bucket.policy not in ("", public_access.public_policy(bucket.name)):
        return "custom"
    return "public" if bucket.policy else "private"


def describe(ctx: RequestContext, bucket: BucketInfo) -> BucketDetails:
    """Describe a bucket that was just read, so that this node's replica of the ledger is recent enough."""
    usage = {kind: ctx.node.ledger.row_usage(kind, bucket.name) for kind in (OBJECT, VERSION, UPLOAD, PART)}
    is_limited = ctx.principal.is_limited
    return BucketDetails(
        bucket.name, bucket.at / 1000, usage[OBJECT][0], usage[VERSION][0], usage[UPLOAD][0],
        sum(usage[kind][1] for kind in (OBJECT, VERSION, PART)), None if is_limited else bucket.quota,
        bucket.versioning.lower() or "off",
        BucketLock(*map(bucket.lock.get, BucketLock._fields)) if bucket.lock else None,
        access_of(bucket), public_access.may_be_public(bucket), _access_note(ctx, bucket),
        (bucket.policy or None) if ctx.principal.may(Right.ADMINISTER) else None,
        None if is_limited else _redundancy(ctx, bucket.name), list(map(from_stored, bucket.lifecycle)),
        _encryption(bucket), _website(bucket.website),
        len(bucket.cors) if ctx.node.checks.may("GetBucketCORS", bucket.name) else None,
        revisions(ctx, bucket),
    )


def revisions(ctx: RequestContext, bucket: BucketInfo) -> dict[str, str]:
    """Return the revision of each setting that the caller can edit."""
    settings = {
        "access": (bucket.policy, bucket.acl), "encryption": bucket.encryption, "lock": bucket.lock,
        **({} if ctx.principal.is_limited else {"quota": bucket.quota}),
        **{f"lifecycle/{rule['id']}": rule for rule in bucket.lifecycle},
    }
    return {name: revision_of(it) for name, it in settings.items()} if ctx.principal.may(Right.ADMINISTER) else {}


def _website(stored: dict[str, Any]) -> BucketWebsite | None:
    if not stored:
        return None
    target = stored.get("RedirectAllRequestsTo", {})
    return BucketWebsite(
        stored.get("IndexDocument", {}).get("Suffix"), stored.get("ErrorDocument", {}).get("Key"),
        "://".join(target[name] for name in ("Protocol", "HostName") if name in target) or None,
        len(stored.get("RoutingRules", ())),
    )


def _encryption(bucket: BucketInfo) -> BucketEncryption:
    algorithm = bucket.encryption.get("sse", "off")
    return BucketEncryption(algorithm, bucket.encryption.get("key", DEFAULT_KEY) if algorithm == SSE_KMS else None)


def _access_note(ctx: RequestContext, bucket: BucketInfo) -> str:
    if public_access.honours_object_acls(bucket):
        return "Anyone can read the objects that have the ACL public-read."
    if any(bucket.block.values()):
        return f"Its public access block has {', '.join(name for name, is_on in bucket.block.items() if is_on)}."
    if ctx.is_public:
        return "This node has [gateway] anonymous = read: anyone can read here what no policy denies."
    return ""


def _redundancy(ctx: RequestContext, bucket: str) -> BucketRedundancy:
    response = ctx.node.ledger.rows(RowQuery(places=[parity_row_key(bucket)], policy=bucket), allow_stale=True)
    (row,), policy = response.places, Redundancy(*response.policy)
    setting = DEFAULT_PARITY if row is None else json.loads(row[5])["parity"]
    return BucketRedundancy(setting, str(policy) if policy.is_coded else None, policy.replicas)
