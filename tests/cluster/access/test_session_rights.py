"""For every S3 operation, a session does what both its parent and its policy allow, and nothing else."""

import base64
import functools
import hashlib
import hmac
import itertools
import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import pytest

from devtools.harness.s3 import SECRET, S3Response, post_form
from devtools.harness.sessions import Caller, policy, statement
from p2pfs import Client
from p2pfs.gateway.s3.operations import OBJECT, OPERATIONS, SERVICE
from tests.cluster.buckets import serving

pytestmark = pytest.mark.trouble

ALL = statement("Allow", "*")
PARENTS: dict[str, dict[str, Any]] = {
    "reader": {"role": "read"}, "storer": {"role": "store"}, "backup": {"role": "backup"},
    "elsewhere": {"role": "admin", "bucket": "other"},
    "inside": {"bucket": "bucket", "prefix": "in/"}, "outside": {"bucket": "bucket", "prefix": "out/"},
    "denied": {"role": "admin"}, "granted": {"role": "read", "bucket": "other"},
}
BUCKET_POLICY = policy(
    statement("Deny", "*", "bucket", "bucket/*", Principal={"AWS": "denied"}),
    statement("Allow", "*", "bucket", "bucket/*", Principal={"AWS": "granted"}),
)
UNTIL = "2099-01-01T00:00:00Z"
RETAIN = {"x-amz-object-lock-mode": "GOVERNANCE", "x-amz-object-lock-retain-until-date": UNTIL}
HOLD, TAGS, PUBLIC = {"x-amz-object-lock-legal-hold": "ON"}, {"x-amz-tagging": "a=b"}, {"x-amz-acl": "public-read"}
BYPASS, COPY = {"x-amz-bypass-governance-retention": "true"}, {"x-amz-copy-source": "/bucket/source"}
VERSION, PART = {"versionId": "$version"}, {"partNumber": "1"}
BY_NAME = {it.name: it for it in OPERATIONS}


class Case(NamedTuple):
    """A request, and all the actions that it needs. `$key`, `$version` and `$etag` describe what it finds."""

    operation: str
    actions: str
    headers: Mapping[str, str] = {}
    query: Mapping[str, str] = {}
    body: str = ""


CASES = [
    # Most settings are sent without a document. An authorized caller gets an error too, but not AccessDenied.
    *(Case(operation.name, operation.action) for operation in OPERATIONS
      if operation.target != OBJECT and operation.action),
    *(Case(name, name) for name in (
        "GetObject", "PutObject", "DeleteObject", "GetObjectAcl", "GetObjectTagging", "DeleteObjectTagging",
        "GetObjectRetention", "GetObjectLegalHold", "AbortMultipartUpload",
    )),
    *(Case(name, name.replace("Object", "ObjectVersion"), query=VERSION)
      for name in ("GetObject", "GetObjectAcl", "GetObjectTagging", "DeleteObjectTagging")),
    Case("HeadObject", "GetObject"),
    Case("GetObjectAttributes", "GetObject GetObjectAttributes", {"x-amz-object-attributes": "ETag"}),
    Case("PutObjectAcl", "PutObjectAcl", PUBLIC),
    Case("PutObjectTagging", "PutObjectTagging", body="<Tagging><TagSet/></Tagging>"),
    Case("PutObjectLegalHold", "PutObjectLegalHold", body="<LegalHold><Status>ON</Status></LegalHold>"),
    Case("PutObjectRetention", "PutObjectRetention BypassGovernanceRetention", BYPASS, body="<Retention/>"),
    Case("DeleteObject", "DeleteObjectVersion BypassGovernanceRetention", BYPASS, VERSION),
    Case("DeleteObjects", "DeleteObject", body="<Delete><Object><Key>$key</Key></Object></Delete>"),
    Case("DeleteObjects", "DeleteObjectVersion BypassGovernanceRetention", BYPASS,
         body="<Delete><Object><Key>$key</Key><VersionId>$version</VersionId></Object></Delete>"),
    *(Case(name, "PutObject PutObjectTagging PutObjectAcl PutObjectRetention PutObjectLegalHold",
           TAGS | PUBLIC | RETAIN | HOLD) for name in ("PutObject", "PostObject", "CreateMultipartUpload")),
    Case("CopyObject", "PutObject GetObject GetObjectTagging PutObjectTagging", COPY),
    Case("UploadPart", "PutObject", query=PART),
    Case("UploadPartCopy", "PutObject GetObject", COPY, PART),
    Case("ListParts", "ListMultipartUploadParts"),
    Case("CompleteMultipartUpload", "PutObject", body=(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>$etag</ETag></Part></CompleteMultipartUpload>"
    )),
    Case("CreateBucket", "CreateBucket PutBucketAcl PutBucketOwnershipControls PutBucketVersioning "
         "PutBucketObjectLockConfiguration",
         PUBLIC | {"x-amz-object-ownership": "ObjectWriter", "x-amz-bucket-object-lock-enabled": "true"}),
]
_numbers = itertools.count()


@pytest.fixture(scope="module")
def admin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Caller]:
    with serving(tmp_path_factory.mktemp("rights")) as cluster, Client(cluster[0].control) as client:
        admin = Caller(int(cluster[0].options["s3.listen"].rpartition(":")[2]))
        assert admin("PUT", "/bucket", headers={"x-amz-bucket-object-lock-enabled": "true"}).status == 200
        assert admin("PUT", "/bucket/source", b"data", headers=TAGS | RETAIN | HOLD).status == 200
        for name, limits in PARENTS.items():
            client.new_access_key(access_key=name, secret_key=SECRET, **limits)
        assert admin("PUT", "/bucket", BUCKET_POLICY.encode(), {"policy": ""}).status == 204
        yield admin


@functools.cache
def session(port: int, parent: str, text: str = "") -> Caller:
    return Caller(port, parent).assume(**({"Policy": text} if text else {}))


class Trial:
    """Sends a case as several callers, each of whom finds the same state."""

    def __init__(self, admin: Caller, case: Case) -> None:
        self._admin, self._case, self._operation = admin, case, BY_NAME[case.operation]
        self.has_object = self._operation.target == OBJECT or self._operation.method == "POST"
        self._prepare()

    def _prepare(self) -> None:
        self._values = {"$key": f"in/{next(_numbers)}", "$upload": ""}
        path = f"/bucket/{self._values['$key']}"
        if self._operation.subresource == "uploadId":
            self._values["$upload"] = upload = self._admin("POST", path, query={"uploads": ""}).texts("UploadId")[0]
            self._values["$etag"] = self._admin("PUT", path, query=PART | {"uploadId": upload}).headers["etag"]
        elif self.has_object:
            headers = RETAIN | (HOLD if self._operation.method == "GET" else {})
            self._values["$version"] = self._admin("PUT", path, headers=headers).headers["x-amz-version-id"]
        elif self._operation.name == "DeleteBucketPolicy":
            self._admin("PUT", "/bucket", BUCKET_POLICY.encode(), {"policy": ""})

    def _fill(self, text: str) -> str:
        return functools.reduce(lambda text, pair: text.replace(*pair), self._values.items(), text)

    def outcome(self, caller: Caller) -> str:
        response = self._post(caller) if self._operation.name == "PostObject" else self._send(caller)
        status, code = response.outcome
        if status < 300 and not code and self._operation.method not in ("GET", "HEAD"):
            self._prepare()
        return code or {200: "OK", 204: "OK", 403: "AccessDenied"}[status]

    def _send(self, caller: Caller) -> S3Response:
        case, operation = self._case, self._operation
        path = self._fill({SERVICE: "/", OBJECT: "/bucket/$key"}.get(operation.target, "/bucket"))
        query = {name: self._fill(it) for name, it in {operation.subresource: "$upload", **case.query}.items() if name}
        body = self._fill(case.body).encode()
        digest = {"content-md5": base64.b64encode(hashlib.md5(body).digest()).decode()} if body else {}
        return caller(operation.method, path, body, query, {**case.headers, **digest})

    def _post(self, caller: Caller) -> S3Response:
        fields = {"bucket": "bucket", "key": self._values["$key"], "x-amz-security-token": caller.token}
        fields.update(self._case.headers)
        conditions = [{name: value} for name, value in fields.items()]
        text = base64.b64encode(json.dumps({"expiration": UNTIL, "conditions": conditions}).encode())
        signature = base64.b64encode(hmac.digest(caller.secret.encode(), text, "sha1"))
        fields |= {"AWSAccessKeyId": caller.access, "policy": text.decode(), "signature": signature.decode()}
        return post_form(caller.port, "/bucket", fields)


def test_every_operation_has_a_case() -> None:
    assert BY_NAME.keys() - {it.operation for it in CASES} == {"Preflight"}  # browsers send it without credentials


@pytest.mark.parametrize("case", CASES, ids=lambda it: it.operation)
def test_a_session_has_the_intersection_of_rights(admin: Caller, case: Case) -> None:
    trial, actions = Trial(admin, case), case.actions.split()

    def under(*statements: dict[str, Any], parent: str = admin.access) -> str:
        return trial.outcome(session(admin.port, parent, policy(*statements) if statements else ""))

    allowed = trial.outcome(admin)
    assert allowed == "OK" if trial.has_object else allowed != "AccessDenied"
    assert under(statement("Allow", case.actions)) == allowed
    assert under(statement("Allow", "*", "other", "other/*", "bucket/out/*")) == "AccessDenied"
    for action in actions:
        others = {"Effect": "Allow", "NotAction": f"s3:{action}", "Resource": "*"}
        results = {under(ALL, statement("Deny", action)), under(others), under(others, parent="granted")}
        assert results == {"AccessDenied"}, action
    if case.headers == COPY:
        assert under(statement("Allow", "*", "bucket/in/*")) == "AccessDenied"

    by_parent = {name: trial.outcome(Caller(admin.port, name)) for name in PARENTS}
    assert by_parent["elsewhere"] == "AccessDenied" or case.operation == "ListBuckets"
    for name, outcome in by_parent.items():
        assert under(ALL, parent=name) == outcome, name
        assert outcome == allowed or under(parent=name) == outcome, name


def test_responses_omit_what_a_session_may_not_see(admin: Caller) -> None:
    headers = {
        "GetObjectTagging": "x-amz-tagging-count", "GetObjectRetention": "x-amz-object-lock-mode",
        "GetObjectLegalHold": "x-amz-object-lock-legal-hold",
    }
    for action, header in headers.items():
        response = admin.assume(Policy=policy(statement("Allow", f"GetObject {action}")))("GET", "/bucket/source")
        assert [it for it in headers.values() if it in response.headers] == [header]
    for parent, path, element in (("elsewhere", "/", "}Name"), ("outside", "/bucket", "}Key")):
        response = session(admin.port, parent, policy(ALL))("GET", path)
        assert response.status == 200 and not response.texts(element) and admin("GET", path).texts(element)
