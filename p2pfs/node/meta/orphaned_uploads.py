"""Incomplete multipart uploads go with their bucket, and never appear in a later bucket of the same name."""

from __future__ import annotations

import logging
from operator import methodcaller

from p2pfs import errors
from p2pfs.core.meta.buckets import BUCKET, OBJECT, PART, VERSION
from p2pfs.core.meta.ledger import ABSENT, Change, RowKey
from p2pfs.node.meta.proposer import Outcome, Proposer
from p2pfs.node.meta.raft_node import RaftNode

log = logging.getLogger(__name__)

UPLOAD = "upload"
KINDS = (UPLOAD, PART)
PAGE = 500


def apply(keeping: RaftNode, proposer: Proposer, change: Change) -> Outcome:
    """As `Proposer.change`; one that creates or deletes a bucket also removes the uploads of the deleted one."""
    place, value = change.rows[0] if len(change.rows) == 1 else (RowKey(""), None)
    if place.kind != BUCKET:
        return proposer.change(change)
    if (place, ABSENT) in change.seen:
        return _create(keeping, proposer, change, place.key)
    outcome = proposer.change(change)
    if value is None and not isinstance(outcome, RowKey):
        try:
            remove_orphans(keeping, proposer, place.key)
        except errors.P2pfsError as error:
            log.info("the uploads of the deleted bucket %s are removed later: %s", place.key, error)
    return outcome


def _create(keeping: RaftNode, proposer: Proposer, change: Change, bucket: str) -> Outcome:
    guarded = change._replace(empty=(*change.empty, *((kind, bucket) for kind in KINDS)))
    outcome = proposer.change(guarded)
    while isinstance(outcome, RowKey) and outcome.kind in KINDS:
        if not remove_orphans(keeping, proposer, bucket):
            return proposer.change(change)  # another writer was first, or the bucket's row was lost and comes back
        outcome = proposer.change(guarded)
    return outcome


def remove_all_orphans(keeping: RaftNode, proposer: Proposer) -> int:
    """Of every bucket that is gone: after a crash, and where an older version deleted it. How many rows went."""
    names = {bucket for kind, bucket in keeping.read(lambda it: it.groups()) if kind in KINDS}
    gone = [name for name in sorted(names) if keeping.read(methodcaller("row", RowKey(BUCKET, "", name))) is None]
    return sum(remove_orphans(keeping, proposer, name) for name in gone)


def remove_orphans(keeping: RaftNode, proposer: Proposer, bucket: str) -> int:
    """Remove the uploads and parts of a bucket, as long as it does not exist; how many rows went.

    A bucket that still has objects was never deleted: its row was lost, which is no reason to remove anything.
    """
    absent, empty = ((RowKey(BUCKET, "", bucket), ABSENT),), ((OBJECT, bucket), (VERSION, bucket))
    proposer.refresh()
    count = 0
    for kind in KINDS:
        after = RowKey(kind, bucket, "", -(2**63))
        while page := keeping.read(methodcaller("after", after, PAGE)):
            if isinstance(proposer.change(Change(tuple((row.place, None) for row in page), absent, empty)), RowKey):
                return count
            count, after = count + len(page), page[-1].place
    return count
