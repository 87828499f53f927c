"""Sends a sequence to one server and normalizes the responses, so that they can be compared with another server's.

A response becomes fields: `status` (with any error code), each header by name and each XML element by path. Times, IDs
and message texts, which always differ between servers, are replaced or omitted.
"""

import hashlib
import itertools
import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from typing import NamedTuple
from urllib.parse import unquote_plus
from xml.etree import ElementTree

from devtools.differential.sequences import BUCKET, DIGESTS, Request, content, encoded
from devtools.harness.s3 import S3Client, S3Response

Fields = dict[str, str]
MAX_PAGES = 60
SERVER_HEADERS = re.compile(
    "date|server|connection|vary|accept-ranges|transfer-encoding|location|x-amz-(request-id|id-2|bucket-region)"
    "|strict-transport-security|content-security-policy|x-(xss|content-type|ratelimit|minio|accel|p2pfs|ipfs)-.*")
SERVER_ELEMENTS = {"Owner", "Initiator", "Location", "Message"}
ERROR_HEADERS = {"x-amz-delete-marker"}
OPAQUE = {"last-modified", "LastModified", "Initiated", "NextContinuationToken", "ContinuationToken"}
"""Only their presence is compared."""
NEXT_PAGE = {
    "NextContinuationToken": "continuation-token", "NextMarker": "marker", "NextKeyMarker": "key-marker",
    "NextVersionIdMarker": "version-id-marker", "NextPartNumberMarker": "part-number-marker",
}
PAGING = re.compile(r"(Next)?(ContinuationToken|\w*Marker)")
UNKNOWN = {"version": "null", "etag": f'"{"1" * 32}"', "upload": "none"}
"""Substitutes for references to a step that failed."""


class Exchange(NamedTuple):
    """A request and the fields of its response."""

    request: Request
    fields: Fields


def transcript(port: int, bucket: str, requests: Iterable[Request], *, read_state: bool = False) -> Iterator[Exchange]:
    """Yield each request with its response. With `read_state`, also read the bucket's final contents."""
    session = _Session(port, bucket)
    followed = itertools.chain(requests, session.state() if read_state else ())
    return itertools.starmap(session.run, enumerate(followed))


class _Session:
    def __init__(self, port: int, bucket: str) -> None:
        self._send = S3Client([port])
        self._bucket = bucket
        self._values = {BUCKET: bucket}
        """The value of each reference."""
        self._references = {bucket: BUCKET}
        """The reverse mapping, for IDs."""

    def run(self, number: int, request: Request) -> Exchange:
        response = self._request(request)
        self._record_ids(number, request, response)
        fields = self._fields(request, response)
        for _ in range(MAX_PAGES):
            if not (request.operation.startswith("List") and (markers := _next_page(request, response))):
                break
            response = self._request(request._replace(query=request.query | markers))
            for name, value in self._fields(request, response).items():
                if "." in name or name in ("IsTruncated", "KeyCount") or response.status != 200:
                    fields[name] = f"{fields[name]} | {value}" if name in fields else value
        return Exchange(request, fields)

    def state(self) -> Iterator[Request]:
        """Yield requests for the list of versions, and for the content, headers and tags of each."""
        listing = Request("ListObjectVersions", "GET", "", {"versions": ""}, {}, "")
        yield listing
        for version in ElementTree.fromstring(self._request(listing).body).iterfind("{*}Version"):
            key, name = version.findtext("{*}Key", ""), version.findtext("{*}VersionId", "")
            query = {"versionId": self._references.get(name, name)}
            yield Request("GetObject", "GET", key, query, {"x-amz-checksum-mode": "ENABLED"}, "")
            yield Request("GetObjectTagging", "GET", key, query | {"tagging": ""}, {}, "")

    def _request(self, request: Request) -> S3Response:
        query, headers = ({name: self._resolve(value) for name, value in it.items()}
                          for it in (request.query, request.headers))
        body = content(request.body) if isinstance(request.body, int) else self._resolve(request.body).encode()
        if isinstance(request.body, str) and body:
            headers["content-md5"] = encoded(DIGESTS["MD5"](body))
        return self._send(request.method, f"/{self._bucket}/{request.key}", body, query, headers)

    def _resolve(self, text: str) -> str:
        return re.sub(rf"{BUCKET}|<(\w+) \d+>", lambda it: self._values.get(it[0]) or UNKNOWN[it[1]], text)

    def _record_ids(self, number: int, request: Request, response: S3Response) -> None:
        if request.method in ("GET", "HEAD") or response.status >= 300:
            return
        elements = dict(_leaves(response.body))
        self._values[f"<etag {number}>"] = response.headers.get("etag") or elements.get("ETag", "")
        for kind, value in ("version", response.headers.get("x-amz-version-id")), ("upload", elements.get("UploadId")):
            if value and value != "null":
                self._values[f"<{kind} {number}>"] = value
                self._references.setdefault(value, f"<{kind} {number}>")

    def _fields(self, request: Request, response: S3Response) -> Fields:
        headers = {name.lower(): value for name, value in response.headers.items()}
        pairs = [("status", _status(response))]
        if response.status >= 400:
            pairs += [(name, headers.get(name, "")) for name in ERROR_HEADERS]
        else:
            if request.operation in ("CopyObject", "UploadPartCopy", "CompleteMultipartUpload"):
                # MinIO repeats in headers what the reference puts into the document.
                headers = {name: value for name, value in headers.items() if not re.match("etag|x-amz-checksum", name)}
            if request.operation in ("GetObject", "HeadObject"):
                pairs.append(("body", hashlib.sha256(response.body).hexdigest()[:16] if response.body else ""))
            else:
                headers |= {"content-length": "", "content-type": ""}
                pairs += [(path, text) for path, text in _leaves(response.body) if not PAGING.fullmatch(path)]
            pairs += [(name, value) for name, value in headers.items() if not SERVER_HEADERS.fullmatch(name)]
        fields: Fields = {}
        for name, value in pairs:
            if value:
                normal = self._normal(name.rpartition(".")[2], value)
                fields[name] = f"{fields[name]}, {normal}" if name in fields else normal
        return fields

    def _normal(self, name: str, value: str) -> str:
        if name in OPAQUE:
            return "*"
        if name in ("RetainUntilDate", "x-amz-object-lock-retain-until-date"):
            return datetime.fromisoformat(value).isoformat()
        if re.search("version-?id|uploadid", name, re.IGNORECASE) and value != "null":
            return self._references.get(value, "<id>")
        if name in ("Key", "Prefix"):
            value = value.replace("%20", "+")  # two spellings of a space
        return self._references.get(value, value)


def _status(response: S3Response) -> str:
    if response.status == 206 and response.headers["content-length"] == "0":
        return "206 of nothing"
    return "{} {}".format(*response.outcome).strip() if response.status >= 400 else str(response.status)


def _leaves(document: bytes) -> Iterator[tuple[str, str]]:
    """Yield the path and text of each leaf element. Tags and batch results are unordered, so they are sorted."""
    def walk(parent: ElementTree.Element, path: str) -> Iterator[tuple[str, str]]:
        children = list(parent)
        if parent.tag.endswith(("TagSet", "DeleteResult")):
            children.sort(key=lambda child: child.findtext("{*}Key", ""))
        for child in children:
            name = child.tag.rpartition("}")[2]
            if name not in SERVER_ELEMENTS:
                yield from walk(child, f"{path}{name}.") if len(child) else [(path + name, child.text or "")]

    return walk(ElementTree.fromstring(document.strip()), "") if document.strip() else iter(())


def _next_page(request: Request, response: S3Response) -> dict[str, str]:
    """Return the query parameters for the next page, as SDK paginators do. Empty after the last page."""
    elements = dict(_leaves(response.body))
    if elements.get("IsTruncated") != "true":
        return {}
    if request.operation == "ListObjects" and not elements.get("NextMarker"):
        elements["NextMarker"] = elements.get("Contents.Key", "")
    decode = unquote_plus if elements.get("EncodingType") == "url" else str
    return {parameter: elements[name] if "Token" in name else decode(elements[name])
            for name, parameter in NEXT_PAGE.items() if elements.get(name)}
