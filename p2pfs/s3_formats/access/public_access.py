"""The settings that make a bucket public or keep it private: its policy, public access block and ownership."""

import json

from p2pfs.buckets.rows import BucketInfo
from p2pfs.s3_formats.access import policies
from p2pfs.s3_formats.error_codes import S3Error

OWNERSHIPS = ("BucketOwnerEnforced", "BucketOwnerPreferred", "ObjectWriter")
"""The first refuses ACLs. The others enable those of objects, and are equivalent: all access keys share one owner."""
BLOCK_SETTINGS = ("BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets")


def is_public(bucket: BucketInfo) -> bool:
    """Return whether the bucket has a non-private ACL or a public policy."""
    return bool(bucket.acl) or policies.is_public(bucket.policy)


def honours_object_acls(bucket: BucketInfo) -> bool:
    """Return whether an object's own ACL can open it. As at Amazon, a bucket must ask for that."""
    is_enabled = bucket.ownership in OWNERSHIPS[1:] or bool(bucket.acl)
    return is_enabled and not bucket.block.get("IgnorePublicAcls")


def may_be_public(bucket: BucketInfo) -> bool:
    """Return whether the bucket is public, or some of its objects may be."""
    return is_public(bucket) or honours_object_acls(bucket)


def check_policy(bucket: BucketInfo, policy: str) -> None:
    """Check a new, valid policy. The update depends on `block`. Raises S3Error."""
    if bucket.block.get("BlockPublicPolicy") and policies.is_public(policy):
        raise S3Error("AccessDenied", "The bucket's public access block forbids public policies")


def public_policy(bucket: str) -> str:
    """Return the policy of a public bucket: anyone may get its objects, but not list them."""
    return json.dumps({"Version": "2012-10-17", "Statement": [{
        "Sid": "PublicRead", "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject",
        "Resource": f"arn:aws:s3:::{bucket}/*",
    }]})


def read_ownership(text: str) -> str:
    """Return `text` if it is empty or a valid ObjectOwnership value. Otherwise raise S3Error MalformedXML."""
    if text and text not in OWNERSHIPS:
        raise S3Error("MalformedXML", f"ObjectOwnership must be one of {', '.join(OWNERSHIPS)}")
    return text
