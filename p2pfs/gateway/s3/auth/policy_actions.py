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
