"""Removes the uploads and parity settings of deleted buckets, so that a new bucket of the same name has none."""

import logging
from operator import methodcaller

from p2pfs import errors
from p2pfs.buckets.rows import BUCKET, OBJECT, PARITY, PART, UPLOAD, VERSION, bucket_row_key
from p2pfs.ledger.bulk import row_pages
from p2pfs.ledger.proposer import Proposer
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import ABSENT, MIN_VERSION, Outcome, RowKey, Txn

log = logging.getLogger(__name__)

KINDS = (UPLOAD, PART, PARITY)
PAGE = 500


def apply(raft_node: RaftNode, proposer: Proposer, change: Txn) -> Outcome:
    """Like `Proposer.change`, but creating or deleting a bucket also removes the uploads left under its name."""
    row_key, value = change.rows[0] if len(change.rows) == 1 else (RowKey(""), None)
    if row_key.kind != BUCKET:
        return proposer.commit(change)
    if (row_key, ABSENT) in change.seen:
        return _create(raft_node, proposer, change, row_key.key)
    outcome = proposer.commit(change)
    if value is None and not isinstance(outcome, RowKey):
        try:
            remove_orphans(raft_node, proposer, row_key.key)
        except errors.P2pfsError as error:
            log.info("the uploads of the deleted bucket %s are removed later: %s", row_key.key, error)
    return outcome


def _create(raft_node: RaftNode, proposer: Proposer, change: Txn, bucket: str) -> Outcome:
    guarded = change._replace(empty=(*change.empty, *((kind, bucket) for kind in KINDS)))
    outcome = proposer.commit(guarded)
    while isinstance(outcome, RowKey) and outcome.kind in KINDS:
        if not remove_orphans(raft_node, proposer, bucket):
            return proposer.commit(change)  # another writer was first, or a lost bucket row is being restored
        outcome = proposer.commit(guarded)
    return outcome


def remove_all_orphans(raft_node: RaftNode, proposer: Proposer) -> int:
    """Remove the uploads of all deleted buckets, left by a crash or an older version. Returns the number of rows."""
    names = {bucket for kind, bucket in raft_node.read(lambda it: it.usage_by_bucket()) if kind in KINDS}
    deleted = [name for name in sorted(names) if raft_node.read(methodcaller("row", bucket_row_key(name))) is None]
    return sum(remove_orphans(raft_node, proposer, name) for name in deleted)


def remove_orphans(raft_node: RaftNode, proposer: Proposer, bucket: str) -> int:
    """Remove the uploads and parts of a bucket, provided that it does not exist. Returns the number of rows.

    A bucket that still has objects was never deleted: its row was lost, and nothing is removed.
    """
    absent, empty = ((bucket_row_key(bucket), ABSENT),), ((OBJECT, bucket), (VERSION, bucket))
    proposer.refresh()
    count = 0
    for kind in KINDS:
        for page in row_pages(raft_node, RowKey(kind, bucket, "", MIN_VERSION), PAGE):
            if isinstance(proposer.commit(Txn(tuple((row.row_key, None) for row in page), absent, empty)), RowKey):
                return count
            count += len(page)
    return count
