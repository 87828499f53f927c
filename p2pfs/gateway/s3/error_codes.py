"""The error codes of the S3 gateway, each with its HTTP status and default message.

Clients branch on the code (`NoSuchKey`, `SlowDown`) and the status (they retry 5xx); the message is for people. The
codes follow Amazon's "Error responses", so that programs written for S3 recognize them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from p2pfs import errors


class ErrorCode(NamedTuple):
    """The HTTP status and default message of an error code."""

    status: int
    message: str


ERROR_CODES: dict[str, ErrorCode] = {
    # authentication and authorization
    "AccessControlListNotSupported": ErrorCode(
        400, "An ACL opens nothing here: presigned URLs and access keys with the role read do"),
    "AccessDenied": ErrorCode(403, "Access denied"),
    "AccessForbidden": ErrorCode(403, "Access forbidden"),
    "AuthorizationHeaderMalformed": ErrorCode(400, "The Authorization header cannot be read"),
    "AuthorizationQueryParametersError": ErrorCode(400, "The parameters that sign this URL cannot be read"),
    "InvalidAccessKeyId": ErrorCode(403, "This access key does not exist"),
    "InvalidToken": ErrorCode(400, "The security token is none of ours"),
    "RequestTimeTooSkewed": ErrorCode(403, "The clocks of client and server are too far apart"),
    "SignatureDoesNotMatch": ErrorCode(
        403, "The signature is not that of this request with this access key: look at the secret key, and at proxies "
             "that change requests"),
    # resources and methods
    "BucketAlreadyExists": ErrorCode(409, "Somebody else has a bucket of this name"),
    "BucketAlreadyOwnedByYou": ErrorCode(409, "You have this bucket already"),
    "BucketNotEmpty": ErrorCode(409, "The bucket is not empty"),
    "NoSuchBucket": ErrorCode(404, "There is no such bucket"),
    "NoSuchKey": ErrorCode(404, "There is no such key"),
    "NoSuchUpload": ErrorCode(404, "There is no such upload: it was completed or aborted, or never begun"),
    "NoSuchVersion": ErrorCode(404, "There is no such version"),
    "InvalidBucketAclWithObjectOwnership": ErrorCode(
        400, "The bucket's ACL opens it: with BucketOwnerEnforced there are no ACLs"),
    "InvalidBucketName": ErrorCode(
        400, "A bucket's name has 3 to 63 characters: small letters, digits, hyphens, and dots between them"),
    "InvalidURI": ErrorCode(400, "The path cannot be read"),
    "KeyTooLongError": ErrorCode(400, "A key has up to 1024 bytes"),
    "MethodNotAllowed": ErrorCode(405, "This method is not allowed here"),
    "NotImplemented": ErrorCode(501, "This is not implemented"),
    # settings that a bucket or an object does not have
    "NoSuchBucketPolicy": ErrorCode(404, "The bucket has no policy"),
    "NoSuchCORSConfiguration": ErrorCode(404, "The bucket has no CORS configuration"),
    "NoSuchLifecycleConfiguration": ErrorCode(404, "The bucket has no lifecycle configuration"),
    "NoSuchTagSet": ErrorCode(404, "There are no tags"),
    "NoSuchWebsiteConfiguration": ErrorCode(404, "The bucket has no website configuration"),
    "ObjectLockConfigurationNotFoundError": ErrorCode(404, "The bucket has no object lock"),
    "OwnershipControlsNotFoundError": ErrorCode(404, "The bucket has no ownership controls"),
    "NoSuchPublicAccessBlockConfiguration": ErrorCode(404, "The bucket has no public access block"),
    "ReplicationConfigurationNotFoundError": ErrorCode(404, "The bucket has no replication configuration"),
    "ServerSideEncryptionConfigurationNotFoundError": ErrorCode(404, "The bucket has no encryption configuration"),
    "InvalidBucketState": ErrorCode(409, "The bucket is not in a state that allows this"),
    "NoSuchObjectLockConfiguration": ErrorCode(404, "The object has no such lock"),
    # conditions and ranges
    "ConditionalRequestConflict": ErrorCode(409, "Somebody else wrote the same key at the same moment: try again"),
    "InvalidRange": ErrorCode(416, "No byte of the object is in this range"),
    "NotModified": ErrorCode(304, "Not modified"),
    "OperationAborted": ErrorCode(409, "Somebody else changes the same thing at the same moment: try again"),
    "PreconditionFailed": ErrorCode(412, "A condition of the request does not hold"),
    # request headers and body
    "BadRequest": ErrorCode(400, "Something is missing"),
    "BadDigest": ErrorCode(400, "The checksum is not that of the content that came"),
    "QuotaExceeded": ErrorCode(403, "The bucket may not hold so much"),
    "EntityTooLarge": ErrorCode(400, "The object is larger than allowed"),
    "EntityTooSmall": ErrorCode(400, "All parts but the last have 5 MiB at least"),
    "IllegalVersioningConfigurationException": ErrorCode(400, "The versioning configuration is invalid"),
    "IncompleteBody": ErrorCode(400, "Fewer or more bytes came than were announced"),
    "InvalidArgument": ErrorCode(400, "An argument cannot be read"),
    "InvalidDigest": ErrorCode(400, "Content-MD5 is no MD5 in base64"),
    "InvalidPart": ErrorCode(400, "A part was not uploaded, or its ETag is another"),
    "InvalidPartNumber": ErrorCode(416, "The object has no such part"),
    "InvalidPartOrder": ErrorCode(400, "The parts are not in ascending order"),
    "InvalidRetentionPeriod": ErrorCode(400, "A retention has 1 day at least, and 100 years at most"),
    "InvalidRequest": ErrorCode(400, "The request contradicts itself"),
    "InvalidStorageClass": ErrorCode(400, "There is no such storage class"),
    "InvalidPolicyDocument": ErrorCode(400, "The policy of the form cannot be read"),
    "InvalidTag": ErrorCode(400, "A tag cannot be read, or there are too many"),
    "MalformedPOSTRequest": ErrorCode(400, "The body is no form with a file"),
    "MalformedTrailerError": ErrorCode(400, "The trailer of the body cannot be read, or is not the one announced"),
    "MalformedPolicy": ErrorCode(400, "The policy cannot be read"),
    "MalformedXML": ErrorCode(400, "The XML of the body cannot be read, or is not what belongs here"),
    "MaxPostPreDataLengthExceededError": ErrorCode(400, "The fields before the file are longer than allowed"),
    "MetadataTooLarge": ErrorCode(400, "The metadata is larger than allowed"),
    "MissingContentLength": ErrorCode(411, "The length of the body must be said"),
    "RequestTimeout": ErrorCode(400, "The body did not come in time"),
    "TooManyBuckets": ErrorCode(400, "There are as many buckets as allowed"),
    "XAmzContentSHA256Mismatch": ErrorCode(400, "x-amz-content-sha256 is not the SHA-256 of the content that came"),
    # transient server errors
    "InternalError": ErrorCode(500, "An error of the server: try again"),
    "InsufficientStorage": ErrorCode(507, "There is no room left"),
    "ServiceUnavailable": ErrorCode(503, "Too few nodes answer: try again"),
    "SlowDown": ErrorCode(503, "Too many requests: try again, more slowly"),
}


class S3Error(errors.Refused):
    """An S3 error response. `xml_documents.refusal` renders it as XML, with `fields` as additional elements."""

    def __init__(self, code: str, message: str = "", headers: Mapping[str, str] | None = None, **fields: str) -> None:
        self.code = code
        self.status, default = ERROR_CODES[code]
        self.message = message or default
        self.headers = headers or {}
        self.fields = fields
        super().__init__(f"{code}: {self.message}")
