"""S3 clients that race on a few keys with every kind of request, and the check of their history (`key_model.py`)."""

import hashlib
import itertools
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any
from xml.etree import ElementTree

from devtools.harness.key_model import NULL, OK, READS, Key, Request
from devtools.harness.linearizability import has_order
from devtools.harness.s3 import S3Response

VERSIONED, UNVERSIONED = BUCKETS = ("race-versioned", "race-plain")
MAX_REQUESTS, MAX_UNANSWERED = 150, 3
"""A key is replaced after this many, which keeps the search short."""
WEIGHTS = {
    "put": 12, "copy": 3, "delete": 12, "delete_many": 4, "tag": 6, "acl": 1, "hold": 3, "retain": 2, "get": 8,
    "get_tag": 4, "list": 4, "create": 3, "part": 7, "complete": 7, "abort": 2, "list_parts": 2, "list_uploads": 1,
}
_UPLOAD_KINDS = ("part", "complete", "abort", "list_parts")
_VERSION_KINDS = ("delete", "tag", "acl", "hold", "retain", "get", "get_tag")
_SOURCE = b"the source of copies"

Send = Callable[[str, str, bytes, Mapping[str, str], Mapping[str, str]], S3Response | None]
"""Takes the method, path, body, query and headers. Returns None if the request may or may not take effect."""


@dataclass
class _History:
    """The requests for one key, and what its clients have learned from the responses."""

    bucket: str
    key: str
    requests: list[Request] = field(default_factory=list)
    versions: list[str] = field(default_factory=list)
    uploads: list[str] = field(default_factory=list)
    parts: dict[str, list[str]] = field(default_factory=dict)
    etag: str = "*"
    unanswered: int = 0

    @property
    def path(self) -> str:
        return f"/{self.bucket}/{self.key}"


class KeyClients:
    """Any number of threads may call `step`. They share one key in each bucket."""

    def __init__(self) -> None:
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self._guard = threading.Lock()
        self._numbers = itertools.count()
        self._histories: list[_History] = []
        self._active: dict[str, _History] = {}

    @staticmethod
    def create_buckets(send: Send) -> None:
        """Create the buckets, and the object that copies are made of."""
        responses = [
            send("PUT", f"/{VERSIONED}", b"", {}, {"x-amz-bucket-object-lock-enabled": "true"}),
            send("PUT", f"/{UNVERSIONED}", b"", {}, {}), send("PUT", f"/{UNVERSIONED}/source", _SOURCE, {}, {}),
        ]
        if not all(it and it.status == 200 for it in responses):
            raise RuntimeError(f"cannot create the buckets: {responses}")

    def step(self, send: Send, rng: random.Random) -> None:
        """Send one random request and record it."""
        bucket = VERSIONED if rng.random() < 0.75 else UNVERSIONED
        with self._guard:
            history = self._active.get(bucket)
            if history is None or len(history.requests) >= MAX_REQUESTS or history.unanswered >= MAX_UNANSWERED:
                history = self._active[bucket] = _History(bucket, f"{next(self._numbers):06}")
                self._histories.append(history)
        self._send(send, history, rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0], rng)

    def _send(self, send: Send, history: _History, action: str, rng: random.Random) -> None:
        if action in _UPLOAD_KINDS and not history.uploads:
            action = "create"
        elif action in ("hold", "retain") and history.bucket != VERSIONED:
            action = "tag"
        request, arguments = _prepare(history, action, rng)
        history.requests.append(request)
        if (response := send(*arguments)) is None:
            history.unanswered += request.kind not in READS
            return
        request.returned = time.monotonic()
        request.result = response.outcome[1] or _read_response(history, request, response)
        self.outcomes[f"race {action}", request.result if isinstance(request.result, str) else OK] += 1

    def check(self, send: Send) -> dict[str, list[Request]]:
        """List each key once more, so that a lost write shows. Return the histories that fit no order, by path."""
        for history in self._histories:
            self._send(send, history, "list", random.Random(0))
        return {it.path: it.requests for it in self._histories if not is_linear(it.requests)}


def _md5(content: bytes) -> str:
    return hashlib.md5(content, usedforsecurity=False).hexdigest()


def _prepare(
    history: _History, action: str, rng: random.Random
) -> tuple[Request, tuple[str, str, bytes, dict[str, str], dict[str, str]]]:
    """Return a request, and the arguments with which to send it. It prefers the newest versions and uploads."""
    kind = {"copy": "put", "delete_many": "delete"}.get(action, action)
    request = Request(kind, time.monotonic(), is_versioned=history.bucket == VERSIONED)
    method, path, body, unique = "GET" if kind in READS else "PUT", history.path, "", f"{rng.getrandbits(64):x}"
    query: dict[str, str] = {}
    headers: dict[str, str] = {}
    if kind in _UPLOAD_KINDS:
        request.target = query["uploadId"] = rng.choice(history.uploads[-2:])
    elif kind in _VERSION_KINDS and history.versions and rng.random() < 0.6:
        request.target = query["versionId"] = rng.choice(history.versions[-3:])
    if kind in ("put", "complete") and rng.random() < 0.25:
        request.condition = rng.choice(("*", history.etag))
        headers["if-none-match" if request.condition == "*" else "if-match"] = request.condition
    match action:
        case "put":
            body, request.value = unique, _md5(unique.encode())
        case "copy":
            headers["x-amz-copy-source"], request.value = f"{UNVERSIONED}/source", _md5(_SOURCE)
        case "delete" | "abort":
            method = "DELETE"
        case "delete_many":  # with a second key, so that it takes the path of batches
            version = f"<VersionId>{request.target}</VersionId>" if request.target else ""
            body = (f"<Delete><Object><Key>{history.key}</Key>{version}</Object>"
                    "<Object><Key>absent</Key><VersionId>null</VersionId></Object></Delete>")
            method, path, query = "POST", f"/{history.bucket}", {"delete": ""}
        case "tag":
            request.value, query["tagging"] = unique, ""
            body = f"<Tagging><TagSet><Tag><Key>k</Key><Value>{unique}</Value></Tag></TagSet></Tagging>"
        case "get_tag":
            query["tagging"] = ""
        case "acl":
            query["acl"], headers["x-amz-acl"] = "", rng.choice(("private", "authenticated-read"))
        case "hold":
            request.value, query["legal-hold"] = rng.random() < 0.5, ""
            body = f"<LegalHold><Status>{'ON' if request.value else 'OFF'}</Status></LegalHold>"
        case "retain":
            request.value, query["retention"] = f"{rng.randrange(2090, 2100)}-01-01", ""
            body = (f"<Retention><Mode>GOVERNANCE</Mode><RetainUntilDate>{request.value}T00:00:00Z</RetainUntilDate>"
                    "</Retention>")
        case "list" | "list_uploads":
            path, query = f"/{history.bucket}", {"versions" if kind == "list" else "uploads": "", "prefix": history.key}
        case "create":
            method, query["uploads"] = "POST", ""
        case "part":
            body, request.value, query["partNumber"] = unique, _md5(unique.encode()), "1"
            history.parts.setdefault(request.target, []).append(request.value)
        case "complete":
            method, request.value = "POST", rng.choice(history.parts.get(request.target, [_md5(b"")])[-2:])
            body = (f"<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{request.value}</ETag></Part>"
                    "</CompleteMultipartUpload>")
    return request, (method, path, body.encode(), query, headers)


def _read_response(history: _History, request: Request, response: S3Response) -> Any:
    """Return the result of a successful request, in the form that the model gives, and note the IDs that it tells."""
    headers = response.headers
    version_id = headers.get("x-amz-version-id", NULL)
    match request.kind:
        case "get":
            history.etag = headers["etag"].strip('"')
            return [(version_id, history.etag, headers.get("x-amz-object-lock-legal-hold") == "ON",
                     headers.get("x-amz-object-lock-retain-until-date", "")[:10])]
        case "get_tag":
            return [(version_id, "".join(response.texts("}Value")))]
        case "list":
            return [
                (it.findtext("{*}VersionId"), it.findtext("{*}ETag", "").strip('"'),
                 it.findtext("{*}IsLatest") == "true")
                for it in ElementTree.fromstring(response.body) if it.tag.endswith(("}Version", "}DeleteMarker"))
            ]
        case "list_parts":
            return tuple(it.strip('"') for it in response.texts("}ETag"))
        case "list_uploads":
            return frozenset(response.texts("}UploadId"))
        case "create":
            [request.target] = response.texts("}UploadId")
            history.uploads.append(request.target)
        case "delete" if request.target:
            pass
        case "put" | "complete" | "delete" if request.is_versioned:
            is_batch = request.kind == "delete" and response.body
            request.new_id = response.texts("DeleteMarkerVersionId")[0] if is_batch else version_id
            history.versions.append(request.new_id)
    return OK


def is_linear(requests: list[Request]) -> bool:
    """Return whether the requests for one key have an order in which the model gives their results."""
    completed = {it.target: it.new_id for it in requests if it.kind == "complete" and it.new_id}
    if any(it.new_id not in (None, completed.get(it.target)) for it in requests if it.kind == "complete"):
        return False  # one upload made two versions
    versions = {NULL, *(it.new_id for it in requests)}
    uploads = {it.target for it in requests if it.kind == "create"}

    def as_modelled(request: Request) -> Request:
        """The model cannot know an ID whose response was lost."""
        if request.kind == "complete":
            return replace(request, new_id=completed.get(request.target))
        if isinstance(request.result, list):
            return replace(request, result=[(id if id in versions else None, *rest) for id, *rest in request.result])
        return replace(request, result=request.result & uploads) if isinstance(request.result, frozenset) else request

    relevant = (it for it in requests if it.result is not None or it.kind not in (*READS, "create"))
    return has_order(sorted(map(as_modelled, relevant), key=lambda it: it.called), Key())
