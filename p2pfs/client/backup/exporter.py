"""Writes a backup: first the dump, then the missing blocks. The dump is renamed into place last."""

from __future__ import annotations

import collections
import contextlib
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from p2pfs import errors
from p2pfs.client.answers import OnProgress, Progress
from p2pfs.client.backup.directory_layout import BackupFolder, block_name
from p2pfs.client.backup.dump_reader import Dump, read_dump, temporary_database
from p2pfs.client.backup.results import Exported, OnRow, RowResult
from p2pfs.client.part_files import sync_folder
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.core import ledger_merge
from p2pfs.core.buckets.rows import BUCKET, OBJECT, VERSION
from p2pfs.core.ipld import dag
from p2pfs.core.ipld.branch import BlockLoader
from p2pfs.core.ipld.cid import CID
from p2pfs.core.master_keys.registry import with_wrapped_keys
from p2pfs.core.meta.ledger import Row, value_of
from p2pfs.core.protocol import block_batch, wire

THREADS = 4
MAX_PENDING = 16
"""Maximum number of block requests that are queued or running."""
SMALL_BATCH_SIZE = 64
UNREADABLE = (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed)


def export(
    calls: Calls, deadline: Deadline, folder: BackupFolder, *, content: bool, keep: int | None, verify: bool,
    report: OnRow | None, progress: OnProgress | None,
) -> Exported:
    """Implement `Client.export_buckets`. Also raises OSError."""
    with folder.open_export(content) as fd:
        with open(fd, "wb", closefd=False) as file:
            file.writelines(calls.stream(deadline, "DUMP"))
        os.fsync(fd)
        copier = _Copier(calls, deadline, folder, verify, progress)
        missing = 0
        with read_dump(folder.new_dump) as dump:
            kinds, master_keys = _survey(dump)
            warning = dump.header.get("warning") or _regression_warning(dump, folder)
            for row, reason in copier.copy(dump) if content else ():
                missing += 1
                if report is not None:
                    report(
                        RowResult(
                            **ledger_merge.describe(row), outcome=ledger_merge.MISSING, reason=reason, displaced=0
                        )
                    )
        folder.publish(is_complete=not warning)
        warnings = (
            [f"the export may be incomplete, and is saved as {folder.incomplete_dump}: {warning}"] if warning else []
        )
        removed = 0, 0
        if keep is not None and not warning and folder.earlier_dumps():
            if missing:
                warnings.append("earlier exports are all kept, because this one is incomplete")
            elif gap := dump.header.get("gap"):
                warnings.append(f"earlier exports are all kept, because {gap}")
            else:
                removed = _prune(folder, keep, warnings)
    return Exported(
        folder.path, kinds[BUCKET], sum(kinds[it] for it in ledger_merge.KEY_KINDS),
        kinds[OBJECT], kinds[VERSION], copier.new_blocks,
        copier.new_bytes, missing, *removed, warnings, master_keys=sorted(master_keys),
    )


def _survey(dump: Dump) -> tuple[collections.Counter[str], set[str]]:
    """Return the number of rows of each kind, and the fingerprints of the master keys that they need."""
    kinds, master_keys = collections.Counter[str](), set[str]()
    for row in dump.rows():
        kinds[row.row_key.kind] += 1
        master_keys.update(value["seal"]["master"] for _, value in with_wrapped_keys([row]))
    return kinds, master_keys


def _regression_warning(dump: Dump, folder: BackupFolder) -> str:
    """Return why the dump must not supersede the last readable one, or "".

    Scheduled exports continue after a cluster is emptied or recreated, and must not rotate out the good backup.
    """
    for path in (folder.dump, *(path for _, path in reversed(folder.earlier_dumps()))):
        with contextlib.suppress(OSError, errors.Refused, *UNREADABLE), read_dump(path) as previous:
            return "" if _continues(dump, previous) else (
                "none of the buckets that had objects in the previous export has any now; import that export first, "
                "or, if this is intended, export to a new folder"
            )
    return ""


def _continues(dump: Dump, previous: Dump) -> bool:
    """Return whether a bucket that had objects still has some. One that was created again must have an earlier one."""
    before = _buckets_with_content(previous)
    if not before or before & _buckets_with_content(dump):
        return True
    objects = (row for row in previous.rows() if row.row_key.kind in (OBJECT, VERSION))
    return any(dump.has_version(row.row_key, value_of(row).get("id")) for row in objects)


def _buckets_with_content(dump: Dump) -> set[tuple[str, int]]:
    """Return the name and creation time of each bucket that has objects."""
    created, non_empty = {}, set()
    for row in dump.rows():
        if row.row_key.kind == BUCKET:
            created[row.row_key.key] = value_of(row).get("at", 0)
        elif row.row_key.kind in (OBJECT, VERSION):
            non_empty.add(row.row_key.bucket)
    return {(name, created.get(name, 0)) for name in non_empty}


def _walk_content(load: BlockLoader, row: Row) -> Iterator[dag.WalkedBlock]:
    root = ledger_merge.content_cid(row)
    return iter(()) if root is None else dag.walk(load, root, value_of(row).get("size", 0))


class _Copier:
    """Fetches the blocks that are missing from a backup directory."""

    def __init__(
        self, calls: Calls, deadline: Deadline, folder: BackupFolder, verify: bool, progress: OnProgress | None
    ) -> None:
        self.new_blocks = self.new_bytes = 0
        self._calls = calls
        self._deadline = deadline
        self._folder = folder
        self._verify = verify
        self._progress = progress
        self._pending: collections.deque[tuple[list[CID], Future[list[int]]]] = collections.deque()
        self._requested: set[CID] = set()
        self._has_failed = False

    def copy(self, dump: Dump) -> Iterator[tuple[Row, str]]:
        """Copy the blocks, then yield each row whose content is still incomplete, with the reason."""
        threads = ThreadPoolExecutor(THREADS, "p2pfs-export")
        try:
            for cids in self._missing_batches(dump):
                self._pending.append((cids, threads.submit(self._fetch, cids)))
                self._wait(MAX_PENDING)
            self._wait(0)
        finally:
            threads.shutdown(cancel_futures=True)
        for row in dump.rows() if self._has_failed else ():
            try:
                for block in _walk_content(self._folder.read, row):
                    if not self._has(block):
                        self._folder.read(block.cid)
            except UNREADABLE as error:
                yield row, f"its content cannot be read from the cluster ({error})"

    def _missing_batches(self, dump: Dump) -> Iterator[list[CID]]:
        """Yield the missing leaves in batches of one request each. Branch blocks are fetched during the walk."""
        small: list[CID] = []
        for row in dump.rows():
            self._deadline.wait_s()
            try:
                for block in _walk_content(self._load_branch, row):
                    if block.is_branch or block.cid in self._requested or self._has(block):
                        continue
                    self._requested.add(block.cid)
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

    def _has(self, block: dag.WalkedBlock) -> bool:
        if not self._verify:
            return self._folder.block_size(block.cid) == block.size
        try:
            self._folder.read(block.cid)
        except UNREADABLE:
            return False
        return True

    def _load_branch(self, cid: CID) -> bytes:
        with contextlib.suppress(*UNREADABLE):
            return self._folder.read(cid)
        data = self._calls.request(self._deadline, "BLOCK", cid)
        self._folder.write(cid, data)
        self._count([len(data)])
        return data

    def _fetch(self, cids: list[CID]) -> list[int]:
        """Fetch and write blocks, and return the sizes of those written. Runs in a worker thread."""
        fetched: dict[CID, memoryview] = {}
        if len(cids) > 1:
            with contextlib.suppress(*UNREADABLE):  # fall back to one request per block
                body = self._calls.request(self._deadline, "READS", body=block_batch.pack_cids(cids))
                fetched = dict(block_batch.unpack(memoryview(body)))
        sizes = []
        for cid in cids:
            try:
                data = fetched[cid] if cid in fetched else self._calls.request(self._deadline, "BLOCK", cid)
                self._folder.write(cid, data)
                sizes.append(len(data))
            except UNREADABLE:
                self._has_failed = True
        return sizes

    def _wait(self, max_pending: int) -> None:
        while len(self._pending) > max_pending:
            cids, future = self._pending.popleft()
            self._count(future.result())
            self._requested.difference_update(cids)

    def _count(self, sizes: list[int]) -> None:
        self.new_blocks += len(sizes)
        self.new_bytes += sum(sizes)
        if self._progress is not None:
            self._progress(Progress(self.new_bytes, None))


def _prune(folder: BackupFolder, keep: int, warnings: list[str]) -> tuple[int, int]:
    """Remove old exports, then unreferenced blocks. Return the number of exports and of bytes removed."""
    earlier = [path for _, path in reversed(folder.earlier_dumps())]
    kept, expired = [folder.dump, *earlier[: keep - 1]], earlier[keep - 1 :]
    expired += folder.incomplete_dumps()
    for path in expired:
        os.unlink(path)
    if not folder.has_blocks:
        return len(expired), 0
    sync_folder(folder.path)  # a removed dump must not reappear without its blocks after a power loss
    size = 0
    with temporary_database() as db:
        db.execute("CREATE TABLE needed (name PRIMARY KEY) WITHOUT ROWID")
        try:
            for path in kept:
                with read_dump(path) as dump:
                    names = ((block_name(it.cid),) for row in dump.rows() for it in _walk_content(folder.read, row))
                    db.executemany("INSERT OR IGNORE INTO needed VALUES (?)", names)
        except (*UNREADABLE, errors.Refused) as error:
            warnings.append(f"no blocks are removed, because an earlier export cannot be read completely: {error}")
            return len(expired), 0
        for entry in folder.block_files():
            if not db.execute("SELECT 1 FROM needed WHERE name = ?", (entry.name,)).fetchone():
                size += entry.stat().st_size
                os.unlink(entry.path)
    return len(expired), size
