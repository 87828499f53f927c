"""The error codes of the S3 gateway, each with its HTTP status and default message.

Clients branch on the code (`NoSuchKey`, `SlowDown`) and the status (they retry 5xx); the message is for people. The
codes follow Amazon's "Error responses", so that programs written for S3 recognize them.
"""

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
        400, "This ACL is not supported: use presigned URLs or access keys with the role read"),
    "AccessDenied": ErrorCode(403, "Access denied"),
    "AccessForbidden": ErrorCode(403, "Access forbidden"),
    "AuthorizationHeaderMalformed": ErrorCode(400, "The Authorization header is malformed"),
    "AuthorizationQueryParametersError": ErrorCode(400, "The signature parameters of this URL are malformed"),
    "InvalidAccessKeyId": ErrorCode(403, "This access key does not exist"),
    "ExpiredToken": ErrorCode(400, "The session has expired"),
    "InvalidToken": ErrorCode(400, "The security token is invalid"),
    "RequestTimeTooSkewed": ErrorCode(403, "The clocks of client and server are too far apart"),
    "SignatureDoesNotMatch": ErrorCode(
        403, "The signature does not match this request and access key: check the secret key, and any proxies "
             "that change requests"),
    # resources and methods
    "BucketAlreadyExists": ErrorCode(409, "A bucket with this name already exists"),
    "BucketAlreadyOwnedByYou": ErrorCode(409, "You already own this bucket"),
    "BucketNotEmpty": ErrorCode(409, "The bucket is not empty"),
    "NoSuchBucket": ErrorCode(404, "The specified bucket does not exist"),
    "NoSuchKey": ErrorCode(404, "There is no such key"),
    "NoSuchUpload": ErrorCode(404, "The upload does not exist: it was completed, aborted or never started"),
    "NoSuchVersion": ErrorCode(404, "The specified version does not exist"),
    "InvalidBucketAclWithObjectOwnership": ErrorCode(
        400, "The bucket's ACL grants access, but BucketOwnerEnforced disables ACLs"),
    "InvalidBucketName": ErrorCode(
        400, "A bucket name has 3 to 63 characters: lowercase letters, digits, hyphens, and dots between them"),
    "InvalidURI": ErrorCode(400, "The path is malformed"),
    "KeyTooLongError": ErrorCode(400, "The key is longer than 1024 bytes"),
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
    "InvalidRange": ErrorCode(416, "The requested range is not satisfiable"),
    "NotModified": ErrorCode(304, "Not modified"),
    "PreconditionFailed": ErrorCode(412, "A precondition of the request failed"),
    # request headers and body
    "BadRequest": ErrorCode(400, "The request is incomplete"),
    "BadDigest": ErrorCode(400, "The checksum does not match the received content"),
    "QuotaExceeded": ErrorCode(403, "The bucket's quota would be exceeded"),
    "EntityTooLarge": ErrorCode(400, "The object is larger than allowed"),
    "EntityTooSmall": ErrorCode(400, "All parts but the last must be at least 5 MiB"),
    "IllegalVersioningConfigurationException": ErrorCode(400, "The versioning configuration is invalid"),
    "IncompleteBody": ErrorCode(400, "The body does not have the declared length"),
    "InvalidArgument": ErrorCode(400, "An argument is invalid"),
    "InvalidDigest": ErrorCode(400, "Content-MD5 is not a base64-encoded MD5"),
    "InvalidPart": ErrorCode(400, "A part was not uploaded, or its ETag does not match"),
    "InvalidPartNumber": ErrorCode(416, "The object has no such part"),
    "InvalidPartOrder": ErrorCode(400, "The parts are not in ascending order"),
    "InvalidRedirectLocation": ErrorCode(
        400, "A website redirect starts with /, http:// or https://, and has at most 2048 characters"),
    "InvalidRetentionPeriod": ErrorCode(400, "The retention period must be between 1 day and 100 years"),
    "InvalidRequest": ErrorCode(400, "The request is invalid"),
    "InvalidStorageClass": ErrorCode(400, "There is no such storage class"),
    "InvalidPolicyDocument": ErrorCode(400, "The policy of the form is malformed"),
    "InvalidTag": ErrorCode(400, "A tag is invalid, or there are too many"),
    "KMS.NotFoundException": ErrorCode(400, "There is no such master key"),
    "MalformedPOSTRequest": ErrorCode(400, "The body is not a form with a file"),
    "MalformedTrailerError": ErrorCode(400, "The trailer is malformed, or is not the declared one"),
    "MalformedPolicy": ErrorCode(400, "The policy is malformed"),
    "MalformedXML": ErrorCode(400, "The XML is malformed, or does not match the schema"),
    "MaxPostPreDataLengthExceededError": ErrorCode(400, "The fields before the file are longer than allowed"),
    "MetadataTooLarge": ErrorCode(400, "The metadata is larger than allowed"),
    "MissingContentLength": ErrorCode(411, "The Content-Length header is required"),
    "RequestTimeout": ErrorCode(400, "Timed out reading the body"),
    "TooManyBuckets": ErrorCode(400, "The maximum number of buckets has been reached"),
    "XAmzContentSHA256Mismatch": ErrorCode(400, "x-amz-content-sha256 does not match the received content"),
    # STS
    "ExpiredTokenException": ErrorCode(400, "The web identity token has expired"),
    "IDPCommunicationError": ErrorCode(400, "The identity provider cannot be reached"),
    "InvalidAction": ErrorCode(400, "STS has no such action"),
    "InvalidClientTokenId": ErrorCode(403, "The access key or the session token is invalid"),
    "InvalidIdentityToken": ErrorCode(400, "The web identity token is invalid"),
    "MalformedPolicyDocument": ErrorCode(400, "The session policy is malformed"),
    "PackedPolicyTooLarge": ErrorCode(400, "The session policy is too long"),
    "ValidationError": ErrorCode(400, "A parameter is invalid"),
    # transient server errors
    "InternalError": ErrorCode(500, "Internal server error: try again"),
    "InsufficientStorage": ErrorCode(507, "There is no space left"),
    "ServiceUnavailable": ErrorCode(503, "Too few nodes are reachable: try again"),
    "SlowDown": ErrorCode(503, "Too many requests: try again, more slowly"),
}


class S3Error(errors.Refused):
    """An S3 error response. `xml_documents.error_document` renders it, with `fields` as additional elements."""

    def __init__(self, code: str, message: str = "", headers: Mapping[str, str] | None = None, **fields: str) -> None:
        self.code = code
        self.status, default = ERROR_CODES[code]
        self.message = message or default
        self.headers = headers or {}
        self.fields = fields
        super().__init__(f"{code}: {self.message}")

    @classmethod
    def of(cls, code: str, cause: errors.P2pfsError, **fields: str) -> S3Error:
        """Return an error with the message of another."""
        return cls(code, str(cause)[:1].upper() + str(cause)[1:], None, **fields)


def invalid_argument(name: str, problem: str, value: str | None = None) -> S3Error:
    """Return the error for a header, parameter or element. `problem` is a sentence without its subject."""
    given = {} if value is None else {"ArgumentValue": value}
    return S3Error("InvalidArgument", f"{name} {problem}", None, ArgumentName=name, **given)


NODE_ERROR_CODES: dict[type[errors.P2pfsError], str] = {
    errors.QuotaExceeded: "QuotaExceeded", errors.ReadOnly: "AccessDenied",
    errors.NoSpace: "InsufficientStorage", errors.Unreachable: "ServiceUnavailable", errors.Busy: "SlowDown",
    errors.TooFewNodes: "ServiceUnavailable", errors.DeadlinePassed: "ServiceUnavailable",
    errors.Unavailable: "ServiceUnavailable",
    errors.NotFound: "ServiceUnavailable",  # a block, since missing keys and buckets have errors of their own
    errors.Interrupted: "RequestTimeout", errors.P2pfsError: "InternalError",
}
"""Maps node errors to S3 error codes. An unlisted class gets the code of its parent."""


def code_for(error: errors.P2pfsError) -> str:
    """Return the S3 error code for an error of the node."""
    return next(NODE_ERROR_CODES[kind] for kind in type(error).__mro__ if kind in NODE_ERROR_CODES)
