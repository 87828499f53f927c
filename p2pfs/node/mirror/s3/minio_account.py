"""Reads MinIO's quota of each bucket, and its own count, which includes the keys that it hides.

While a key `a` has a version or a delete marker, no listing shows `a/b`, whatever its prefix, delimiter or marker. Any
key could hide others, so only a total can reveal them. MinIO's scanner counts in the background, and may be behind.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from p2pfs.node.mirror.s3.listing import Keys
from p2pfs.node.mirror.s3.server import Failed, Server

ACCOUNT_INFO = "minio/admin/v3/accountinfo"
"""Unlike the rest of the admin API, it needs no permission. It has the buckets that the key may use."""


class Total(NamedTuple):
    """The keys of a bucket, also the deleted ones that have versions, and the size of all versions."""

    keys: int = 0
    bytes: int = 0

    def plus(self, page: Keys) -> Total:
        """Add a page of a listing."""
        return Total(self.keys + len(page), self.bytes + sum(it.size for versions in page.values() for it in versions))


class BucketFacts(NamedTuple):
    """What the account's information says of a bucket."""

    total: Total
    quota_bytes: int


class MinioAccount:
    """The account's information, which is read once for each round."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._buckets: dict[str, BucketFacts] | None = None
        self.why_none = "it has no count"

    def facts(self, bucket: str) -> BucketFacts | None:
        """Return None if the server does not tell; see `why_none`. Raises Failed if it throttles."""
        if self._buckets is None:
            try:
                self._buckets = self._server.run(parse_account, self._server.get(ACCOUNT_INFO))
            except Failed as error:
                if error.is_throttled:
                    raise
                self._buckets, self.why_none = {}, str(error)
        return (self._buckets or {}).get(bucket)


def parse_account(body: bytes) -> dict[str, BucketFacts]:
    """Parse the account's information. Raises Failed."""
    try:
        buckets = {
            it["name"]: BucketFacts(Total(it["objects"], it["size"]), _quota_bytes(it.get("details") or {}))
            for it in json.loads(body)["Buckets"] or ()
        }
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
        raise Failed("its account information is malformed") from None
    if not all(type(it) is int and 0 <= it < 2**63 for total, quota in buckets.values() for it in (*total, quota)):
        raise Failed("its account information has an invalid number")
    return buckets


def _quota_bytes(details: dict[str, Any]) -> Any:
    quota = details.get("quota") or {}
    return quota.get("size") or quota.get("quota", 0)  # the field was renamed
