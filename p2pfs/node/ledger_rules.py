"""The table of what each subject adds to the ledger."""

from __future__ import annotations

from collections.abc import Callable

from p2pfs.core.auth.key_format import KEY_USE
from p2pfs.core.buckets import events
from p2pfs.core.buckets.rows import BUCKET
from p2pfs.core.meta.ledger import MIRROR, Txn
from p2pfs.store.meta.bucket_quotas import Quotas
from p2pfs.store.meta.dead_links import DeadLinks
from p2pfs.store.meta.event_outbox import BACKLOGS, Outbox
from p2pfs.store.meta.ledger_rules import Rules
from p2pfs.store.meta.promoted_buckets import MirroredBuckets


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
