"""Derives S3 events from the rows of a transaction, so that no writer has to report its own.

A version is identified by its `id`. One that appears is created, and one that disappears is removed. One that only
moves between the kinds `object` and `version`, or is rewritten, as for parity or a new master key, is neither.
"""

from collections.abc import Callable, Container, Iterator
from typing import NamedTuple

from p2pfs.buckets.rows import OBJECT, VERSION, Object, parse_object
from p2pfs.ledger.rows import Origin, RowKey, Txn

EVENT, OUTBOX = KINDS = "event", "outbox"
"""The kinds of the rows of undelivered events (`buckets/events/event_outbox.py`)."""
EXPIRY = Origin("Expire")
"""The origin of the changes that lifecycle rules make."""
RESTORE = Origin("Restore")
"""The origin of rows from a backup or a conflict. They repeat earlier writes, in any order, and emit nothing."""
_CREATIONS = {"PostObject": "Post", "CopyObject": "Copy", "CompleteMultipartUpload": "CompleteMultipartUpload"}
_UPDATES = {
    "PutObjectTagging": "ObjectTagging:Put", "DeleteObjectTagging": "ObjectTagging:Delete",
    "PutObjectAcl": "ObjectAcl:Put", "PutObjectRetention": "ObjectRetention:Put",
}
Versions = dict[int, Object]
"""A key's versions by `id`."""


class Event(NamedTuple):
    """Something that happened to one version of an object."""

    name: str
    """One of `event_rules.NAMES`."""
    bucket: str
    key: str
    version: Object


def events_of(change: Txn, buckets: Container[str], current: Callable[[RowKey], str | None]) -> Iterator[Event]:
    """Yield the events that a transaction causes in these buckets. `current` returns a row's value before it."""
    if change.origin == RESTORE:
        return
    seen = {row_key for row_key, _ in change.seen}
    keys: dict[tuple[str, str], tuple[Versions, Versions]] = {}
    for row_key, value in change.rows:
        if row_key.kind in (OBJECT, VERSION) and row_key.bucket in buckets:
            # An unconditional PUT does not read the row, and may repeat its id within a millisecond.
            is_blind_put = row_key.kind == OBJECT and value is not None and row_key not in seen
            before, after = keys.setdefault((row_key.bucket, row_key.key), ({}, {}))
            for versions, text in ((before, None if is_blind_put else current(row_key)), (after, value)):
                if text is not None:
                    version = parse_object(row_key.key, text)
                    versions[version.id] = version
    operation = change.origin.operation if change.origin else ""
    for (bucket, key), (before, after) in keys.items():
        for name, version in _compare(before, after, operation):
            yield Event(name, bucket, key, version)


def _compare(before: Versions, after: Versions, operation: str) -> Iterator[tuple[str, Object]]:
    removal = "LifecycleExpiration" if operation == EXPIRY.operation else "ObjectRemoved"
    created = [after[id] for id in sorted(after) if id not in before]
    replaces_null = any(version.is_null for version in created)
    for id, version in sorted(before.items()):
        if id in after:
            if operation in _UPDATES:
                yield _UPDATES[operation], after[id]
        elif not (replaces_null and version.is_null):
            yield f"{removal}:Delete", version
    for version in created:
        if version.cid:
            yield f"ObjectCreated:{_CREATIONS.get(operation, 'Put')}", version
        else:
            yield f"{removal}:DeleteMarkerCreated", version
