"""Supports work on the ledger: reading in pages or from one snapshot, submitting changes, and retrying."""

import contextlib
import itertools
import random
from collections.abc import Callable, Iterable, Iterator
from operator import methodcaller

from p2pfs import green
from p2pfs.disks.local_store import LocalStore
from p2pfs.ledger.proposer import Proposer, check_outcome
from p2pfs.ledger.raft_node import RaftNode
from p2pfs.ledger.rows import FULL, MAX_ROWS, Row, RowKey, Txn
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.protocol import wire

PAGE_ROWS = 500
SUBMIT_BYTES = 128 * 1024
MAX_ATTEMPTS = 8
FIRST_PAUSE_S = 0.005


def retry[Plan](read: Callable[[], Plan], commit: Callable[[Plan], bool], gave_up: Callable[[], Exception]) -> Plan:
    """Commit the plan that `read` makes from the current rows, and return it. Raises `gave_up()` after MAX_ATTEMPTS.

    `commit` returns False if a row has changed since it was read. The first retry follows at once. Each later one waits
    for a random time, so that competing writers take turns.
    """
    for attempt in range(MAX_ATTEMPTS):
        if attempt > 1:
            green.sleep(random.uniform(0, FIRST_PAUSE_S * 2 ** (attempt - 2)))
        if commit(plan := read()):
            return plan
    raise gave_up()


def pages(read: Callable[[RowKey], list[Row]], after: RowKey) -> Iterator[list[Row]]:
    """Yield the pages that `read` returns after a row key, up to the first empty one."""
    while page := read(after):
        yield page
        after = page[-1].row_key


def row_pages(raft_node: RaftNode, after: RowKey, size: int, until: str | None = None) -> Iterator[list[Row]]:
    """Yield the later rows of one kind and bucket, as `LedgerReader.after` does, in pages. Raises Unready."""
    return pages(lambda cursor: raft_node.read(methodcaller("after", cursor, size, until)), after)


def all_rows(reader: LedgerReader, kind: str) -> Iterator[Row]:
    """Yield the rows of a kind that belongs to no bucket. This blocks on the disk."""
    return itertools.chain.from_iterable(pages(lambda cursor: reader.after(cursor, PAGE_ROWS), RowKey(kind)))


def scan_rows(raft_node: RaftNode, size: int, after: RowKey, until: str | None = None) -> Iterator[Row]:
    """Like `row_pages`, row by row."""
    return itertools.chain.from_iterable(row_pages(raft_node, after, size, until))


@contextlib.contextmanager
def frozen_ledger(raft_node: RaftNode, local: LocalStore, allow_incomplete: bool = False) -> Iterator[LedgerReader]:
    """Yield a snapshot of the ledger for the `with` block, without blocking writers. Raises Unready."""
    generation = raft_node.generation
    with (
        contextlib.closing(raft_node.guarded(lambda: LedgerReader(raft_node.path))) as reader,
        reader.read_transaction(),
    ):
        raft_node.guarded(lambda: local.run(lambda: reader.applied))  # the first read fixes the snapshot
        if not allow_incomplete:
            raft_node.check_complete(generation)
        yield reader


def submit(proposer: Proposer, changes: list[Txn]) -> Iterator[int | RowKey]:
    """Submit any number of transactions and yield their outcomes. Raises NoSpace if the leader's disk is full."""
    for batch in batches(changes):
        for outcome in proposer.submit(batch):
            if outcome == RowKey(FULL):  # with a bucket it would be a quota, which affects only that transaction
                check_outcome(outcome)
            yield outcome


def commit_merged(commit: Callable[[Txn], bool], changes: Iterable[Txn]) -> int:
    """Commit independent transactions, many as one, and return how many have succeeded."""
    remaining, count = iter(changes), 0
    while batch := list(itertools.islice(remaining, PAGE_ROWS)):
        count += _commit_or_split(commit, batch)
    return count


def _commit_or_split(commit: Callable[[Txn], bool], batch: list[Txn]) -> int:
    merged = Txn(
        tuple(row for it in batch for row in it.rows), tuple(dict.fromkeys(seen for it in batch for seen in it.seen)),
        tuple(group for it in batch for group in it.empty), first=tuple(key for it in batch for key in it.first),
    )
    if len(batch) == 1:
        return commit(merged)
    if max(len(merged.rows), len(merged.seen)) <= MAX_ROWS and merged.weight <= SUBMIT_BYTES and commit(merged):
        return len(batch)
    return _commit_or_split(commit, batch[: len(batch) // 2]) + _commit_or_split(commit, batch[len(batch) // 2 :])


def batches(changes: list[Txn]) -> Iterator[list[Txn]]:
    """Split transactions so that each batch fits in a message to the leader."""
    batch: list[Txn] = []
    size = 0
    for change in changes:
        batch.append(change)
        size += len(wire.dump_json(change.to_wire()))
        if size >= SUBMIT_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
