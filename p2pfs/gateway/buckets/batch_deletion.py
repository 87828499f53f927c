"""Deletes many keys and versions of a bucket in few transactions."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from p2pfs.buckets.rows import Object
from p2pfs.gateway.buckets.backend import Backend, version_row_keys
from p2pfs.gateway.buckets.batch_transaction import MAX_KEYS_PER_READ, BatchTransaction
from p2pfs.gateway.buckets.preconditions import NO_CONDITIONS, DeleteConditions
from p2pfs.gateway.common.node_api.ledger import LedgerClient
from p2pfs.s3_formats.error_codes import S3Error

Outcome = Object | S3Error | None
"""The deleted version or the new delete marker, if any, or the error that prevented the deletion."""


class DeleteOp(NamedTuple):
    """An authorized deletion of a key, or of one version."""

    key: str
    version_id: str = ""
    conditions: DeleteConditions = NO_CONDITIONS
    may_bypass: bool = False

    def apply(self, backend: Backend, bucket: str) -> Object | None:
        """Perform the deletion. Raises S3Error."""
        if self.version_id:
            return backend.delete_version(bucket, self.key, self.version_id, self.conditions, self.may_bypass)
        return backend.delete(bucket, self.key, self.conditions)


def delete_all(ledger: LedgerClient, backend: Backend, bucket: str, ops: Sequence[DeleteOp]) -> Iterator[Outcome]:
    """Apply removals in order, in as few transactions as the ledger's limits allow. Yields only committed outcomes.

    A transaction that conflicts is repeated in halves, so a key that others keep writing delays only itself.
    """
    limit = len(ops)
    while min(len(ops), limit) > 1:
        transaction = BatchTransaction(ledger)
        staged = _stage(transaction, backend, bucket, ops[:limit])
        if transaction.commit():
            yield from staged
        elif transaction.has_too_many_events:  # so would the next ones of this size
            limit = len(staged) // 2
            continue
        else:
            for half in (ops[: len(staged) // 2], ops[len(staged) // 2 : len(staged)]):
                yield from delete_all(ledger, backend, bucket, half)
        ops = ops[len(staged) :]
    for op in ops:
        yield _try_delete(op, backend, bucket)


def _stage(transaction: BatchTransaction, backend: Backend, bucket: str, ops: Sequence[DeleteOp]) -> list[Outcome]:
    """Stage as many of the leading removals as fit in the transaction, and return their outcomes."""
    view, step = backend.within(transaction), MAX_KEYS_PER_READ // 2
    staged: list[Outcome] = []
    for index, op in enumerate(ops):
        if transaction.is_full:
            break
        if not index % step:
            upcoming = ops[index : index + step]
            transaction.prefetch(
                row_key for it in upcoming for row_key in version_row_keys(bucket, it.key, it.version_id)
            )
        staged.append(_try_delete(op, view, bucket))
    return staged


def _try_delete(op: DeleteOp, backend: Backend, bucket: str) -> Outcome:
    try:
        return op.apply(backend, bucket)
    except S3Error as error:
        return error
