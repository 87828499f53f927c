"""Exports the usage of buckets, from the totals that this node's own ledger keeps."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from p2pfs import errors, metrics
from p2pfs.core.buckets.rows import BUCKET, OBJECT, PART, VERSION
from p2pfs.node.meta.ledger_bulk import all_rows
from p2pfs.node.meta.raft_node import RaftNode
from p2pfs.store.meta.ledger_reader import LedgerReader, LedgerUsage

NAMED_BUCKETS = 200
OTHER = "(other)"
"""The label for the sum of all further buckets. No bucket can have this name."""
NEAR_QUOTA = 0.8
"""From this share of its quota, a bucket is named before larger ones."""
REUSE_S = 30.0
"""How long the figures of more than NAMED_BUCKETS are reused. Anyone may scrape, and each bucket costs a few rows."""


class BucketUsage(NamedTuple):
    """What a bucket holds."""

    name: str
    bytes: int
    objects: int
    versions: int
    quota: int = 0

    @property
    def quota_ratio(self) -> float:
        """The used share of the quota, or 0 without one."""
        return self.bytes / self.quota if self.quota else 0.0


class BucketGauges:
    """Sets the gauges of buckets."""

    def __init__(self) -> None:
        self._due = 0.0

    def refresh(self, raft_node: RaftNode) -> None:
        """Update the gauges. Without a complete ledger they disappear, since zeros would be wrong."""
        if time.monotonic() < self._due:
            return
        try:
            buckets = raft_node.read(_ranked)
        except errors.P2pfsError:  # a problem reports it, in the metrics that must still be served
            buckets = []
        self._due = time.monotonic() + REUSE_S if len(buckets) > NAMED_BUCKETS else 0.0
        export(buckets)


BUCKET_GAUGES = BucketGauges()


def export(buckets: Sequence[BucketUsage]) -> None:
    """Replace all series with those of the first buckets, and the sum of the others."""
    named, rest = list(buckets[:NAMED_BUCKETS]), buckets[NAMED_BUCKETS:]
    if rest:
        named.append(BucketUsage(
            OTHER, sum(it.bytes for it in rest), sum(it.objects for it in rest), sum(it.versions for it in rest)
        ))
    for gauge in (metrics.BUCKET_BYTES, metrics.BUCKET_OBJECTS, metrics.BUCKET_VERSIONS, metrics.BUCKET_QUOTA):
        gauge.clear()
    for it in named:
        metrics.BUCKET_BYTES.labels(it.name).set(it.bytes)
        metrics.BUCKET_OBJECTS.labels(it.name).set(it.objects)
        metrics.BUCKET_VERSIONS.labels(it.name).set(it.versions)
        if it.quota:
            metrics.BUCKET_QUOTA.labels(it.name).set(it.quota)
    metrics.FULLEST_QUOTA.set(max((it.quota_ratio for it in buckets), default=0.0))


def _ranked(reader: LedgerReader) -> list[BucketUsage]:
    with reader.read_transaction():
        return sorted(_read(reader), key=lambda it: (-max(it.quota_ratio, NEAR_QUOTA), -it.bytes))


def _read(reader: LedgerReader) -> Iterator[BucketUsage]:
    usage = reader.usage_by_bucket()
    for row in all_rows(reader, BUCKET):
        name, quota = row.row_key.key, json.loads(row.value or "{}").get("quota")
        current, older, parts = (usage.get((kind, name), LedgerUsage(0, 0)) for kind in (OBJECT, VERSION, PART))
        size = current.bytes + older.bytes + parts.bytes
        yield BucketUsage(name, size, current.rows, older.rows, quota if type(quota) is int else 0)
