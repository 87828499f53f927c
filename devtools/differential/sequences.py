"""Generates seeded sequences of S3 requests to one bucket.

A sequence does not depend on any response, so each server can run it independently. Server-generated values are
references to earlier steps: `<version 7>` is the version ID in the response to step 7, and likewise `<etag 7>` and
`<upload 7>`.
"""

import base64
import functools
import hashlib
import random
import zlib
from collections.abc import Callable
from typing import NamedTuple
from urllib.parse import quote

from awscrt import checksums

BUCKET = "<bucket>"
KEYS = ("a", "b.txt", "dir/one", "dir/two", "dir/sub/three", "x y+ü&%")
FOLDER = "empty/"
"""Only in buckets without versioning: see known.AVOIDED."""
PAST, FUTURE = "Mon, 01 Jan 2001 00:00:00 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
MIN_PART_BYTES = 5 * 1024 * 1024
SSE, MASTER_KEY = "x-amz-server-side-encryption", "default"
BAD_SHARE = 0.04
"""The probability that an argument is invalid."""
DIGESTS: dict[str, Callable[[bytes], bytes]] = {
    "CRC32": lambda data: zlib.crc32(data).to_bytes(4),
    "CRC32C": lambda data: checksums.crc32c(data).to_bytes(4),
    "SHA1": lambda data: hashlib.sha1(data).digest(),
    "SHA256": lambda data: hashlib.sha256(data).digest(),
    "MD5": lambda data: hashlib.md5(data).digest(),
}
ALGORITHMS = ("CRC32", "CRC32C", "SHA1", "SHA256")


class Request(NamedTuple):
    """One step. `body` is a document, or the size of generated content."""

    operation: str
    method: str
    key: str
    query: dict[str, str]
    headers: dict[str, str]
    body: str | int
    is_invalid: bool = False
    """Whether one of its arguments was drawn from the invalid values."""

    def __str__(self) -> str:
        query = "&".join(f"{name}={value}" for name, value in self.query.items())
        headers = "".join(f" [{name}: {value}]" for name, value in self.headers.items())
        return f"{self.operation} /{self.key}?{query}{headers} {self.body}" + " invalid" * self.is_invalid


@functools.cache
def content(size: int) -> bytes:
    """Return bytes that depend only on the size, in every version of Python."""
    return hashlib.shake_128(str(size).encode()).digest(size)


def encoded(digest: bytes) -> str:
    """Encode a digest in base64, as in checksum headers."""
    return base64.b64encode(digest).decode()


def element(name: str, *children: object) -> str:
    """Return an XML element. The children must already be XML."""
    return f"<{name}>{''.join(map(str, children))}</{name}>"


def sequence(seed: int, steps: int) -> list[Request]:
    """Return at least `steps` requests, the first of which creates the bucket."""
    draw = _Generator(seed)
    draw.create_bucket()
    weights = {
        draw.put: 7, draw.get: 8, draw.copy: 3, draw.delete: 2, draw.delete_many: 1, draw.tag: 2, draw.listing: 4,
        draw.versioning: 0.5, draw.multipart: 1, draw.attributes: 0.5, draw.lock: 3 if draw.has_lock else 0.2,
        draw.bucket: 0.5, draw.lifecycle: 0.5,
    }
    if draw.has_encryption:
        weights[draw.encryption] = 1
    while len(draw.requests) < steps:
        draw.random.choices(list(weights), list(weights.values()))[0]()
    return draw.requests


class _Generator:
    """Each public method appends the requests for one kind of operation."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.requests: list[Request] = []
        self.has_lock = seed % 3 == 2
        self.has_encryption = seed % 5 == 4
        self._is_versioned = seed % 3 != 0
        self._keys = KEYS if self._is_versioned else (*KEYS, FOLDER)
        self._writes: list[int] = []
        self._present: set[str] = set()
        """Keys that probably exist. If-Match and deletes rarely use other keys, as that ends the comparison."""
        self._is_invalid = self._has_markers = False

    def create_bucket(self) -> None:
        self._add("CreateBucket", "PUT", headers={"x-amz-bucket-object-lock-enabled": "true"} if self.has_lock else {})
        if self._is_versioned and not self.has_lock:
            self._set_versioning("Enabled")
        self.put()

    def bucket(self) -> None:
        self._add(*self._one(
            ("HeadBucket", "HEAD"), ("GetBucketVersioning", "GET", "", {"versioning": ""}),
            ("GetObjectLockConfiguration", "GET", "", {"object-lock": ""}),
            ("GetBucketTagging", "GET", "", {"tagging": ""}), ("DeleteBucketTagging", "DELETE", "", {"tagging": ""}),
            ("PutBucketTagging", "PUT", "", {"tagging": ""}, {}, self._tag_set()), ("DeleteBucket", "DELETE"),
        ))

    def lifecycle(self) -> None:
        tag = element("Tag", element("Key", "k"), element("Value", "v"))
        above, below = element("ObjectSizeGreaterThan", 10), element("ObjectSizeLessThan", 1000)
        conditions = self._one(tag, above, below, element("And", element("Prefix", "dir/"), tag, above, below))
        if self.has_encryption:  # MinIO filters by the size of the ciphertext
            conditions = tag
        rule = element(
            "Rule", element("ID", "rule"), element("Filter", conditions), element("Status", "Enabled"),
            element("Expiration", element("Date", "2100-01-01T00:00:00Z")),
        )
        body = element("LifecycleConfiguration", rule)
        headers = {"content-md5": encoded(hashlib.md5(body.encode()).digest())}
        self._add("PutBucketLifecycleConfiguration", "PUT", "", {"lifecycle": ""}, headers, body)
        self._add("GetBucketLifecycleConfiguration", "GET", "", {"lifecycle": ""})

    def versioning(self) -> None:
        if self._is_versioned:
            self._set_versioning(self._value(["Enabled", "Enabled", "Suspended"], ["On"]))

    def encryption(self) -> None:
        query, algorithm = {"encryption": ""}, self._value(["AES256", "aws:kms"], ["DES"])
        key = element("KMSMasterKeyID", MASTER_KEY) if algorithm == "aws:kms" else ""
        rule = element("Rule", element("ApplyServerSideEncryptionByDefault", element("SSEAlgorithm", algorithm), key))
        self._add("PutBucketEncryption", "PUT", "", query, {}, element("ServerSideEncryptionConfiguration", rule))
        self._add("GetBucketEncryption", "GET", "", query)
        if key:  # for one object only, so that known.py need not excuse the ETags of others
            headers = self._one({}, {SSE: algorithm, f"{SSE}-aws-kms-key-id": MASTER_KEY})
            step = self._add("PutObject", "PUT", "kms", {}, headers, 1000)
            self._add("GetObject", "GET", "kms", {}, {"range": "bytes=2-5"})
            self._add("DeleteObject", "DELETE", "kms", {"versionId": f"<version {step}>"} if self._is_versioned else {})
        if key or self._chance(0.3):
            self._add("DeleteBucketEncryption", "DELETE", "", query)

    def put(self) -> None:
        key, size = self._one(*self._keys), self._one(0, 1, 10, 11, 1000, 70_000, 1_100_000)
        size = 0 if key.endswith("/") else size
        headers = self._properties()
        if self._chance(0.3):
            headers |= self._checksum(self._one(*DIGESTS), content(size))
        if self._chance(0.25 if key in self._present else 0.005):
            headers["if-match"] = self._etag(key)
        elif self._chance(0.1):
            headers["if-none-match"] = "*"
        if not self._is_invalid and "if-match" not in headers:
            self._present.add(key)
        self._writes.append(self._add("PutObject", "PUT", key, {}, headers, size))

    def get(self) -> None:
        key, query = self._target()
        headers = self._conditions(key, "") if self._chance(0.35) else {}
        if self._chance(0.35):
            headers["range"] = "bytes=" + self._value(
                ["0-", "0-0", "2-5", "9-", "10-", "5-99999999", "-1", "-65536", "99999999-"], ["5-2", "-0", "x"])
        elif self._chance(0.1):
            query["partNumber"] = self._value(["1", "2"], ["0", "x"])
        if self._chance(0.3):
            headers["x-amz-checksum-mode"] = "ENABLED"
        if self._chance(0.1):
            query[f"response-{self._one('content-type', 'content-disposition', 'cache-control')}"] = "text/other"
        self._add(*self._one(("GetObject", "GET"), ("GetObject", "GET"), ("HeadObject", "HEAD")), key, query, headers)

    def attributes(self) -> None:
        key, query = self._target()
        wanted = self._value(["ETag,ObjectSize", "ETag,StorageClass", "Checksum"], ["Colour"])
        self._add("GetObjectAttributes", "GET", key, query | {"attributes": ""}, {"x-amz-object-attributes": wanted})

    def copy(self) -> None:
        headers = self._source()
        if self._chance(0.5):
            headers |= self._properties()
        if any("REDUCED_REDUNDANCY" in request.headers.values() for request in self.requests):
            headers.setdefault("x-amz-storage-class", "STANDARD")  # see known.AVOIDED
        for name in ("metadata", "tagging"):
            if self._chance(0.4):
                headers[f"x-amz-{name}-directive"] = self._value(["COPY", "REPLACE", "REPLACE"], ["MERGE"])
        if headers.get("x-amz-tagging-directive") != "REPLACE":
            headers.pop("x-amz-tagging", None)  # see known.AVOIDED
        self._writes.append(self._add("CopyObject", "PUT", self._one(*KEYS), {}, headers))

    def delete(self) -> None:
        key, query = self._target_to_delete()
        step = self._add("DeleteObject", "DELETE", key, query, self._bypass())
        if not query:
            self._writes.append(step)
            self._list_markers()

    def delete_many(self) -> None:
        targets = dict(self._target_to_delete() for _ in range(self._one(1, 2, 4)))
        objects = [
            element("Object", element("Key", key.replace("&", "&amp;")),
                    *(element("VersionId", version) for version in query.values()))
            for key, query in targets.items()
        ]
        body = element("Delete", *objects, element("Quiet", self._one("true", "false", "false")))
        self._add("DeleteObjects", "POST", "", {"delete": ""}, self._bypass(), self._value([body], ["<Delete>"]))
        if not all(targets.values()):
            self._list_markers()

    def tag(self) -> None:
        key, query = self._target()
        operation, method, body = self._one(
            ("PutObjectTagging", "PUT", self._tag_set()), ("PutObjectTagging", "PUT", self._tag_set()),
            ("GetObjectTagging", "GET", ""), ("DeleteObjectTagging", "DELETE", ""))
        self._add(operation, method, key, query | {"tagging": ""}, {}, body)

    def lock(self) -> None:
        key, query = self._target()
        mode = element("Mode", self._value(["GOVERNANCE", "COMPLIANCE"], ["STRICT"]))
        retention = element("Retention", mode, element("RetainUntilDate", self._retain_until()))
        hold = element("LegalHold", element("Status", self._value(["ON", "OFF"], ["MAYBE"])))
        self._add(*self._one(
            ("PutObjectRetention", "PUT", key, query | {"retention": ""}, self._bypass(), retention),
            ("GetObjectRetention", "GET", key, query | {"retention": ""}),
            ("PutObjectLegalHold", "PUT", key, query | {"legal-hold": ""}, {}, hold),
            ("GetObjectLegalHold", "GET", key, query | {"legal-hold": ""}),
        ))

    def listing(self) -> None:
        operation, query, start = self._one(
            ("ListObjects", {}, "marker"), ("ListObjectsV2", {"list-type": "2"}, "start-after"),
            ("ListObjectVersions", {"versions": ""}, "key-marker"))
        for name, share, value in (
            ("prefix", 0.4, self._one("dir", "dir/", "dir/t", "x y", "none")), ("delimiter", 0.5, "/"),
            ("max-keys", 0.6, self._value(["1", "2", "3"], ["0", "-1", "x"])),
            ("encoding-type", 0.2, self._value(["url"], ["hex"])),
        ):
            if self._chance(share):
                query[name] = value
        if self._has_markers and "versions" not in query:
            query.pop("delimiter", None)  # see known.AVOIDED
        if "prefix" not in query and self._chance(0.3):
            query[start] = self._one("a0", "c", "dir/p", "z")
        self._add(operation, "GET", "", query)

    def multipart(self) -> None:
        key, algorithm = self._one(*KEYS), self._one("", "", *ALGORITHMS)
        headers = self._properties() | ({"x-amz-checksum-algorithm": algorithm} if algorithm else {})
        upload = {"uploadId": f"<upload {self._add('CreateMultipartUpload', 'POST', key, {'uploads': ''}, headers)}>"}
        sizes = self._value([[10], [11], [1000], [70_000], [MIN_PART_BYTES, 10], [MIN_PART_BYTES + 1, 1]], [[10, 11]])
        parts = [self._part(key, upload, number, size, algorithm) for number, size in enumerate(sizes, 1)]
        if self._chance(0.4):
            self._add("ListParts", "GET", key, upload | self._one({}, {"max-parts": "1"}))
        if self._chance(0.2):
            self._add("ListMultipartUploads", "GET", "", {"uploads": "", "prefix": key})
        if self._chance(0.15):
            self._add("AbortMultipartUpload", "DELETE", key, upload)
        headers = {"if-none-match": "*"} if self._chance(0.1) else {}
        if algorithm and self._chance(0.5):
            digests = b"".join(DIGESTS[algorithm](content(size)) for size in sizes)
            [(name, value)] = self._checksum(algorithm, digests).items()
            headers[name] = value + self._one("", f"-{len(sizes)}")
        unknown = element("Part", element("PartNumber", 9), element("ETag", "0" * 32))
        body = element("CompleteMultipartUpload", *self._value([parts], [parts[::-1], [], [*parts, unknown]]))
        self._writes.append(self._add("CompleteMultipartUpload", "POST", key, upload, headers, body))

    def _part(self, key: str, upload: dict[str, str], number: int, size: int, algorithm: str) -> str:
        """Upload or copy a part, and return its entry for CompleteMultipartUpload."""
        query = upload | {"partNumber": self._value([str(number)], ["0", "10001"])}
        if not algorithm and size < MIN_PART_BYTES and self._chance(0.4):
            span = self._one({}, {"x-amz-copy-source-range": self._value(["bytes=0-0", "bytes=2-9"], ["bytes=2-"])})
            step, checksum = self._add("UploadPartCopy", "PUT", key, query, self._source() | span), {}
        else:
            checksum = self._checksum(algorithm, content(size)) if algorithm else {}
            step = self._add("UploadPart", "PUT", key, query, checksum, size)
        return element("Part", element("PartNumber", number), element("ETag", f"<etag {step}>"),
                       *(element(f"Checksum{algorithm}", value) for value in checksum.values()))

    def _add(self, operation: str, method: str, key: str = "", query: dict[str, str] | None = None,
             headers: dict[str, str] | None = None, body: str | int = "") -> int:
        self.requests.append(Request(operation, method, key, query or {}, headers or {}, body, self._is_invalid))
        self._is_invalid = False
        return len(self.requests) - 1

    def _list_markers(self) -> None:
        """List the versions, because a delete's response does not always show that MinIO inserted no marker."""
        if self._is_versioned:
            self._has_markers = True
            self._add("ListObjectVersions after a delete", "GET", "", {"versions": ""})

    def _set_versioning(self, status: str) -> None:
        body = element("VersioningConfiguration", element("Status", status))
        self._add("PutBucketVersioning", "PUT", "", {"versioning": ""}, {}, body)

    def _chance(self, share: float) -> bool:
        return self.random.random() < share

    def _one[T](self, *choices: T) -> T:
        return self.random.choice(choices)

    def _value[T](self, good: list[T], bad: list[T]) -> T:
        is_bad = self._chance(BAD_SHARE)
        self._is_invalid |= is_bad
        return self.random.choice(bad if is_bad else good)

    def _target(self) -> tuple[str, dict[str, str]]:
        """Choose a key, usually one that was written, and sometimes one of its versions."""
        if self._chance(0.1):
            return self._one(*KEYS), {}
        step = self.random.choice(self._writes)
        has_version = self._is_versioned and self._chance(0.4)
        return self.requests[step].key, {"versionId": f"<version {step}>"} if has_version else {}

    def _target_to_delete(self) -> tuple[str, dict[str, str]]:
        key, query = self._target()
        while self._is_versioned and not query and key not in self._present and self._chance(0.95):
            key, query = self._target()
        self._present.discard(key)
        return key, query

    def _etag(self, key: str) -> str:
        """Choose an ETag, usually that of the last write to the key."""
        steps = [step for step in self._writes if self.requests[step].key == key]
        return f"<etag {steps[-1]}>" if steps and self._chance(0.6) else f'"{"0" * 32}"'

    def _conditions(self, key: str, prefix: str) -> dict[str, str]:
        values = {"if-match": self._etag(key), "if-none-match": self._etag(key),
                  "if-modified-since": self._one(PAST, FUTURE), "if-unmodified-since": self._one(PAST, FUTURE)}
        return {prefix + name: values[name] for name in self.random.sample(list(values), self._one(1, 1, 2))}

    def _source(self) -> dict[str, str]:
        key, query = self._target()
        source = f"/{BUCKET}/{quote(key)}" + "".join(f"?versionId={version}" for version in query.values())
        conditions = self._conditions(key, "x-amz-copy-source-") if self._chance(0.2) else {}
        return {"x-amz-copy-source": source} | conditions

    def _checksum(self, algorithm: str, data: bytes) -> dict[str, str]:
        name = "content-md5" if algorithm == "MD5" else f"x-amz-checksum-{algorithm.lower()}"
        return {name: self._value([encoded(DIGESTS[algorithm](data))], [encoded(DIGESTS[algorithm](b"other")), "x"])}

    def _properties(self) -> dict[str, str]:
        """Choose the metadata headers to store with an object."""
        values = {
            "content-type": self._one("text/plain", "application/json; charset=utf-8"), "content-encoding": "gzip",
            "cache-control": "max-age=60", "content-disposition": 'attachment; filename="a b"', "expires": FUTURE,
            "content-language": "pl", "x-amz-meta-colour": self._one("red", "light blue"), "x-amz-meta-n": "1",
            "x-amz-tagging": self._value(["a=1", "a=2&b=x%20y", "c="], ["a=1&a=2"]),
        }
        headers = {name: value for name, value in values.items() if self._chance(0.25)}
        if self._chance(0.1):
            headers["x-amz-storage-class"] = self._value(["STANDARD", "REDUCED_REDUNDANCY"], ["NONSENSE"])
        if self._chance(0.25 if self.has_lock else 0.01):
            headers |= self._one({"x-amz-object-lock-legal-hold": self._one("ON", "OFF")}, {
                "x-amz-object-lock-mode": self._one("GOVERNANCE", "COMPLIANCE"),
                "x-amz-object-lock-retain-until-date": self._retain_until()})
        if self.has_encryption and self._chance(0.6):
            headers[SSE] = self._value(["AES256"], ["DES"])
        return headers

    def _retain_until(self) -> str:
        return self._value(["2090-01-01T00:00:00Z", "2095-01-01T00:00:00Z"], ["2001-01-01T00:00:00Z"])

    def _bypass(self) -> dict[str, str]:
        return {"x-amz-bypass-governance-retention": "true"} if self.has_lock and self._chance(0.4) else {}

    def _tag_set(self) -> str:
        pairs = self._value([[("a", "1")], [("a", "3"), ("d", "x y")], [("e", "")]],
                            [[("a", "1"), ("a", "2")], [("", "1")], [("k" * 129, "1")]])
        tags = (element("Tag", element("Key", name), element("Value", value)) for name, value in pairs)
        return element("Tagging", element("TagSet", *tags))
