"""Every error that the S3 door answers with: its code, its HTTP status, and what it says if nobody says more.

Clients branch on the code (`NoSuchKey`, `SlowDown`) and on the status (5xx is tried again), people read the message.
Codes are those of Amazon's "Error responses", so that programs written for S3 know them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from p2pfs import errors


class Refusal(NamedTuple):
    """A row of the table."""

    status: int
    message: str


REFUSALS: dict[str, Refusal] = {
    # who asks
    "AccessControlListNotSupported": Refusal(
        400, "An ACL opens nothing here: presigned URLs and access keys with the role read do"),
    "AccessDenied": Refusal(403, "Access denied"),
    "AccessForbidden": Refusal(403, "Access forbidden"),
    "AuthorizationHeaderMalformed": Refusal(400, "The Authorization header cannot be read"),
    "AuthorizationQueryParametersError": Refusal(400, "The parameters that sign this URL cannot be read"),
    "InvalidAccessKeyId": Refusal(403, "This access key does not exist"),
    "InvalidToken": Refusal(400, "The security token is none of ours"),
    "RequestTimeTooSkewed": Refusal(403, "The clocks of client and server are too far apart"),
    "SignatureDoesNotMatch": Refusal(
        403, "The signature is not that of this request with this access key: look at the secret key, and at proxies "
             "that change requests"),
    # what is asked for
    "BucketAlreadyExists": Refusal(409, "Somebody else has a bucket of this name"),
    "BucketAlreadyOwnedByYou": Refusal(409, "You have this bucket already"),
    "BucketNotEmpty": Refusal(409, "The bucket is not empty"),
    "NoSuchBucket": Refusal(404, "There is no such bucket"),
    "NoSuchKey": Refusal(404, "There is no such key"),
    "NoSuchUpload": Refusal(404, "There is no such upload: it was completed or aborted, or never begun"),
    "NoSuchVersion": Refusal(404, "There is no such version"),
    "InvalidBucketAclWithObjectOwnership": Refusal(
        400, "The bucket's ACL opens it: with BucketOwnerEnforced there are no ACLs"),
    "InvalidBucketName": Refusal(
        400, "A bucket's name has 3 to 63 characters: small letters, digits, hyphens, and dots between them"),
    "InvalidURI": Refusal(400, "The path cannot be read"),
    "KeyTooLongError": Refusal(400, "A key has up to 1024 bytes"),
    "MethodNotAllowed": Refusal(405, "This method is not allowed here"),
    "NotImplemented": Refusal(501, "This is not implemented"),
    # settings that a bucket or an object has not
    "NoSuchBucketPolicy": Refusal(404, "The bucket has no policy"),
    "NoSuchCORSConfiguration": Refusal(404, "The bucket has no CORS configuration"),
    "NoSuchLifecycleConfiguration": Refusal(404, "The bucket has no lifecycle configuration"),
    "NoSuchTagSet": Refusal(404, "There are no tags"),
    "NoSuchWebsiteConfiguration": Refusal(404, "The bucket has no website configuration"),
    "ObjectLockConfigurationNotFoundError": Refusal(404, "The bucket has no object lock"),
    "OwnershipControlsNotFoundError": Refusal(404, "The bucket has no ownership controls"),
    "NoSuchPublicAccessBlockConfiguration": Refusal(404, "The bucket has no public access block"),
    "ReplicationConfigurationNotFoundError": Refusal(404, "The bucket has no replication configuration"),
    "ServerSideEncryptionConfigurationNotFoundError": Refusal(404, "The bucket has no encryption configuration"),
    "InvalidBucketState": Refusal(409, "The bucket is not in a state that allows this"),
    "NoSuchObjectLockConfiguration": Refusal(404, "The object has no such lock"),
    # conditions and ranges
    "ConditionalRequestConflict": Refusal(409, "Somebody else wrote the same key at the same moment: try again"),
    "InvalidRange": Refusal(416, "No byte of the object is in this range"),
    "NotModified": Refusal(304, "Not modified"),
    "OperationAborted": Refusal(409, "Somebody else changes the same thing at the same moment: try again"),
    "PreconditionFailed": Refusal(412, "A condition of the request does not hold"),
    # what was sent
    "BadRequest": Refusal(400, "Something is missing"),
    "BadDigest": Refusal(400, "The checksum is not that of the content that came"),
    "QuotaExceeded": Refusal(403, "The bucket may not hold so much"),
    "EntityTooLarge": Refusal(400, "The object is larger than allowed"),
    "EntityTooSmall": Refusal(400, "All parts but the last have 5 MiB at least"),
    "IllegalVersioningConfigurationException": Refusal(400, "The versioning configuration is invalid"),
    "IncompleteBody": Refusal(400, "Fewer or more bytes came than were announced"),
    "InvalidArgument": Refusal(400, "An argument cannot be read"),
    "InvalidDigest": Refusal(400, "Content-MD5 is no MD5 in base64"),
    "InvalidPart": Refusal(400, "A part was not uploaded, or its ETag is another"),
    "InvalidPartNumber": Refusal(416, "The object has no such part"),
    "InvalidPartOrder": Refusal(400, "The parts are not in ascending order"),
    "InvalidRetentionPeriod": Refusal(400, "A retention has 1 day at least, and 100 years at most"),
    "InvalidRequest": Refusal(400, "The request contradicts itself"),
    "InvalidStorageClass": Refusal(400, "There is no such storage class"),
    "InvalidPolicyDocument": Refusal(400, "The policy of the form cannot be read"),
    "InvalidTag": Refusal(400, "A tag cannot be read, or there are too many"),
    "MalformedPOSTRequest": Refusal(400, "The body is no form with a file"),
    "MalformedTrailerError": Refusal(400, "The trailer of the body cannot be read, or is not the one announced"),
    "MalformedPolicy": Refusal(400, "The policy cannot be read"),
    "MalformedXML": Refusal(400, "The XML of the body cannot be read, or is not what belongs here"),
    "MaxPostPreDataLengthExceededError": Refusal(400, "The fields before the file are longer than allowed"),
    "MetadataTooLarge": Refusal(400, "The metadata is larger than allowed"),
    "MissingContentLength": Refusal(411, "The length of the body must be said"),
    "RequestTimeout": Refusal(400, "The body did not come in time"),
    "TooManyBuckets": Refusal(400, "There are as many buckets as allowed"),
    "XAmzContentSHA256Mismatch": Refusal(400, "x-amz-content-sha256 is not the SHA-256 of the content that came"),
    # what is our fault, and passes
    "InternalError": Refusal(500, "An error of the server: try again"),
    "InsufficientStorage": Refusal(507, "There is no room left"),
    "ServiceUnavailable": Refusal(503, "Too few nodes answer: try again"),
    "SlowDown": Refusal(503, "Too many requests: try again, more slowly"),
}


class S3Error(errors.Refused):
    """An answer that is an error. `documents.refusal` writes it as XML; `fields` are elements of their own in there."""

    def __init__(self, code: str, message: str = "", headers: Mapping[str, str] | None = None, **fields: str) -> None:
        self.code = code
        self.status, default = REFUSALS[code]
        self.message = message or default
        self.headers = headers or {}
        self.fields = fields
        super().__init__(f"{code}: {self.message}")
