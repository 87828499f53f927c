"""Reads MinIO's own count of each bucket, which includes the keys that it hides.

While a key `a` has a version or a delete marker, no listing shows `a/b`, whatever its prefix, delimiter or marker. Any
key could hide others, so only a total can reveal them. MinIO's scanner counts in the background, and may be behind.
"""

from __future__ import annotations

import json
from typing import NamedTuple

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


def read_totals(server: Server) -> dict[str, Total]:
    """Return the totals by bucket. Raises Failed."""
    totals: dict[str, Total] = server.run(parse_totals, server.get(ACCOUNT_INFO))
    return totals


def parse_totals(body: bytes) -> dict[str, Total]:
    """Parse the account's information. Raises Failed."""
    try:
        totals = {it["name"]: Total(it["objects"], it["size"]) for it in json.loads(body)["Buckets"] or ()}
    except (ValueError, TypeError, KeyError, RecursionError):
        raise Failed("its account information is malformed") from None
    if not all(type(it) is int and 0 <= it < 2**64 for total in totals.values() for it in total):
        raise Failed("its account information has an invalid total")
    return totals
