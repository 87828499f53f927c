"""Writes a backup: first the dump, then the blocks that are missing or damaged. The dump is renamed into place last."""

import collections
import contextlib
import functools
import os
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import NamedTuple

from p2pfs import errors
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.backup.verbs import DUMP
from p2pfs.base.thread_pool import ThreadPool
from p2pfs.buckets.master_keys.registry import with_wrapped_keys
from p2pfs.buckets.rows import BUCKET, OBJECT, VERSION
from p2pfs.client.backup.directory_layout import BackupFolder, block_name
from p2pfs.client.backup.dump_reader import Dump, read_dump, temporary_database
from p2pfs.client.backup.results import Exported, OnRow
from p2pfs.client.part_files import sync_folder
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.resumption import Diverged
from p2pfs.client.rpc.routes import MAX_REPEATS
from p2pfs.formats.ipld import dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.rows import Row, value_of
from p2pfs.pins.verbs import BLOCK, READS, ByCid
from p2pfs.protocol import block_batch, wire
from p2pfs.protocol.verbs import Progress
from p2pfs.restore import ledger_merge
from p2pfs.restore.pin_rows import PIN
from p2pfs.restore.verbs import RowResult

THREADS = 4
MAX_PENDING = 16
"""Maximum number of batches that are queued or running."""
SMALL_BATCH_SIZE = 64
UNREADABLE = (errors.NotFound, errors.Unavailable, errors.Corrupt, errors.Malformed)


def export(
    calls: Calls, deadline: Deadline, folder: BackupFolder, *, content: bool, keep: int | None, verify: bool,
    trust_sizes: bool, report: OnRow | None, progress: OnProgress | None,
) -> Exported:
    """Implement `Client.export_buckets`. Also raises OSError."""
    with folder.open_export(content) as fd, temporary_database() as db:
        _save_dump(calls, deadline, fd)
        copier = BlockCopier(calls, deadline, folder, db, progress)
        missing = 0
        with read_dump(folder.new_dump) as dump:
            kinds, master_keys = _survey(dump)
            warning = dump.header.get("warning") or _regression_warning(dump, folder)
            for row, reason in copier.copy(dump, trust_sizes) if content else ():
                missing += 1
                if report is not None:
                    report(RowResult(*ledger_merge.describe(row), ledger_merge.MISSING, reason))
        folder.publish(is_complete=not warning)
        warnings = (
            [f"the export may be incomplete, and is saved as {folder.incomplete_dump}: {warning}"] if warning else []
        )
        removed = 0, 0
        if keep is not None and not warnings and folder.earlier_dumps():
            if missing:
                warnings.append("earlier exports are all kept, because this one is incomplete")
            elif gap := dump.header.get("gap"):
                warnings.append(f"earlier exports are all kept, because {gap}")
            else:
                removed = _prune(folder, keep, warnings)
        for _, path in folder.earlier_dumps() if verify else ():
            warnings += _verify_earlier(copier, path)
    return Exported(
        folder.path, kinds[BUCKET], sum(kinds[it] for it in KEY_KINDS),
        kinds[OBJECT], kinds[VERSION], copier.new_blocks,
        copier.new_bytes, missing, *removed, warnings, master_keys=sorted(master_keys), pins=kinds[PIN],
        replaced_blocks=copier.replaced_blocks,
    )


def _save_dump(calls: Calls, deadline: Deadline, fd: int) -> None:
    """A dump has its own time and snapshot, so after a node's failure it is written anew."""
    with open(fd, "wb", closefd=False) as file:
        for left in reversed(range(MAX_REPEATS)):
            try:
                file.writelines(calls.stream(deadline, DUMP, None))
                break
            except Diverged:
                if not left:
                    raise
                file.seek(0)
                file.truncate()
    os.fsync(fd)


def _verify_earlier(copier: BlockCopier, path: str) -> list[str]:
    try:
        with read_dump(path) as dump:
            count = sum(1 for _ in copier.copy(dump, trust_sizes=False))
    except (errors.Refused, *UNREADABLE) as error:
        return [str(error)]
    return [f"{path} lacks the content of {count:,} of its objects and pins"] if count else []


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
                "the buckets or pins of the previous export are all gone or empty; import that export first, or, if "
                "this is intended, export to a new folder"
            )
    return ""


def _continues(dump: Dump, previous: Dump) -> bool:
    """Return whether there are still pins, or objects in a bucket that had some.

    A bucket that was created again must have an earlier object, and a cluster that was an earlier pin.
    """
    before = _buckets_with_content(previous)
    had_pins = any(previous.pins())
    if had_pins and _is_other_cluster(dump, previous) and not any(map(dump.has_row, previous.pins())):
        return False
    if not (before or had_pins) or before & _buckets_with_content(dump) or (not before and any(dump.pins())):
        return True
    objects = (row for row in previous.rows() if row.row_key.kind in (OBJECT, VERSION))
    return any(dump.has_version(row.row_key, value_of(row).get("id")) for row in objects)


def _is_other_cluster(dump: Dump, previous: Dump) -> bool:
    ours, theirs = (set(it.header.get("members", "").split()) for it in (dump, previous))
    return ours.isdisjoint(theirs)


def _buckets_with_content(dump: Dump) -> set[tuple[str, int]]:
    """Return the name and creation time of each bucket that has objects."""
    created, non_empty = {}, set()
    for row in dump.rows():
        if row.row_key.kind == BUCKET:
            created[row.row_key.key] = value_of(row).get("at", 0)
        elif row.row_key.kind in (OBJECT, VERSION):
            non_empty.add(row.row_key.bucket)
    return {(name, created.get(name, 0)) for name in non_empty}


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
                    names = ((block_name(it.cid),) for row in dump.rows() for it in walk_content(folder.read, row))
                    db.executemany("INSERT OR IGNORE INTO needed VALUES (?)", names)
        except (*UNREADABLE, errors.Refused) as error:
            warnings.append(f"no blocks are removed, because an earlier export cannot be read completely: {error}")
            return len(expired), 0
        for entry in folder.block_files():
            if not db.execute("SELECT 1 FROM needed WHERE name = ?", (entry.name,)).fetchone():
                size += entry.stat().st_size
                os.unlink(entry.path)
    return len(expired), size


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
        is_damaged, data = self._folder.block_size(cid) is not None, self._calls.call(self._deadline, BLOCK, ByCid(cid))
        self._folder.write(cid, data)
        self._count(_Fetched([len(data)], {}, is_damaged))
        return data

    def _run(self, job: Callable[[list[CID]], _Fetched], batches: Iterator[list[CID]]) -> None:
        pending = collections.deque[Future[_Fetched]]()
        with ThreadPool(THREADS, "p2pfs-export") as threads:
            for cids in batches:
                pending.append(threads.submit(functools.partial(job, cids)))
                if len(pending) > MAX_PENDING:
                    self._count(pending.popleft().result())
            for future in pending:
                self._count(future.result())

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
                body = self._calls.call(self._deadline, READS, block_batch.pack_cids(cids))
                fetched = dict(block_batch.unpack(memoryview(body)))
        result = _Fetched([], {})
        for cid in cids:
            try:
                data = fetched[cid] if cid in fetched else self._calls.call(self._deadline, BLOCK, ByCid(cid))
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
