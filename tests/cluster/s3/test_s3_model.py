"""Walks botocore's model of S3: every operation and every input member is honoured, refused, or known to be harmless.

A case sends an operation to a fresh bucket with one member changed. If the response and the bucket's rows are the same
as without that change, the member was ignored. A botocore that knows more members makes more cases.
"""

import base64
import hashlib
import io
import itertools
import json
import re
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest
from botocore import xform_name
from botocore.exceptions import ClientError
from botocore.session import get_session

from p2pfs.buckets.gateway_verbs import RowQuery
from p2pfs.gateway.common.node_client import NodeClient
from p2pfs.gateway.s3.operations import OPERATIONS
from p2pfs.ledger.rows import RowKey, Txn
from tests.cluster import buckets

MODEL = get_session().get_service_model("s3")
OLD_NAMES = {
    "ListObjectsV2": "ListObjects", "GetBucketLifecycleConfiguration": "GetBucketLifecycle",
    "PutBucketLifecycleConfiguration": "PutBucketLifecycle",
    "GetBucketNotification": "GetBucketNotificationConfiguration",
    "PutBucketNotification": "PutBucketNotificationConfiguration",
}
"""Operations in the model that share the route of another operation."""
HARMLESS = {
    r".*\.RequestPayer": "nobody is charged",
    r"CreateBucket\..*LocationConstraint": "a cluster is one region, whatever clients call it",
    r"PutObjectLockConfiguration\.Token": "object lock can be enabled without a token",
    r"PutBucketPolicy\.ConfirmRemoveSelfBucketAccess": "no policy keeps the role admin from replacing it",
    r".*\.TransitionDefaultMinimumObjectSize": "rules with transitions are refused",
    r".*\.OptionalObjectAttributes": "it asks for the restore status, and no object is archived",
    r".*\.SkipDestinationValidation": "no test message is ever sent",
    r"(PutObject|CopyObject|CreateMultipartUpload)\.BucketKeyEnabled": "it concerns only SSE-KMS, which reports it",
    r"CopyObject\.AnnotationDirective": "no object has annotations",
    r"Put\w+Acl\..*(DisplayName|EmailAddress|Type)": "the ID or the URI beside it says who is meant",
    r"(CompleteMultipartUpload|ListParts)\.SSECustomer(Algorithm|Key)":
        "nothing is encrypted or decrypted; with its MD5, which botocore omits here, the key is checked",
    r"(Put|Delete)(Bucket|Public|Object(Acl|Tagg|Ret|Le|Lock|s))\w*\.ChecksumAlgorithm":
        "it only selects the checksum header that the SDK adds, and ContentMD5 shows that the body is checked",
}
PAST, SOONER, SOON = (datetime(year, 1, 1, tzinfo=UTC) for year in (2001, 2100, 2101))
BYPASS = {"BypassGovernanceRetention": True}
ETAG = hashlib.md5(b"content").hexdigest()
TAGS = {"TagSet": [{"Key": "k", "Value": "v"}]}
CORS = {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]}
RULES = {"Rules": [{"ID": "r", "Status": "Enabled", "Prefix": "", "Expiration": {"Days": 9000}}]}
ACL = {"Owner": {"ID": "p2pfs"},
       "Grants": [{"Grantee": {"Type": "CanonicalUser", "ID": "p2pfs"}, "Permission": "FULL_CONTROL"}]}
BASE: dict[str, dict[str, Any]] = {
    "CompleteMultipartUpload": {"MultipartUpload": {"Parts": [{"PartNumber": 1, "ETag": ETAG}]}},
    "CopyObject": {"MetadataDirective": "REPLACE", "TaggingDirective": "REPLACE"},
    "DeleteObjects": {"Delete": {"Objects": [{"Key": "key", "VersionId": "{version}"}]}, **BYPASS},
    "DeleteObject": {"VersionId": "{version}", **BYPASS},
    "GetObjectAttributes": {"ObjectAttributes": ["ObjectParts"]},
    "PutBucketAcl": {"AccessControlPolicy": ACL},
    "PutObjectAcl": {"AccessControlPolicy": ACL},
    "PutBucketCors": {"CORSConfiguration": CORS},
    "PutBucketEncryption": {"ServerSideEncryptionConfiguration": {
        "Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "aws:kms"}, "BucketKeyEnabled": False}],
    }},
    "PutBucketWebsite": {"WebsiteConfiguration": {"IndexDocument": {"Suffix": "index.html"}}},
    "PutBucketLifecycle": {"LifecycleConfiguration": RULES},
    "PutBucketLifecycleConfiguration": {"LifecycleConfiguration": RULES},
    "PutBucketOwnershipControls": {"OwnershipControls": {"Rules": [{"ObjectOwnership": "ObjectWriter"}]}},
    "PutBucketPolicy": {"Policy": json.dumps({"Statement": [
        {"Effect": "Deny", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::{bucket}/no"},
    ]})},
    "PutBucketTagging": {"Tagging": TAGS},
    "PutObjectTagging": {"Tagging": TAGS},
    "PutBucketVersioning": {"VersioningConfiguration": {"Status": "Enabled"}},
    "PutObject": {"Body": b"content"},
    "UploadPart": {"Body": b"content"},
    "PutObjectLegalHold": {"LegalHold": {"Status": "OFF"}},
    "PutObjectLockConfiguration": {"ObjectLockConfiguration": {
        "ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 2}},
    }},
    "PutObjectRetention": {"Retention": {"Mode": "GOVERNANCE", "RetainUntilDate": SOONER}, **BYPASS},
    "PutPublicAccessBlock": {"PublicAccessBlockConfiguration": {"BlockPublicAcls": False}},
}
"""The arguments, beyond the required members, that make an operation succeed."""
REQUIRED = {
    "Bucket": "{bucket}", "Key": "key", "UploadId": "{upload}", "PartNumber": 1, "CopySource": "{bucket}/source",
}
VALUES: dict[str, list[Any]] = {
    "ContentMD5": [base64.b64encode(bytes(16)).decode()], "Range": ["bytes=1-2"], "CopySourceRange": ["bytes=1-2"],
    "IfNoneMatch": ["*"], "CopySourceIfNoneMatch": ["*"], "Body": [b"other"], "ContentLength": [3],
    "Metadata": [{"name": "value"}], "Tagging": ["a=b"], "CopySource": ["{bucket}/other"],
    "EncodingType": ["other"],
}
"""Values for members where an arbitrary value of the right type would have no effect."""
VARYING = re.compile(
    r"walk-\d+|\b[0-9a-f]{14,32}\b|\b1\d{12,15}\b|20[2-9]\d-\d\d-\d\d[ T][\d:.]+|\d\d:\d\d:\d\d GMT|\w{3}, \d\d \w{3}"
)
"""Matches what differs between runs: bucket names, IDs and the current time."""


def samples(name: str, shape: Any) -> list[Any]:
    """Return sample values for a scalar member. At least one of them must have an effect."""
    if name in VALUES:
        return VALUES[name]
    if getattr(shape, "enum", None):
        return list(shape.enum)
    return {"timestamp": [PAST, SOON], "boolean": [True, False], "integer": [1, 5], "long": [1]}.get(
        shape.type_name, ["other"]
    )


def minimal(shape: Any, name: str = "") -> Any:
    """Return a value with only the required members."""
    if shape.type_name == "structure":
        return {it: minimal(shape.members[it], it) for it in shape.required_members}
    return [minimal(shape.member)] if shape.type_name == "list" else samples(name, shape)[0]


def variants(shape: Any, base: Any, path: str) -> Iterator[tuple[str, list[Any]]]:
    """Yield the path of each scalar in a shape, with copies of `base` in which that scalar has other values."""
    if shape.type_name == "structure":
        base = minimal(shape) if base is None else base
        for name, member in shape.members.items():
            for found, values in variants(member, base.get(name), f"{path}.{name}"):
                yield found, [{**base, name: value} for value in values]
    elif shape.type_name == "list":
        for found, values in variants(shape.member, base[0] if base else None, path):
            yield found, [[value] for value in values]
    else:
        yield path, [value for value in samples(path.rpartition(".")[2], shape) if value != base]


def fill(value: Any, names: dict[str, str]) -> Any:
    if isinstance(value, dict):
        return {key: fill(inner, names) for key, inner in value.items()}
    if isinstance(value, list):
        return [fill(inner, names) for inner in value]
    return re.sub(r"\{(\w+)\}", lambda found: names[found[1]], value) if isinstance(value, str) else value


class ModelRunner:
    """Runs each case on a copy of one bucket with a locked single-part object, a copy source and an open upload."""

    def __init__(self, s3: Any, node: NodeClient) -> None:
        self._s3, self._node, self._numbers = s3, node, itertools.count(1)
        s3.create_bucket(Bucket="walk-0", ObjectLockEnabledForBucket=True)
        s3.put_object(Bucket="walk-0", Key="source", Body=b"content", Tagging="from=source", Metadata={"from": "it"})
        key = {"Bucket": "walk-0", "Key": "key"}
        lock = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": SOON}
        uploads = [s3.create_multipart_upload(**key, **more)["UploadId"] for more in (lock, {})]
        for upload in uploads:
            s3.upload_part(**key, UploadId=upload, PartNumber=1, Body=b"content")
        version = s3.complete_multipart_upload(**key, UploadId=uploads[0], **BASE["CompleteMultipartUpload"])
        self._names = {"version": version["VersionId"], "upload": uploads[1]}
        self._template = self._rows("walk-0")
        self.unchanged = self._state("walk-0")
        self._unused = ""

    def _rows(self, bucket: str) -> list[list[Any]]:
        found = [it for it in self._node.ledger.rows(RowQuery(places=[RowKey("bucket", "", bucket)])).places if it]
        for kind in ("object", "version", "upload", "part"):
            found += self._node.ledger.rows(RowQuery(after=RowKey(kind, bucket, "", -(2**63)))).rows
        return found

    def _state(self, bucket: str) -> str:
        return VARYING.sub("…", str([(row[0], row[2], row[5]) for row in self._rows(bucket)]))

    def run(self, operation: str, arguments: dict[str, Any]) -> tuple[int, str, str]:
        """Call an operation. Return the status, the response, and the bucket's rows afterwards."""
        bucket = self._unused or f"walk-{next(self._numbers)}"
        if operation == "CreateBucket":
            bucket = f"walk-{next(self._numbers)}"
        elif not self._unused:
            self._node.ledger.change(Txn(tuple(
                (RowKey(kind, bucket, key, version) if name else RowKey(kind, "", bucket), value)
                for kind, name, key, version, _, value in self._template
            )))
        call = getattr(self._s3, xform_name(operation))
        try:
            response = call(**fill(arguments, {**self._names, "bucket": bucket}))
        except ClientError as error:
            response = error.response
        metadata = response.pop("ResponseMetadata")
        if isinstance(response.get("Body"), io.IOBase):
            response["Body"] = response["Body"].read()
        state = self._state(bucket)
        if operation != "CreateBucket":
            self._unused = bucket if state == self.unchanged else ""
        return metadata["HTTPStatusCode"], VARYING.sub("…", json.dumps(response, default=str)), state


@pytest.fixture(scope="module")
def walk(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ModelRunner]:
    config = {"parameter_validation": False, "inject_host_prefix": False, "retries": {"total_max_attempts": 1},
              "response_checksum_validation": "when_required"}
    with buckets.serving(tmp_path_factory.mktemp("model")) as cluster, NodeClient(str(cluster[0].control)) as node:
        yield ModelRunner(buckets.boto(cluster[0], **config), node)


def base_arguments(operation: str) -> dict[str, Any]:
    shape = MODEL.operation_model(operation).input_shape
    return {name: REQUIRED.get(name, value) for name, value in minimal(shape).items()} | BASE.get(operation, {})


IMPLEMENTED = [it for it in MODEL.operation_names if OLD_NAMES.get(it, it) in {row.name for row in OPERATIONS}]
OTHER_ENDPOINTS = ("ListDirectoryBuckets", "WriteGetObjectResponse")


@pytest.mark.parametrize("operation", sorted(set(MODEL.operation_names) - {*IMPLEMENTED, *OTHER_ENDPOINTS}))
def test_a_missing_operation_is_refused_and_changes_nothing(walk: ModelRunner, operation: str) -> None:
    status, _, state = walk.run(operation, base_arguments(operation))
    assert (status, state) == (501, walk.unchanged)


@pytest.mark.parametrize("operation", IMPLEMENTED)
@pytest.mark.trouble
def test_no_member_is_ignored(walk: ModelRunner, operation: str) -> None:
    base = base_arguments(operation)
    plain = walk.run(operation, base)
    if plain[0] == 501:
        assert plain[2] == walk.unchanged
        return
    assert plain[0] < 300 or (plain[0] == 404 and operation.startswith("Get")) or operation == "DeleteBucket"
    assert plain == walk.run(operation, base), "the comparison depends on chance"
    ignored = []
    for path, candidates in variants(MODEL.operation_model(operation).input_shape, base, operation):
        if path.endswith(".Bucket") or any(re.fullmatch(pattern, path) for pattern in HARMLESS):
            continue
        outcomes = (walk.run(operation, arguments) for arguments in candidates)
        changed = next((it for it in outcomes if it != plain), None)
        if changed is None:
            ignored += [path] * bool(candidates)
        elif changed[0] >= 400:
            assert changed[0] != 500, path
            assert changed[2] in (walk.unchanged, "[]"), f"{path} was refused, but changed the bucket"
    assert not ignored, " ".join(ignored)
