"""Deletes what a mirror has retained for long enough, and whole mirrors."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.core.buckets.read_only import claim_key
from p2pfs.core.buckets.rows import VERSION_KINDS, bucket_row_key, parity_row_key
from p2pfs.core.meta.ledger import Row
from p2pfs.core.mirror import history
from p2pfs.core.mirror.records import RETAINED
from p2pfs.node.mirror.copy import Copy


def expire(copy: Copy) -> Iterator[None]:
    """Delete all that precedes the last complete state which is older than the retention, yielding now and then.

    So the last complete state always stays. Nothing is deleted during an alert, or without a confirmed time.
    """
    now_ms = copy.services.clock.confirmed_ms()
    if now_ms is None or copy.has_alert:
        return
    checkpoints, cutoff_ms = copy.checkpoints(), now_ms - 1000 * copy.mirror.retain_s
    oldest = next((it for it in checkpoints if not it.gaps and it.closed_ms <= cutoff_ms), None)
    if oldest is None:
        return
    yield from copy.erase(copy.checkpoint_key(it.epoch) for it in checkpoints)  # first, so that none lacks a row
    yield from copy.erase(
        row.row_key for row in copy.own_rows(RETAINED)
        if history.unwrap(row)[1] <= oldest.epoch and not history.is_bound(copy.mirror, row, now_ms)
    )


def check_unlocked(copy: Copy) -> Iterator[None]:
    """Raise Refused if removing the mirror would delete a version that was locked in this cluster."""
    now_ms = copy.services.clock.confirmed_ms()
    for row in itertools.chain(_versions(copy), copy.own_rows(RETAINED)):
        if history.is_bound(copy.mirror, row, now_ms):
            raise errors.Refused(
                f"s3://{row.row_key.bucket}/{row.row_key.key[:200]} was locked before the mirror adopted its bucket, "
                "so the mirror must stay until that lock ends; it can be promoted"
            )
        yield


def remove(copy: Copy) -> Iterator[None]:
    """Delete a mirror in the state `removing`, with all of its copy that is not promoted."""
    yield from copy.erase(row.row_key for row in _versions(copy))
    for bucket in sorted(copy.buckets):
        copy.commit(dict.fromkeys((bucket_row_key(bucket), parity_row_key(bucket), claim_key(bucket))))
        yield
    yield from copy.erase(row.row_key for row in copy.own_rows("") if row.row_key != copy.progress_key)
    copy.commit(dict.fromkeys((copy.progress_key, copy.requests_key, copy.mirror.row_key)))


def _versions(copy: Copy) -> Iterator[Row]:
    return (row for bucket in sorted(copy.buckets) for kind in VERSION_KINDS for row in copy.scan(kind, bucket))
