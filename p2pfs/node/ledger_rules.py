"""The table of what each subject adds to the ledger."""

from collections.abc import Callable

from p2pfs.access.key_format import KEY_USE
from p2pfs.buckets.events import events
from p2pfs.buckets.events.event_outbox import BACKLOGS, Outbox
from p2pfs.buckets.quotas import Quotas
from p2pfs.buckets.rows import BUCKET
from p2pfs.ledger.rows import MIRROR, Txn
from p2pfs.ledger.storage.transaction_hooks import Rules
from p2pfs.mirror.mirrored_buckets import MirroredBuckets
from p2pfs.shares.dead_links import DeadLinks


def ledger_rules(max_backlog: Callable[[], int]) -> Rules:
    """`max_backlog` returns the limit on each webhook's undelivered events."""
    return Rules(
        triggers=(Quotas, MirroredBuckets, DeadLinks, lambda batch: Outbox(batch, max_backlog())),
        summaries=(BACKLOGS,), transient_kinds=(KEY_USE, *events.KINDS), frees_space=_frees_space,
    )


def _frees_space(change: Txn) -> bool:
    """A bucket's row counts too: its lifecycle rules may be the way to delete."""
    if change.rows and change.rows[0][0].kind.startswith(MIRROR):  # its first row only says how the mirror is doing
        return not any(value for _, value in change.rows[1:])
    return any(value is None or row_key.kind.startswith(BUCKET) for row_key, value in change.rows)
