"""Deletes what a mirror has retained for long enough, and whole mirrors."""

import itertools
from collections.abc import Callable, Iterator
from itertools import batched

from p2pfs import errors
from p2pfs.buckets.mirror_write_guard import claim_key
from p2pfs.buckets.rows import BUCKET, OBJECT, VERSION, VERSION_KINDS, bucket_row_key, parity_row_key
from p2pfs.ledger.rows import MAX_SEQ, Row, RowKey, value_of
from p2pfs.mirror import point_in_time
from p2pfs.mirror.copy_reader import as_of_text
from p2pfs.mirror.copy_writer import BATCH_ROWS, Copy
from p2pfs.mirror.point_in_time import Span
from p2pfs.mirror.records import EVERYWHERE, RETAINED, Checkpoint
from p2pfs.units import format_size

SCAN_ROWS = 10 * BATCH_ROWS


def expire(copy: Copy) -> Iterator[None]:
    """Delete the states that were replaced before the retention began, yielding now and then.

    The last complete state always stays. Nothing is deleted during an alert, without a confirmed time, or within the
    retention after a promotion: that ends the alert, and lets the source's rules and keys act.
    """
    now_ms = copy.site.clock.confirmed_ms()
    if now_ms is None or copy.has_alert:
        return
    cutoff_ms = now_ms - 1000 * copy.mirror.retain_s
    if copy.mirror.state == "promoted":
        if next(copy.checkpoints()).closed_ms > cutoff_ms:
            return
        yield from _stop_retaining(copy)
    overdue = itertools.dropwhile(lambda it: it.closed_ms > cutoff_ms, copy.checkpoints())
    if kept := [it.epoch for it in point_in_time.still_needed(overdue)]:
        yield from _keep_only(
            copy, lambda it: it.epoch > kept[0] or it.epoch in kept,
            lambda it: it.end > kept[0] or any(map(it.includes, kept)),
        )


def prune(copy: Copy, last: Checkpoint) -> Iterator[None]:
    """Delete what a promoted mirror retains from after `last`, and those states.

    The promoted state stays as an incomplete one, because it still has all that is in the buckets.
    """
    promoted = copy.checkpoint_before(copy.mirror.promoted_epoch + 1) or last
    if promoted.epoch > last.epoch:
        copy.amend(promoted._replace(gaps=(EVERYWHERE,)))
    yield from _keep_only(
        copy, lambda it: it.epoch <= last.epoch or it.epoch == promoted.epoch or it.at_ms == MAX_SEQ,
        lambda it: _survives_pruning(copy, last, it),
    )


def refuse_to_prune(copy: Copy, last: Checkpoint) -> Iterator[None]:
    """Raise Refused, which says how much `prune` would delete, unless that is nothing."""
    count = size = 0
    for rows in batched(copy.own_rows(RETAINED), SCAN_ROWS):
        sizes = [
            it.value.get("size", 0) for it in point_in_time.spans((), rows) if not _survives_pruning(copy, last, it)
        ]
        count, size = count + len(sizes), size + sum(sizes)
        yield
    if count:
        raise errors.Refused(
            f"this would delete the history after {as_of_text(last.at_ms)}: {count} of the retained things, with "
            f"{format_size(size)}; --force does so"
        )


def _survives_pruning(copy: Copy, last: Checkpoint, span: Span) -> bool:
    """A promoted version that is in its bucket stays: once that row is rewritten, nothing retains it again."""
    kind, bucket, key, _ = span.row.row_key
    if span.start <= last.epoch or not span.includes(copy.mirror.promoted_epoch):
        return span.start <= last.epoch
    if kind not in VERSION_KINDS:
        return kind == BUCKET
    rows = copy.lookup([RowKey(OBJECT, bucket, key), RowKey(VERSION, bucket, key, -span.value["id"])]).values()
    return any(all(value_of(it).get(name) == span.value.get(name) for name in ("id", "cid")) for it in rows)


def _keep_only(copy: Copy, has_state: Callable[[Checkpoint], bool], has_row: Callable[[Span], bool]) -> Iterator[None]:
    now_ms = copy.site.clock.confirmed_ms()
    for later, state in itertools.pairwise(copy.checkpoints()):
        if has_state(state) and not has_state(later) and not state.until_ms:
            copy.amend(state._replace(until_ms=later.at_ms))
            yield
    # The states go first, so that none lacks a row.
    yield from copy.erase(copy.checkpoint_key(it.epoch) for it in copy.checkpoints() if not has_state(it))
    for rows in batched(copy.own_rows(RETAINED), SCAN_ROWS):
        yield from copy.erase(
            row.row_key for row, span in zip(rows, point_in_time.spans((), rows), strict=True)
            if not has_row(span) and not point_in_time.is_bound(copy.mirror, row, now_ms)
        )
        yield


def _stop_retaining(copy: Copy) -> Iterator[None]:
    return copy.erase(map(copy.mirror.promoted_key, copy.promoted))


def check_unlocked(copy: Copy) -> Iterator[None]:
    """Raise Refused if removing the mirror would delete a version that was locked in this cluster."""
    now_ms = copy.site.clock.confirmed_ms()
    for row in itertools.chain(_versions(copy), copy.own_rows(RETAINED)):
        if point_in_time.is_bound(copy.mirror, row, now_ms):
            raise errors.Refused(
                f"s3://{row.row_key.bucket}/{row.row_key.key[:200]} was locked before the mirror adopted its bucket, "
                "so the mirror must stay until that lock ends; it can be promoted"
            )
        yield


def remove(copy: Copy) -> Iterator[None]:
    """Delete a mirror in the state `removing`, with all of its copy that is not promoted."""
    yield from _stop_retaining(copy)
    yield from copy.erase(row.row_key for row in _versions(copy))
    for bucket in sorted(copy.buckets):
        copy.commit(dict.fromkeys((bucket_row_key(bucket), parity_row_key(bucket), claim_key(bucket))))
        yield
    yield from copy.erase(row.row_key for row in copy.own_rows("") if row.row_key != copy.progress_key)
    copy.commit(dict.fromkeys((copy.progress_key, copy.requests_key, copy.mirror.row_key)))


def _versions(copy: Copy) -> Iterator[Row]:
    return (row for bucket in sorted(copy.buckets) for kind in VERSION_KINDS for row in copy.scan(kind, bucket))
