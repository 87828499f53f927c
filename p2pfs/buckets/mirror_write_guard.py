"""Keeps everyone but its mirror from changing a mirrored bucket. The Raft leader applies this to every transaction."""

import json
from collections.abc import Callable
from typing import Any

from p2pfs.buckets.rows import BUCKET, OBJECT, PART, UPLOAD, VERSION
from p2pfs.ledger.rows import MIRRORED, Origin, RowKey, Txn

MIRROR_ORIGIN = Origin("Mirror")


def claim_key(bucket: str) -> RowKey:
    """Return the key of the row that names a bucket's mirror. It outlasts the bucket's deletion at the source."""
    return RowKey(MIRRORED, "", bucket)


def violated_claim(change: Txn, current: Callable[[RowKey], str | None]) -> RowKey | None:
    """Return the claim that forbids a transaction, if any. Conversions are allowed."""
    if change.origin == MIRROR_ORIGIN:
        return None
    for row_key, value in change.rows:
        if row_key.kind in (BUCKET, OBJECT, VERSION) or (row_key.kind in (UPLOAD, PART) and value is not None):
            claim = claim_key(row_key.bucket or row_key.key)
            if current(claim) and _visible(value) != _visible(current(row_key)):
                return claim
    return None


def _visible(value: str | None) -> dict[str, Any] | None:
    return None if value is None else json.loads(value) | dict.fromkeys(("replicas", "coding"))
