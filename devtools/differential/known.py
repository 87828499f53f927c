"""Accepted differences between p2pfs and MinIO, each with the sentence of Amazon's API reference that decides it.

Quotations come from botocore's S3 model, which contains the reference's text, and a test checks each of them. An entry
without a quotation says what the reference leaves open.
"""

from typing import NamedTuple

ANY, SOME = ".*", ".+"
READ = "(Get|Head)Object "


class Known(NamedTuple):
    """A known difference. The first four fields are regular expressions; a missing response field is empty."""

    request: str
    """Matches the start of the request as it is printed."""
    field: str
    ours: str
    minio: str
    quotation: str
    note: str = ""
    diverges: bool = False
    """The two buckets differ from here on, so the rest of the sequence is not compared."""


KNOWN = (
    Known("GetBucketLifecycleConfiguration", r"Rule\.Expiration\.Date", r".*:00\.000Z", ".*:00Z",
          "The date value must conform to the ISO 8601 format.", "Both forms do."),
    # MinIO departs from the reference.
    Known(r"DeleteObject /[^?]*\? |DeleteObjects |ListObjectVersions after a delete",
          r"x-amz-(delete-marker|version-id)|(Deleted\.)?DeleteMarker(VersionId|\.(?!Size|Storage).*)?", SOME, ANY,
          "If bucket versioning is enabled, the operation inserts a delete marker, which becomes the current version",
          "MinIO adds none where the key has no current version.", diverges=True),
    Known(ANY, "x-amz-delete-marker", "true", "",
          "If the current version of the object is a delete marker, Amazon S3 behaves as if the object was deleted and "
          "includes x-amz-delete-marker: true in the response."),
    Known(r"PutObject .*\[if-match", "status", "404 NoSuchKey", "200",
          "Uploads the object only if the ETag (entity tag) value provided during the WRITE operation matches the ETag "
          "of the object in S3."),
    Known(READ + r".*\[if-(match|unmodified-since)", "status", "412.*", "304",
          "Return the object only if its entity tag (ETag) is the same as the one specified in this header; otherwise, "
          "return a 412 Precondition Failed error.", "RFC 9110, 13.2.2, evaluates these two first."),
    Known(READ, "expires", SOME, "", "The date and time at which the object is no longer cacheable.",
          "MinIO loses it in some writes."),
    Known(ANY, r"x-amz-checksum-type|(Checksum\.)?ChecksumType", SOME, "",
          "The checksum type, which determines how part-level checksums are combined"),
    Known("CopyObject |" + READ + "|GetObjectAttributes ", r"(Checksum\.)?Checksum\w+|x-amz-checksum-\w+", SOME, "",
          "When you copy an object, if the source object has a checksum, that checksum value will be copied to the new "
          "object by default."),
    Known("List", r"\w+\.Checksum(Algorithm|Type)", SOME, "",
          "The algorithm that was used to create a checksum of the object."),
    Known("CopyObject|UploadPartCopy", "x-amz-copy-source-version-id", SOME, "",
          "Version ID of the source object that was copied."),
    Known("GetObjectTagging", "x-amz-version-id", SOME, "",
          "The versionId of the object for which you got the tagging information."),
    Known("ListParts", "MaxParts", "1000", "10000", "The limit of 1,000 parts is also the default value."),
    Known("ListMultipartUploads", "MaxUploads", "1000", "10000",
          "The limit of 1,000 multipart uploads is also the default value."),
    Known("ListMultipartUploads", r"Upload\.StorageClass", SOME, "", "The class of storage used to store the object."),
    Known("ListParts", "StorageClass", "REDUCED_REDUNDANCY", "STANDARD",
          "The class of storage used to store the uploaded object."),
    Known("GetObjectAttributes", "ObjectSize", "0", "", "The size of the object in bytes."),
    Known("List", "IsTruncated|KeyCount", r".*false|[\d |]+", r".*true \| false|.* \| 0",
          "A flag that indicates whether Amazon S3 returned all of the results that satisfied the search criteria.",
          "MinIO may end with an empty page."),
    Known("AbortMultipartUpload", "status", "404 NoSuchUpload", "204",
          "The specified multipart upload does not exist. The upload ID might be invalid, or the multipart upload "
          "might have been aborted or completed. HTTP Status Code: 404 Not Found"),
    Known("PutBucketVersioning", "status", "409 InvalidBucketState", "400 InvalidBucketState",
          "The request is not valid with the current state of the bucket. HTTP Status Code: 409 Conflict"),
    Known("DeleteObject |PutObjectRetention", "status", "403 AccessDenied", "400 InvalidRequest",
          "Access Denied HTTP Status Code: 403 Forbidden", "For a locked version; ceph's s3-tests expect it, too."),
    Known("DeleteObjects ", r"Error\.Code", "(AccessDenied(, )?)+", "(InvalidRequest(, )?)+",
          "Access Denied HTTP Status Code: 403 Forbidden", "The same in a batch."),
    Known("PutObject |UploadPart |Complete", "status", "400 BadDigest", "400 XAmzContentChecksumMismatch",
          "The Content-MD5 you specified did not match what we received.", "MinIO's code is not in the reference."),
    Known(r".*partNumber=(0|x|10001)\b", "status", "4.*", "400 (InvalidPart|XMinio.*|InvalidArgument)|500.*",
          "This is a positive integer between 1 and 10,000."),
    Known("UploadPartCopy .*/empty/", "status", "200|4.*", "400 XMinioInvalidObjectName",
          "Specifies the source object for the copy operation.", "MinIO copies no part from a key like this."),
    Known("CopyObject|UploadPartCopy|CreateMultipartUpload|Complete", "x-amz-server-side-encryption", "AES256", "",
          "The server-side encryption algorithm used when you store this object in Amazon S3"),
    Known(READ, "etag", '"d41d8cd98f00b204e9800998ecf8427e"', r'"\w{96}"',
          "Objects created by the PUT Object, POST Object, or Copy operation, or through the Amazon Web Services "
          "Management Console, and are encrypted by SSE-S3 or plaintext, have ETags that are an MD5 digest of their "
          "object data.", "MinIO may return an empty object's ETag encrypted."),
    Known(r"ListObjects .*max-keys=0\b", r"Contents\.\w+", "", SOME,
          "The response might contain fewer keys but will never contain more."),

    # p2pfs departs from the reference, on purpose.
    Known("CopyObject", "ETag", r'"\w+-\d+"', r'"\w+"',
          "the object copy will be a single part object after the source object is copied to the destination bucket",
          "A copy reads no content, so it keeps the ETag and the parts of a multipart source.", diverges=True),

    # The reference does not decide.
    Known(r"\w+ /kms\?", "etag", SOME, SOME, "", "With SSE-KMS, the ETag need not be the MD5. Ours is."),
    Known(r"\w+ /kms\?", "x-amz-server-side-encryption-aws-kms-key-id", "default", "arn:aws:kms:default", "",
          "The form of a key's ID. Ceph's s3-tests expect it as it was sent."),
    Known("GetBucketEncryption", r"Rule\.BucketKeyEnabled", "false", "", "", "Whether the default value is reported."),
    Known("ListObjectVersions", r"DeleteMarker\.(Size|StorageClass)", "", SOME, "",
          "The reference's delete marker has no such elements; clients ignore them."),
    Known(".*versionId=", "x-amz-(copy-source-)?version-id", "", "null", "", "Whether the version null is named."),
    Known(READ + r".*\[if-modified-since", "x-amz-version-id", "", "null", "", "The same for a 304."),
    Known("PutBucketTagging .* invalid$", "status", "400 InvalidTag", "400 MalformedXML", "",
          "The code for an empty or repeated key. Both say InvalidTag for an object."),
    Known(".*storage-class: NONSENSE", "status", "400 InvalidTag", "400 InvalidStorageClass", "",
          "Which of two invalid arguments is reported."),
    Known("PutBucketTagging", "status", "204", "200", "", "Both mean success; ceph's s3-tests expect 204."),
    Known("GetObjectRetention", "status", "404 NoSuchObjectLockConfiguration", "400 NoSuchObjectLockConfiguration", "",
          "The status of this error."),
    Known("GetObjectLegalHold", "status", "200|404 NoSuchObjectLockConfiguration", "400 NoSuchObjectLockConfiguration",
          "", "The answer for an object that never had a legal hold."),
    Known(READ, "x-amz-object-lock-legal-hold", "", "OFF", "", "Whether a legal hold that is off is reported."),
    Known(".*legal-hold: OFF", "status", "200", "400 InvalidRequest", "",
          "Whether a bucket without object lock accepts a legal hold that is off."),
    Known("PutObject(LegalHold|Retention)", "status", "404 NoSuchKey", "405 MethodNotAllowed", "",
          "The error for a lock on a key whose current version is a delete marker."),
    Known("CopyObject|UploadPartCopy", "status", "400 InvalidRequest", "405 MethodNotAllowed", "",
          "The error for a source that names a delete marker."),
    Known("CopyObject .*tagging-directive: REPLACE", "status", "400 InvalidRequest", "200", "",
          "Whether new tags alone justify a copy of an object onto itself."),
    Known(r"CopyObject /(\S+)\? \[x-amz-copy-source: /<bucket>/\1\] $", "status", "400 InvalidRequest", "200", "",
          "Whether an encrypted object may be copied onto itself without a change. Both refuse it for others."),
    Known("CopyObject .*storage-class", "status", "200", "400 InvalidRequest", "",
          "Whether naming the storage class that it has already does."),
    Known("CompleteMultipartUpload .*Upload></Complete", "status", "400 MalformedXML", "400 InvalidRequest", "",
          "The code for an empty list of parts."),
    Known(READ + r".*(\[if-.*bytes=|partNumber=.*\[if-)|UploadPartCopy .*source-if-.*bytes=", "status", "304|412.*",
          "416.*", "", "RFC 9110, 13.2.2, evaluates conditions before the range."),
    Known(READ + ".*(bytes=-[1-9]|partNumber=1)", "status", "200", "206 of nothing", "",
          "A suffix or part of an empty object, which no Content-Range can express."),
    Known("(?=.*if-none-match).*if-modified-since", "status", "200|206", "304|412.*", "",
          "RFC 9110, 13.1.3, ignores If-Modified-Since beside If-None-Match."),
    Known(READ + ".*bytes=5-2", "status", "200|304|404.*|412.*", "416.*", "",
          "RFC 9110, 14.2, lets a server ignore or reject an invalid range."),
    Known("GetObjectAttributes", r"Checksum\.Checksum\w+", r".+-\d+", SOME, "",
          "Whether a composite checksum ends in the number of parts here."),
    Known("PutObject .*object-lock", "status", "412.*|404 NoSuchKey", "400 InvalidRequest", "",
          "Whether a lock in a bucket without object lock is refused before or after the condition."),
    Known("CompleteMultipartUpload .*if-none-match", "status", "40[04].*", "412.*", "",
          "Whether the upload and its parts are checked before or after the condition."),
    Known(".* invalid$", "status", "(304|40[345]|412).*", "400.*|416.*", "",
          "Whether arguments are checked before or after the object."),
    Known(".* invalid$", "status", "400 (InvalidRequest|InvalidArgument|BadDigest)", "400 Invalid(Request|Argument)",
          "", "Which of the general codes a malformed checksum or date gets."),
)

EVENT_FIELDS = {
    "eventTime": "It differs between any two requests.",
    "s3.object.sequencer": "The same.",
    "s3.object.versionId": "The same; only its presence is compared.",
    "responseElements.": "The request ID differs, and the other fields describe MinIO's deployment.",
    "awsRegion": "MinIO has no region unless one is set.",
    "s3.configurationId": "MinIO always says Config, and not the rule's ID.",
    "s3.bucket.ownerIdentity": "MinIO names the caller, and not the bucket's owner.",
    "requestParameters.principalId": "MinIO's own; userIdentity has the same.",
    "requestParameters.region": "MinIO's own.",
    "source.": "MinIO's own: the client's address again, and its User-Agent.",
}
"""The fields in which events may differ, by their prefix. test_s3_events_minio.py compares the rest."""

SESSIONS = (
    Known("STS, ", "status", "400 (ValidationError|InvalidAction|MalformedPolicyDocument|PackedPolicyTooLarge)",
          "400 (InvalidParameterValue|MissingParameter)", "", "Both refuse. Ours are the more specific codes of STS."),
    Known("STS, (signed for S3|wrong secret|unknown key)", "status", "40[03] .+", "403 AccessDenied", "",
          "Both refuse. Our code names the cause."),
    Known("(no|a shortened|another) token", "status", "400 InvalidToken|403 InvalidAccessKeyId", "403 InvalidTokenId",
          "", "Both refuse. InvalidTokenId is MinIO's own code."),
    Known("STS, GetCallerIdentity", "status", "200", "400 .+",
          "Returns details about the IAM user or role whose credentials are used to call the operation."),
    Known("STS, (managed policy|empty policy|policy without statements|policy with a principal)", "status", "400 .+",
          "200 .+", "", "The caller meant a restriction. Ignoring it would give the session more rights."),
    Known("STS, duration 99999999", "status", "200 .+", "400 .+", "",
          "MinIO allows longer sessions than our week. We shorten one, so that its client keeps working."),
    Known("STS, policy of 3000 bytes", "status", "200 .+", "400 .+", "",
          "We allow twice the 2,048 of Amazon and MinIO, since catalogs repeat each table's long location."),
    Known("STS, policy without a version", "status", "200 .+", "400 .+", "", "It is optional, as in a bucket policy."),
    Known("ListBuckets under (Lakekeeper|Polaris)", "status", "403 AccessDenied", "200",
          "you must add the s3:ListAllMyBuckets policy action"),
    Known("ListObjectVersions in under (Lakekeeper|Polaris)", "status", "403 AccessDenied", "200",
          "you must have permission to perform the s3:ListBucketVersions action"),
    Known("PutObject tagged in under (Lakekeeper|Polaris|writing)", "status", "403 AccessDenied", "200",
          "To successfully set the tag-set with your PutObject request, you must have the s3:PutObjectTagging"),
)
"""The differences in sessions.py. `request` matches the name of a case. Quotations may come from the model of STS."""

AVOIDED = {
    "A copy inherits the source's storage class.":
        "The copy uses the destination bucket's default storage class and does not inherit the storage class of the "
        "source object.",
    "A common prefix is listed although delete markers hide all its keys.":
        "If the current version of the object is a delete marker, Amazon S3 behaves as if the object was deleted",
    "A copy that replaces the metadata takes x-amz-tagging, whatever the tagging directive.":
        "This value must be used in conjunction with the x-amz-tagging-directive if you choose REPLACE",
    "There are no websites: PutBucketWebsite fails, and an object's redirect location is dropped.":
        "Amazon S3 stores the value of this header in the object metadata.",
    "A lifecycle filter compares the size of an encrypted object's ciphertext.":
        "Minimum object size to which the rule applies.",
    "A key that ends in a slash has no versions.":
        "If you enable versioning for a bucket, Amazon S3 automatically generates a unique version ID for the object",
}
"""MinIO behaviour that contradicts the quotation. Sequences avoid it, since an entry in KNOWN would hide our bugs."""
