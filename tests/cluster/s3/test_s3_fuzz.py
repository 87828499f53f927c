"""Fuzzes S3: no signed request may cause a 500, and accepted writes must be readable. S3_FUZZ_SEED sets the seed."""

import os
import random
import re
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree
from xml.sax.saxutils import escape

import pytest

from devtools.harness.s3 import S3Client, S3Response, post_form, send
from p2pfs.gateway.s3.operations import BUCKET, OBJECT, OPERATIONS, Operation
from tests.cluster import buckets

ODD_VALUES = [
    "", " ", "0", "-1", "1", "2", "²", "٣", "1e3", "9" * 19, "9" * 5000, "f" * 14, "f" * 16, "-" + "0" * 13, "null",
    "*", '"', 'W/"a"', "%", "%ff", "%00", "a=b&a", "/", "//", "?", "fuzz/", "fuzz/%ff", "fuzz/a?versionId=%ff", "\0",
    "a\r\nb", "\x7f", "\x85", "é", "Łódź", "\uffff", "\U0001f600", "<&>", "x" * 1025, "bytes=", "bytes=-0", "bytes=9-1",
    "bytes=0-" + "9" * 30, "9999-12-31T23:59:59.999999Z", "9999-12-31T23:59:59-23:59", "0001-01-01T00:00:00+23:59",
    "Fri, 31 Dec 9999 23:59:59 -2359", "1970-01-01", "====",
]
VALID_VALUES = {
    "mode": ["GOVERNANCE", "ENABLED"], "date": ["2100-01-01T00:00:00Z"], "hold": ["ON"], "acl": ["public-read"],
    "directive": ["REPLACE"], "algorithm": ["CRC32", "SHA256", "AES256"], "type": ["FULL_OBJECT", "2", "url"],
    "source": ["fuzz/a"], "range": ["bytes=0-1"], "tagging": ["a=b"], "class": ["GLACIER"], "number": ["1"],
    "attributes": ["ObjectParts,Checksum"], "match": ["*"], "marker": ["a"], "retention": ["true"],
}
"""Valid values, by the suffix of the input's name."""
DOCUMENTS = {
    "delete": "<Delete><Object><Key>{b}</Key><VersionId>{null}</VersionId><Size>{}</Size>"
              "<LastModifiedTime>{}</LastModifiedTime></Object><Quiet>{true}</Quiet></Delete>",
    "tagging": "<Tagging><TagSet><Tag><Key>{k}</Key><Value>{v}</Value></Tag></TagSet></Tagging>",
    "retention": "<Retention><Mode>{GOVERNANCE}</Mode><RetainUntilDate>{2100-01-01}</RetainUntilDate></Retention>",
    "legal-hold": "<LegalHold><Status>{ON}</Status></LegalHold>",
    "uploadId": "<CompleteMultipartUpload><Part><PartNumber>{1}</PartNumber><ETag>{}</ETag></Part>"
                "</CompleteMultipartUpload>",
    "cors": "<CORSConfiguration><CORSRule><AllowedOrigin>{*}</AllowedOrigin><AllowedMethod>{GET}</AllowedMethod>"
            "<ExposeHeader>{a}</ExposeHeader><MaxAgeSeconds>{1}</MaxAgeSeconds></CORSRule></CORSConfiguration>",
    "lifecycle": "<LifecycleConfiguration><Rule><ID>{r}</ID><Status>{Enabled}</Status><Prefix>{p}</Prefix>"
                 "<Expiration><Date>{2100-01-01}</Date></Expiration></Rule></LifecycleConfiguration>",
    "object-lock": "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
                   "<Mode>{GOVERNANCE}</Mode><Days>{1}</Days></DefaultRetention></Rule></ObjectLockConfiguration>",
    "acl": "<AccessControlPolicy><AccessControlList><Grant><Grantee><ID>{p2pfs}</ID></Grantee>"
           "<Permission>{FULL_CONTROL}</Permission></Grant></AccessControlList></AccessControlPolicy>",
}
"""Request bodies by subresource. Text in braces is a valid value that is sometimes replaced."""
GENERAL = ("range", "content-type", "content-md5", "content-encoding", "expires", "if-modified-since", "origin")
FORM = ("key", "acl", "tagging", "redirect", "success_action_status", "policy", "signature", "awsaccesskeyid",
        "x-amz-signature", "x-amz-credential", "x-amz-algorithm", "x-amz-date", "x-amz-meta-ż", "bucket")

pytestmark = pytest.mark.trouble


class Requests:
    """Draws the inputs of operations from the table, with mostly valid values so that handlers are reached."""

    def __init__(self, port: int, seed: int) -> None:
        self._port, self._client, self._random = port, S3Client([port]), random.Random(seed)
        self._upload = ""

    def send(self, operation: Operation) -> tuple[str, S3Response]:
        rng = self._random
        known = [name.replace("*", "content-type") for name in (*operation.inputs, *GENERAL)]
        inputs = {name: self._value(name) for name in rng.sample(known, rng.randint(0, 3))}
        if operation.name == "PostObject":
            fields = {"key": "a", **inputs, **{it: self._value(it) for it in rng.sample(FORM, rng.randint(0, 2))}}
            return f"form {fields!r:.600}", post_form(self._port, "/fuzz", fields)
        if "Copy" in operation.name:
            inputs.setdefault("x-amz-copy-source", "fuzz/a")
        if "Part" in operation.name and operation.method == "PUT":
            inputs.setdefault("?partNumber", "1")
        key = "a" if rng.random() < 0.8 else rng.choice(ODD_VALUES) or "b"
        if operation.subresource:
            inputs[f"?{operation.subresource}"] = self._upload_id() if operation.subresource == "uploadId" else ""
        path = {BUCKET: "/fuzz", OBJECT: f"/fuzz/{key}"}.get(operation.target, "/")
        has_body = operation.method in ("PUT", "POST") and not re.search("Copy|Create", operation.name)
        body = self._document(DOCUMENTS.get(operation.subresource, "{content}")) if has_body else b""
        query = {name[1:]: value for name, value in inputs.items() if name.startswith("?")}
        headers = {name: value for name, value in inputs.items() if not name.startswith("?")}
        description = f"{operation.name} {path!r:.50} {inputs!r:.600} {body!r:.400}"
        if rng.random() < 0.3:
            port, target = self._client.signed_url(operation.method, path, query=query | headers)
            return f"presigned {description}", send(port, operation.method, target, body)
        headers = {name: value.encode().decode("latin-1") for name, value in headers.items() if value.isprintable()}
        return description, self._client(operation.method, path, body, query, headers)

    def _value(self, name: str) -> str:
        usual = [value for end, values in VALID_VALUES.items() if name.lower().endswith(end) for value in values]
        return self._random.choice(usual if usual and self._random.random() < 0.6 else ODD_VALUES)

    def _document(self, template: str) -> bytes:
        pieces = template.replace("}", "{").split("{")
        pieces[1::2] = [
            escape(self._random.choice(ODD_VALUES)) if self._random.random() < 0.25 else it for it in pieces[1::2]
        ]
        return "".join(pieces).encode()

    def _upload_id(self) -> str:
        if self._client("GET", "/fuzz/a", query={"uploadId": self._upload}).status != 200:
            self._upload, = self._client("POST", "/fuzz/a", query={"uploads": ""}).texts("UploadId")
            self._client("PUT", "/fuzz/a", b"part", {"uploadId": self._upload, "partNumber": "1"})
        return self._upload if self._random.random() < 0.9 else self._random.choice(ODD_VALUES)

    def reads(self) -> Iterator[tuple[str, S3Response]]:
        """Read back everything that the requests may have stored."""
        for subresource in ("", "versions", "uploads", "cors", "lifecycle", "tagging"):
            yield f"GET ?{subresource}", self._client("GET", "/fuzz", query={subresource: ""} if subresource else {})
        for subresource in ("", "tagging", "retention"):
            query = {subresource: ""} if subresource else {}
            yield f"GET a?{subresource}", self._client("GET", "/fuzz/a", query=query, headers={"origin": "page"})


@pytest.mark.parametrize("count", [400, pytest.param(5000, marks=[pytest.mark.slow, pytest.mark.timeout(1200)])])
def test_no_request_gives_an_internal_error(tmp_path: Path, count: int) -> None:
    seed = int(os.environ.get("S3_FUZZ_SEED", count))
    operations = [it for it in OPERATIONS if it.inputs and it.name not in ("PutPublicAccessBlock", "PutBucketAcl")]
    operations += [it for it in operations if it.name in ("PutObject", "PostObject", "CopyObject", "GetObject")] * 3
    with buckets.serving(tmp_path) as cluster:
        s3 = buckets.boto(cluster[0])
        s3.create_bucket(Bucket="fuzz", ObjectLockEnabledForBucket=True, ACL="public-read-write")
        s3.put_object(Bucket="fuzz", Key="a", Body=b"content")
        requests = Requests(int(cluster[0].options["s3.listen"].rpartition(":")[2]), seed)
        failures, accepted = [], 0
        for operation in random.Random(seed).choices(operations, k=count):
            description, response = requests.send(operation)
            accepted += response.status < 300
            is_stored = response.status < 300 and operation.method in ("PUT", "POST")
            for step, it in [("", response), *(requests.reads() if is_stored else ())]:
                if it.status >= 500 and it.status != 501:
                    failures.append(f"{description} {step}: {it.status} {it.body[:300]!r}")
                elif it.body.startswith(b"<?xml"):
                    ElementTree.fromstring(it.body)
        assert not failures, "\n".join(failures[:20])
        assert accepted > count / 5, "few requests reached a handler"
