"""The actions that a bucket policy may name, implemented here or not.

Source: "Actions, resources, and condition keys for Amazon S3" in AWS's Service Authorization Reference.
"""

from __future__ import annotations

_SETTINGS = (
    "AccelerateConfiguration", "AnalyticsConfiguration", "BucketAbac", "BucketAcl", "BucketCORS", "BucketLogging",
    "BucketNotification", "BucketObjectLockConfiguration", "BucketOwnershipControls", "BucketPolicy",
    "BucketPublicAccessBlock", "BucketRequestPayment", "BucketTagging", "BucketVersioning", "BucketWebsite",
    "EncryptionConfiguration", "IntelligentTieringConfiguration", "InventoryConfiguration", "LifecycleConfiguration",
    "MetricsConfiguration", "ReplicationConfiguration",
)
LISTINGS = frozenset(("ListBucket", "ListBucketMultipartUploads", "ListBucketVersions"))
BUCKET_CHANGES = frozenset((
    *(f"Put{name}" for name in _SETTINGS), "CreateBucket", "CreateBucketMetadataTableConfiguration", "DeleteBucket",
    "DeleteBucketMetadataTableConfiguration", "DeleteBucketPolicy", "DeleteBucketWebsite", "PauseReplication",
    "TagResource", "UntagResource", "UpdateBucketMetadataAnnotationTableConfiguration",
    "UpdateBucketMetadataInventoryTableConfiguration", "UpdateBucketMetadataJournalTableConfiguration",
))
"""Only a role can allow these actions."""
BUCKET_ACTIONS = BUCKET_CHANGES | LISTINGS | {
    *(f"Get{name}" for name in _SETTINGS), "GetBucketLocation", "GetBucketMetadataTableConfiguration",
    "GetBucketPolicyStatus", "ListTagsForResource",
}
OBJECT_ACTIONS = frozenset((
    "AbortMultipartUpload", "BypassGovernanceRetention", "DeleteObject", "DeleteObjectAnnotation",
    "DeleteObjectTagging", "DeleteObjectVersion", "DeleteObjectVersionTagging", "GetObject", "GetObjectAcl",
    "GetObjectAnnotation", "GetObjectAttributes", "GetObjectLegalHold", "GetObjectRetention", "GetObjectTagging",
    "GetObjectTorrent", "GetObjectVersion", "GetObjectVersionAcl", "GetObjectVersionAttributes",
    "GetObjectVersionForReplication", "GetObjectVersionTagging", "GetObjectVersionTorrent", "InitiateReplication",
    "ListMultipartUploadParts", "ListObjectAnnotations", "ObjectOwnerOverrideToBucketOwner", "PutObject",
    "PutObjectAcl", "PutObjectAnnotation", "PutObjectLegalHold", "PutObjectRetention", "PutObjectTagging",
    "PutObjectVersionAcl", "PutObjectVersionTagging", "ReplicateDelete", "ReplicateObject", "ReplicateTags",
    "RestoreObject", "UpdateObjectEncryption",
))
_LOCK_ACTIONS = frozenset((
    "BypassGovernanceRetention", "GetObjectLegalHold", "GetObjectRetention", "PutObjectLegalHold", "PutObjectRetention",
))
_UNDEFINED_FOR = {
    "s3:existingobjecttag": _LOCK_ACTIONS | {
        "AbortMultipartUpload", "DeleteObject", "DeleteObjectVersion", "ListMultipartUploadParts", "PutObject",
    },
    "s3:versionid": _LOCK_ACTIONS,
    "s3:prefix": frozenset(("ListBucketMultipartUploads",)),
    "s3:delimiter": frozenset(("ListBucketMultipartUploads",)),
    "s3:x-amz-server-side-encryption-customer-algorithm": frozenset((
        "GetObject", "GetObjectAttributes", "GetObjectVersion", "GetObjectVersionAttributes",
        "ListMultipartUploadParts",
    )),
}


def undefined_for(key: str) -> frozenset[str]:
    """Return the actions for which IAM gives a condition key no value, although their requests have one."""
    return _UNDEFINED_FOR.get(key.partition("/")[0], frozenset())
