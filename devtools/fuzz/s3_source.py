"""Fuzz targets for the listings and settings that a mirror reads from an S3 server."""

from types import SimpleNamespace
from typing import cast

from p2pfs.buckets.rows import BucketInfo
from p2pfs.ledger.rows import Row
from p2pfs.mirror.omissions import Omissions
from p2pfs.mirror.s3.bucket_settings import BucketFacts, MinioAccount, read_bucket
from p2pfs.mirror.s3.http_client import Server
from p2pfs.mirror.s3.listing import Keys, list_keys
from p2pfs.mirror.source_rows import checked
from p2pfs.s3_formats.access import policies


def parse_listing(data: bytes) -> list[Keys]:
    """List a bucket whose pages are the lines."""
    pages = iter(data.split(b"\n"))
    return list(list_keys(_server(lambda *_: next(pages, b"")), "docs", "", b"ListVersionsResult" in data))


def check_listing(pages: list[Keys]) -> None:
    """No page or key is empty, which would count as a deletion, and no version is repeated."""
    assert all(pages)
    for key, versions in (it for page in pages for it in page.items()):
        assert 0 < len(versions) == len({it.version_id for it in versions})
        assert all(it.key.encode() == key.encode() and it.at > 0 and it.size >= 0 for it in versions)


def parse_settings(data: bytes) -> BucketInfo:
    """Read a bucket's settings. Each line has a subresource, a space, and its document."""
    documents = dict(line.partition(b" ")[::2] for line in data.split(b"\n"))
    server = _server(lambda _, query: documents.get(min(query).encode(), b""))
    info = read_bucket(server, MinioAccount(server), "docs", 1, Omissions())
    checked(Row(info.row_key, 0, info.value()))
    return info


def check_settings(info: BucketInfo) -> None:
    """The policy can be evaluated, and allows an access key nothing because of its name."""
    user, anyone = (policies.decide(info.policy, it, "GetObject", "docs/a", lambda _: None) for it in ("bob", ""))
    assert anyone or not user


def check_totals(buckets: dict[str, BucketFacts]) -> None:
    """Each total can be compared with a listing's."""
    assert all(min(*it.total, it.quota_bytes) >= 0 for it in buckets.values())


def _server(get: object) -> Server:
    return cast(Server, SimpleNamespace(get=get, run=lambda fn, *args: fn(*args), is_minio=False, is_amazon=True))
