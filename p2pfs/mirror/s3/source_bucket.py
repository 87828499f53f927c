"""Reads the metadata and the content of versions."""

import contextlib
import re
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.buckets.encryption import SSE_KMS, SSE_S3
from p2pfs.buckets.master_keys.wrapping import key_name
from p2pfs.buckets.object_lock import AFTER_HOLD
from p2pfs.buckets.rows import BucketInfo
from p2pfs.mirror.omissions import EVENT_HOLDS, OBJECT_GRANTS, Omissions
from p2pfs.mirror.s3.bucket_settings import NOT_CONFIGURED, has_grants, lock_of
from p2pfs.mirror.s3.content_check import stored_checksums
from p2pfs.mirror.s3.http_client import Failed, Response, Server, Strings
from p2pfs.mirror.s3.listing import Keys, Version, list_keys
from p2pfs.s3_formats import encryption_config, object_lock_xml
from p2pfs.s3_formats.header_text import META, STORAGE_CLASS, STORAGE_CLASSES, STORED_HEADERS, check_value
from p2pfs.s3_formats.website_config import redirect_header
from p2pfs.s3_formats.xml_documents import read_tagging, unquote_etag

MAX_RESUMES = 100
_CONTENT_RANGE = re.compile("bytes ([0-9]{1,18})-([0-9]{1,18})/.*")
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
                    if (length := _length(response.headers)) not in (None, version.size):
                        break
        except Failed as error:
            if error.status in (400, 404, 416, 501):
                return None
            raise
        return length if length is None or length >= 0 else None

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
        etag, sent = unquote_etag(response.headers.get("etag", "")), _content_range(response.headers)
        failure: Failed | None = None
        if version.size and etag != version.etag:  # some servers send no ETag for a folder
            failure = Changed("its ETag is not the one that the source has listed")
        elif offset != (int(sent[1]) if sent else 0):
            failure = Failed("the source's response broke off, and it does not honour a Range for the rest")
        elif _length(response.headers) not in (None, version.size - offset):
            failure = Changed("its size is not the one that the source has listed")
        if failure:
            response.close()
            raise failure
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
            "lock": self._lock(version, headers) if self.info.lock else {}, "sums": stored_checksums(version, headers),
            "storage": storage if storage in STORAGE_CLASSES and storage != "STANDARD" else "",
        }, _encryption(headers))

    def _lock(self, version: Version, headers: Strings) -> dict[str, Any]:
        """A header is also missing if the key may not read it, so ask for what is not there."""
        lock = lock_of(version, headers, time.time_ns() // 10**6)
        if AFTER_HOLD in lock:
            self.omissions.add(EVENT_HOLDS, self.path(version))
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
            if subresource == "acl" and not error.is_throttled:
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

    def require_end(self) -> None:
        """Raise Failed if there is more content. Without a length, nothing else shows that."""
        if not self._response.is_at_end():
            raise Changed("the source sent more than the size that it has listed")

    def close(self) -> None:
        """End the download."""
        self._response.close()


def _length(headers: Strings) -> int | None:
    """Return the length of a body, which a chunked response need not tell."""
    if re.fullmatch("[0-9]{1,18}", length := headers.get("content-length", "")):
        return int(length)
    return int(match[2]) + 1 - int(match[1]) if (match := _content_range(headers)) else None


def _content_range(headers: Strings) -> re.Match[str] | None:
    return _CONTENT_RANGE.fullmatch(headers.get("content-range", ""))


def _encryption(headers: Strings) -> dict[str, str]:
    if not (algorithm := headers.get(encryption_config.ALGORITHM)):
        return {}
    if algorithm == SSE_S3:
        return {"sse": SSE_S3}
    with contextlib.suppress(errors.UsageError):
        return {"sse": SSE_KMS, "key": key_name(headers.get(encryption_config.KEY_ID, ""))}
    return {"sse": SSE_KMS}
