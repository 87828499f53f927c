"""Reads the metadata and the content of versions."""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.core.buckets.encryption import SSE_KMS, SSE_S3
from p2pfs.core.buckets.rows import BucketInfo
from p2pfs.core.master_keys.wrapping import key_name
from p2pfs.gateway.buckets import sse
from p2pfs.gateway.buckets.header_text import META, check_value
from p2pfs.gateway.s3 import object_lock_xml
from p2pfs.gateway.s3.checksums import ALGORITHMS
from p2pfs.gateway.s3.handlers.put_object import STORAGE_CLASS, STORAGE_CLASSES, STORED_HEADERS
from p2pfs.gateway.s3.website_config import redirect_header
from p2pfs.gateway.s3.xml_documents import MAX_PARTS, read_tagging, unquote_etag
from p2pfs.s3_source.bucket_settings import NOT_CONFIGURED, has_grants
from p2pfs.s3_source.listing import Keys, Version, list_keys
from p2pfs.s3_source.omissions import OBJECT_GRANTS, Omissions
from p2pfs.s3_source.server import Failed, Response, Server, Strings

MAX_RESUMES = 100
_MD5_ETAG = re.compile("([0-9a-f]{32})(?:-([1-9][0-9]{0,4}))?")
_CHECKSUMS = {"x-amz-checksum-mode": "ENABLED"}


class Changed(Failed):
    """A version is no longer as it was listed."""


class Details(NamedTuple):
    """What a listing does not say about a version."""

    fields: dict[str, Any]
    """Of `Object`."""
    encryption: dict[str, str]
    """How the source has encrypted it, in the form of a bucket's default."""


class SourceBucket:
    """A bucket of the source, for one round."""

    def __init__(self, server: Server, info: BucketInfo, omissions: Omissions) -> None:
        self.info = info
        self.omissions = omissions
        self._server = server
        self._unsupported = {"acl"} if info.ownership == "BucketOwnerEnforced" else set()

    def keys(self, prefix: str) -> Iterator[Keys]:
        """See `list_keys`."""
        return list_keys(self._server, self.info.name, prefix, bool(self.info.versioning))

    def current_keys(self, prefix: str) -> Iterator[Keys]:
        """Like `keys`, with only the current objects, and without their version IDs."""
        return list_keys(self._server, self.info.name, prefix, False)

    def versions(self, key: str) -> list[Version]:
        """List one key."""
        return next(self.keys(key), {}).get(key, [])

    def path(self, version: Version) -> str:
        """Return `BUCKET/KEY`."""
        return f"{self.info.name}/{version.key}"

    def require_absent(self, version: Version) -> None:
        """Raise Failed unless a version that is no longer listed is gone."""
        try:
            self._server.open("HEAD", self.path(version), self._query(version)).close()
        except Failed as error:
            if error.status in (400, 404):  # 400: the version ID is that of an earlier server
                return
            raise
        raise Failed("the source has it, but does not list it; MinIO hides a folder that has the name of an object")

    def inspect(self, version: Version) -> Details:
        """Read a version's metadata."""
        with contextlib.closing(self._open("HEAD", version)) as response:
            headers = response.headers
        return self._details(version, headers)

    @contextlib.contextmanager
    def download(self, version: Version) -> Iterator[tuple[Details, Body]]:
        """Begin to read a version."""
        with contextlib.closing(Body(lambda offset: self._open("GET", version, offset))) as body:
            yield self._details(version, body.headers), body

    def part_size(self, version: Version, number: int) -> int | None:
        """Return the size of a part, or None if the server does not tell."""
        query = self._query(version) | {"partNumber": str(number)}
        try:
            for method in ("HEAD", "GET"):  # SeaweedFS answers HEAD for the whole object
                with contextlib.closing(self._server.open(method, self.path(version), query)) as response:
                    if (length := response.headers.get("content-length", "")) != str(version.size):
                        break
        except Failed as error:
            if error.status in (400, 404, 416, 501):
                return None
            raise
        return int(length) if re.fullmatch("[0-9]{1,18}", length) else None

    def _query(self, version: Version) -> dict[str, str]:
        return {"versionId": version.version_id} if self.info.versioning else {}

    def _open(self, method: str, version: Version, offset: int = 0) -> Response:
        headers = {"Range": f"bytes={offset}-"} if offset else _CHECKSUMS
        try:
            response = self._server.open(method, self.path(version), self._query(version), headers)
        except Failed as error:
            if error.status == 400 and re.search("encrypt|customer", str(error), re.IGNORECASE):
                raise Failed("it is encrypted with a key of the client (SSE-C); copy it with that client") from None
            raise Changed(str(error)) if error.status == 404 else error from None
        etag, length = unquote_etag(response.headers.get("etag", "")), response.headers.get("content-length")
        # Some servers send no ETag for a folder.
        if length != str(version.size - offset) or (version.size and etag != version.etag):
            response.close()
            raise Changed("its ETag or size is not the one that the source has listed")
        return response

    def _details(self, version: Version, headers: Strings) -> Details:
        stored = {name: check_value(name, headers[it]) for it, name in STORED_HEADERS.items() if headers.get(it)}
        # MinIO has no ACLs, and always counts the tags. Others hide them from a key that may not read them.
        is_minio = headers.get("server") == "MinIO"
        tagging = b"" if is_minio and "x-amz-tagging-count" not in headers else self._document(version, "tagging")
        acl = b"" if is_minio else self._document(version, "acl")
        if acl and has_grants(self._server.parse(acl, "AccessControlPolicy")):
            self.omissions.add(OBJECT_GRANTS, self.path(version))
        storage = headers.get(STORAGE_CLASS, "")
        return Details({
            "headers": stored | redirect_header(headers), "tags": read_tagging(tagging) if tagging else {},
            "meta": {name.removeprefix(META): it for name, it in headers.items() if name.startswith(META)},
            "lock": self._lock(version, headers) if self.info.lock else {}, "sums": _checksums(version, headers),
            "storage": storage if storage in STORAGE_CLASSES and storage != "STANDARD" else "",
        }, _encryption(headers))

    def _lock(self, version: Version, headers: Strings) -> dict[str, Any]:
        """A header is also missing if the key may not read it, so ask for what is not there."""
        lock = object_lock_xml.from_headers({name: it for name, it in headers.items() if it}, 0)
        if object_lock_xml.MODE not in headers and (body := self._document(version, "retention")):
            lock |= object_lock_xml.read_retention(body, 0)
        if object_lock_xml.HOLD not in headers and (body := self._document(version, "legal-hold")):
            lock |= object_lock_xml.read_hold(body)
        return lock

    def _document(self, version: Version, subresource: str) -> bytes:
        if subresource in self._unsupported:
            return b""
        try:
            return self._server.get(self.path(version), self._query(version) | {subresource: ""})
        except Failed as error:
            if error.code == "NotImplemented":
                self._unsupported.add(subresource)
            if error.code in NOT_CONFIGURED:
                return b""
            if subresource == "acl":
                self.omissions.add(OBJECT_GRANTS, f"{self.path(version)} (cannot be read)")
                return b""
            raise (Changed if error.status == 404 else Failed)(f"its `{subresource}` cannot be read: {error}") from None


class Body:
    """The content of a version. A broken download goes on where it was, as long as it advances."""

    def __init__(self, open_at: Callable[[int], Response]) -> None:
        self._open_at = open_at
        self._response = open_at(0)
        self._offset = 0
        self._resumed: set[int] = set()
        self.headers = self._response.headers

    def fill(self, view: memoryview) -> None:
        """Read the next bytes."""
        while view:
            try:
                count = self._response.read_into(view)
            except Failed:
                if self._offset in self._resumed or len(self._resumed) == MAX_RESUMES:
                    raise
                self._resumed.add(self._offset)
                broken, self._response = self._response, self._open_at(self._offset)
                broken.close()
            else:
                view, self._offset = view[count:], self._offset + count

    def close(self) -> None:
        """End the download."""
        self._response.close()


class EtagCheck:
    """Compares content with its ETag, if that is its MD5 or the MD5 of its parts' MD5s."""

    def __init__(self, version: Version, details: Details, part_sizes: list[int]) -> None:
        match, algorithm = _MD5_ETAG.fullmatch(version.etag), details.encryption.get("sse")
        is_md5 = match and (part_sizes and not algorithm if match[2] else algorithm != SSE_KMS)
        self._expected = match[1] if match and is_md5 else ""
        self._is_multipart = bool(part_sizes)
        self._remaining = part_sizes[::-1] or [version.size]
        self._part, self._digests = hashlib.md5(usedforsecurity=False), bytearray()

    def update(self, data: memoryview) -> None:
        """Add the next bytes."""
        while self._expected and self._remaining:
            self._part.update(piece := data[: self._remaining[-1]])
            self._remaining[-1] -= len(piece)
            if self._remaining[-1]:
                return
            self._remaining.pop()
            self._digests += self._part.digest()
            self._part, data = hashlib.md5(usedforsecurity=False), data[len(piece) :]

    def verify(self) -> None:
        """Raise Failed if the content is not the right one."""
        digest = hashlib.md5(self._digests, usedforsecurity=False).digest() if self._is_multipart else self._digests
        if self._expected and digest.hex() != self._expected:
            raise Failed("the content that the source sent does not match its ETag")


def part_count(version: Version) -> int:
    """Return in how many parts a version was uploaded, or 0."""
    count = int(match[2] or 0) if (match := _MD5_ETAG.fullmatch(version.etag)) else 0
    return count if count <= MAX_PARTS else 0


def _checksums(version: Version, headers: Strings) -> dict[str, str]:
    for name, algorithm in ALGORITHMS.items():
        if re.fullmatch("[A-Za-z0-9+/=]+(-[0-9]+)?", value := headers.get(algorithm.header, "")):
            if not part_count(version):
                return {name: value}
            if "-" in value or headers.get("x-amz-checksum-type") == "FULL_OBJECT":
                return {name: value, "type": "COMPOSITE" if "-" in value else "FULL_OBJECT"}
    return {}


def _encryption(headers: Strings) -> dict[str, str]:
    if not (algorithm := headers.get(sse.ALGORITHM)):
        return {}
    if algorithm == SSE_S3:
        return {"sse": SSE_S3}
    with contextlib.suppress(errors.UsageError):
        return {"sse": SSE_KMS, "key": key_name(headers.get(sse.KEY_ID, ""))}
    return {"sse": SSE_KMS}
