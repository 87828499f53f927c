"""Lists a server's buckets, and their keys with all versions."""

import heapq
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import NamedTuple
from urllib.parse import unquote_plus
from xml.etree.ElementTree import Element

from p2pfs import errors
from p2pfs.buckets.rows import NULL_VERSION
from p2pfs.mirror.s3.http_client import REGION, Failed, Server
from p2pfs.s3_formats.xml_documents import flag_at, number_at, read, unquote_etag, value_at

MAX_VERSIONS = 200_000
"""Of one key. They are in memory together."""


class Version(NamedTuple):
    """What a listing says about a version. While this stays the same, so does the content."""

    key: str
    version_id: str
    at: int
    etag: str
    size: int
    is_marker: bool


Keys = dict[str, list[Version]]
"""Keys with all their versions, newest first."""
_Entry = tuple[Version, bool]
"""With whether it is its key's latest."""


def list_buckets(server: Server, limit: int) -> dict[str, int]:
    """Return the buckets with their creation times. Unless a region was given, learn it from the server."""
    buckets: dict[str, int] = {}
    query: dict[str, str] = {}
    while True:
        try:
            root, before = server.parse(server.get("", query), "ListAllMyBucketsResult"), len(buckets)
        except Failed as error:
            if server.region or not REGION.fullmatch(error.region):
                raise
            server.region = error.region
            continue
        buckets |= {value_at(it, "Name"): _time_ms(it, "CreationDate") for it in root.iterfind("Buckets/Bucket")}
        token = value_at(root, "ContinuationToken")
        if len(buckets) > limit or (token and len(buckets) == before):
            raise Failed(f"the source's list of buckets does not end, or has over {limit}")
        if not token:
            return buckets
        query = {"continuation-token": token}


def has_bucket(server: Server, bucket: str, prefix: str) -> bool:
    """Ask for a bucket that the server does not list. A key may be allowed to list only a prefix."""
    try:
        server.get(bucket, {"list-type": "2", "max-keys": "1", "prefix": prefix, "encoding-type": "url"})
    except Failed as error:
        if error.code == "NoSuchBucket":
            return False
        if server.region or not REGION.fullmatch(error.region):
            raise
        server.region = error.region
        return has_bucket(server, bucket, prefix)
    return True


def list_keys(server: Server, bucket: str, prefix: str, is_versioned: bool) -> Iterator[Keys]:
    """Yield pages that are not empty. Not every server sorts them as S3 does."""
    query = {"prefix": prefix, "encoding-type": "url"} | ({"versions": ""} if is_versioned else {"list-type": "2"})
    marker: dict[str, str] | None = {}
    seen: set[int] = set()
    found: dict[str, list[_Entry]] = {}
    while marker is not None:
        entries, marker = server.run(parse_page, server.get(bucket, query | marker), is_versioned)
        if (position := hash(str(marker))) in seen:
            raise Failed("the source's listing does not advance")
        seen.add(position)
        for entry in entries:
            found.setdefault(entry[0].key, []).append(entry)
        unfinished = {}
        if marker and found and is_versioned:
            last = marker["key-marker"] if marker["key-marker"] in found else next(reversed(found))
            unfinished[last] = found.pop(last)
            if len(unfinished[last]) > MAX_VERSIONS:
                raise Failed(f"{last[:100]!r} has over {MAX_VERSIONS} versions")
        if found:
            yield server.run(_ordered, found)
        found = unfinished


def parse_page(body: bytes, is_versioned: bool) -> tuple[list[_Entry], dict[str, str] | None]:
    """Return the entries of a listing, and the query for its next page. Raises S3Error, Malformed."""
    root = read(body, "ListVersionsResult" if is_versioned else "ListBucketResult")
    is_encoded = value_at(root, "EncodingType") == "url"

    def key_at(item: Element, name: str) -> str:
        try:
            return unquote_plus(item.findtext(name, ""), errors="strict") if is_encoded else item.findtext(name, "")
        except UnicodeError:
            raise errors.Malformed(f"the key {value_at(item, name)[:100]} is not UTF-8") from None

    def entry(item: Element) -> _Entry:
        is_marker = item.tag == "DeleteMarker"
        etag, size = ("", 0) if is_marker else (unquote_etag(value_at(item, "ETag")), number_at(item, "Size"))
        version_id, at_ms = value_at(item, "VersionId") or NULL_VERSION, _time_ms(item, "LastModified")
        return Version(key_at(item, "Key"), version_id, at_ms, etag, size, is_marker), flag_at(item, "IsLatest")

    entries = [entry(it) for it in root if it.tag in ("Version", "DeleteMarker", "Contents")]
    if not flag_at(root, "IsTruncated"):
        return entries, None
    if not is_versioned:
        return entries, {"continuation-token": value_at(root, "NextContinuationToken")}
    after = value_at(root, "NextVersionIdMarker")
    return entries, {"key-marker": key_at(root, "NextKeyMarker")} | ({"version-id-marker": after} if after else {})


def _ordered(found: dict[str, list[_Entry]]) -> Keys:
    """Some servers list the delete markers apart, so merge them in by date. Ties stay as they were listed."""
    keys: Keys = {}
    for key, entries in found.items():
        # SeaweedFS also calls an older null version the latest.
        latest = max((it for it, is_latest in entries if is_latest), key=lambda it: it.at, default=None)
        ranked = [(-it.at, position, it) for position, (it, _) in enumerate(entries)]
        merged = heapq.merge(*([it for it in ranked if it[2].is_marker == kind] for kind in (False, True)))
        distinct = {latest.version_id: latest} if latest else {}
        for _, _, version in merged:
            distinct.setdefault(version.version_id, version)
        keys[key] = list(distinct.values())
    return keys


def _time_ms(item: Element, name: str) -> int:
    try:
        time = datetime.fromisoformat(value_at(item, name))
    except ValueError:
        raise errors.Malformed(f"the source lists an invalid {name}") from None
    seconds = time.replace(tzinfo=time.tzinfo or UTC, microsecond=0).timestamp()
    return max(1, 1000 * int(seconds) + time.microsecond // 1000)  # a row cannot have the time 0
