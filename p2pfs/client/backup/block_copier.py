"""Gives a backup directory the blocks that a dump needs, and replaces those that are damaged there."""

from __future__ import annotations

import collections
import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.answers import OnProgress, Progress
from p2pfs.client.backup.directory_layout import BackupFolder
from p2pfs.client.backup.dump_reader import Dump
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core import ledger_merge
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.branch import BlockLoader
from p2pfs.core.ipld.cid import CID
from p2pfs.core.meta.ledger import Row, value_of
from p2pfs.core.protocol import block_batch, wire

THREADS = 4
MAX_PENDING = 16
"""Maximum number of batches that are queued or running."""
SMALL_BATCH_SIZE = 64
UNREADABLE = (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed)


class _Fetched(NamedTuple):
    sizes: list[int]
    """Of the blocks that were written."""
    failures: dict[CID, str]
    replaced: int = 0


def walk_content(load: BlockLoader, row: Row) -> Iterator[dag.WalkedBlock]:
    """Yield the blocks of a row's content."""
    root = ledger_merge.content_cid(row)
    return iter(()) if root is None else dag.walk(load, root, value_of(row).get("size", 0))


class BlockCopier:
    """Fetches or verifies each leaf once, however many rows and dumps have it."""

    def __init__(
        self, calls: Calls, deadline: Deadline, folder: BackupFolder, db: sqlite3.Connection,
        progress: OnProgress | None,
    ) -> None:
        """`db` is an empty temporary database."""
        self.new_blocks = self.new_bytes = self.replaced_blocks = 0
        self._calls, self._deadline, self._folder, self._db, self._progress = calls, deadline, folder, db, progress
        self._has_failed = False
        db.execute("CREATE TABLE handled (cid PRIMARY KEY, failure) WITHOUT ROWID")

    def copy(self, dump: Dump, trust_sizes: bool) -> Iterator[tuple[Row, str]]:
        """Copy the blocks, then yield each row whose content is still incomplete, with the reason.

        What is absent comes first, since the cluster may soon collect it. `trust_sizes` reads no leaf.
        """
        self._run(self._fetch, self._batches(dump, lambda it: self._folder.block_size(it.cid) != it.size))
        if not trust_sizes:
            self._run(self._verify, self._batches(dump, lambda _: True))
        for row in dump.rows() if self._has_failed else ():
            if reason := self._failure(row):
                yield row, f"its content cannot be read from the cluster ({reason})"

    def _failure(self, row: Row) -> str:
        try:
            for block in walk_content(self._folder.read, row):
                for (failure,) in self._db.execute("SELECT failure FROM handled WHERE cid = ?", (str(block.cid),)):
                    if failure:
                        return str(failure)
        except UNREADABLE as error:
            return str(error)
        return ""

    def _batches(self, dump: Dump, is_due: Callable[[dag.WalkedBlock], bool]) -> Iterator[list[CID]]:
        """Yield leaves in batches of one request each. Branch blocks are verified or fetched during the walk."""
        small: list[CID] = []
        for row in dump.rows():
            self._deadline.wait_s()
            try:
                for block in walk_content(self._load_branch, row):
                    if block.is_branch or not is_due(block) or not self._claim(block.cid):
                        continue
                    if block.size > wire.MAX_SMALL:
                        yield [block.cid]
                        continue
                    small.append(block.cid)
                    if len(small) == SMALL_BATCH_SIZE:
                        yield small
                        small = []
            except UNREADABLE:
                self._has_failed = True
        if small:
            yield small

    def _claim(self, cid: CID) -> bool:
        return bool(self._db.execute("INSERT OR IGNORE INTO handled VALUES (?, '')", (str(cid),)).rowcount)

    def _load_branch(self, cid: CID) -> bytes:
        with contextlib.suppress(*UNREADABLE):
            return self._folder.read(cid)
        is_damaged, data = self._folder.block_size(cid) is not None, self._calls.request(self._deadline, "BLOCK", cid)
        self._folder.write(cid, data)
        self._count(_Fetched([len(data)], {}, is_damaged))
        return data

    def _run(self, job: Callable[[list[CID]], _Fetched], batches: Iterator[list[CID]]) -> None:
        threads, pending = ThreadPoolExecutor(THREADS, "p2pfs-export"), collections.deque[Future[_Fetched]]()
        try:
            for cids in batches:
                pending.append(threads.submit(job, cids))
                if len(pending) > MAX_PENDING:
                    self._count(pending.popleft().result())
            for future in pending:
                self._count(future.result())
        finally:
            threads.shutdown(cancel_futures=True)

    def _verify(self, cids: list[CID]) -> _Fetched:
        damaged = []
        for cid in cids:
            try:
                self._folder.read(cid)
            except UNREADABLE:
                damaged.append(cid)
        fetched = self._fetch(damaged)
        return fetched._replace(replaced=len(fetched.sizes))

    def _fetch(self, cids: list[CID]) -> _Fetched:
        fetched: dict[CID, memoryview] = {}
        if len(cids) > 1:
            with contextlib.suppress(*UNREADABLE):  # fall back to one request per block
                body = self._calls.request(self._deadline, "READS", body=block_batch.pack_cids(cids))
                fetched = dict(block_batch.unpack(memoryview(body)))
        result = _Fetched([], {})
        for cid in cids:
            try:
                data = fetched[cid] if cid in fetched else self._calls.request(self._deadline, "BLOCK", cid)
                self._folder.write(cid, data)
                result.sizes.append(len(data))
            except UNREADABLE as error:
                result.failures[cid] = str(error)
        return result

    def _count(self, fetched: _Fetched) -> None:
        self.new_blocks += len(fetched.sizes)
        self.new_bytes += sum(fetched.sizes)
        self.replaced_blocks += fetched.replaced
        self._has_failed |= bool(fetched.failures)
        failures = ((text, str(cid)) for cid, text in fetched.failures.items())
        self._db.executemany("UPDATE handled SET failure = ? WHERE cid = ?", failures)
        if self._progress is not None:
            self._progress(Progress(self.new_bytes, None))
