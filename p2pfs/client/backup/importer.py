"""Imports a backup into a cluster: sends rows in batches, and the blocks of rows whose content is incomplete there."""

import collections
import contextlib
import itertools
import os
from collections.abc import Iterable, Iterator

from p2pfs import errors
from p2pfs.buckets.master_keys import registry
from p2pfs.buckets.names import SCHEME
from p2pfs.buckets.rows import BUCKET, PARITY, parity_row_key
from p2pfs.client.backup.directory_layout import BackupFolder
from p2pfs.client.backup.dump_reader import read_dump
from p2pfs.client.backup.results import Merged, OnRow
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.request_stream import RequestStream, open_request
from p2pfs.client.rpc.routes import Route
from p2pfs.formats.ipld import car, dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.ledger.rows import Row, RowKey
from p2pfs.pins.verbs import IMPORT, Imported, StoreOptions
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import Progress
from p2pfs.restore import ledger_merge
from p2pfs.restore.ledger_merge import KEPT, MINOR_DIFFERENCE, MISSING, Scope
from p2pfs.restore.verbs import DISPLACED, LOAD, LoadRequest, RowResult

BATCH_BYTES = 512 * 1024


class OutcomeCounter:
    """Counts the outcomes of one run."""

    def __init__(self, report: OnRow | None) -> None:
        self.history = DISPLACED + os.urandom(4).hex()
        """The conflict history for the rows that this run displaces."""
        self._counts: collections.Counter[str] = collections.Counter()
        self._report = report
        self.kept_buckets: set[str] = set()
        """The buckets that keep their own settings."""

    def add(self, result: RowResult) -> None:
        """Count and report a result. Raises ProtocolError for an unknown outcome."""
        if result.outcome not in ledger_merge.OUTCOMES:
            raise errors.ProtocolError(f"the node reports the unknown outcome {result.outcome[:40]!r}")
        self._counts.update({result.outcome: 1, "displaced": result.displaced})
        if result.outcome == KEPT and result.kind in (BUCKET, PARITY) and result.reason != MINOR_DIFFERENCE:
            self.kept_buckets.add(result.name)
        if self._report is not None:
            self._report(result)

    def total(self, ignored_lines: int = 0) -> Merged:
        """Return the counts so far."""
        history = self.history if self._counts["displaced"] else ""
        return Merged(**self._counts, displaced_history=history, ignored_lines=ignored_lines)


class Importer:
    """One import. See `Client.import_buckets`."""

    def __init__(
        self, calls: Calls, deadline: Deadline, path: str, report: OnRow | None, progress: OnProgress | None
    ) -> None:
        is_folder = os.path.isdir(path)
        self._folder = BackupFolder(path if is_folder else os.path.dirname(path))
        self._path = self._folder.dump if is_folder else path
        self._calls = calls
        self._deadline = deadline
        self._progress = progress
        self._counter = OutcomeCounter(report)
        self._sent_bytes = 0

    def run(self, scope: Scope, force: bool) -> Merged:
        """Import the rows within `scope`. Also raises OSError."""
        with read_dump(self._path) as dump:
            global_rows = itertools.takewhile(lambda row: not row.row_key.bucket, dump.rows())
            for rows in _batches(row for row in global_rows if row.row_key.kind in registry.ESCROW_KINDS):
                self._load(rows, force=False, is_partial=True)  # the node opens those that the objects turn out to need
            if scope.bucket:
                settings = RowKey(BUCKET, "", scope.bucket), parity_row_key(scope.bucket)
                bucket = [row for row in dump.rows() if row.row_key in settings]
                if not bucket:
                    raise errors.NotFound(f"{self._path} has no bucket {SCHEME}{scope.bucket}")
                if scope.prefix:  # create the bucket if necessary, but do not overwrite its settings
                    self._import(bucket, force=False)
            chosen = (row for row in dump.ledger_rows() if scope.includes(row.row_key))
            for rows in _batches(row for row in chosen if row.row_key.kind not in registry.KINDS):
                self._import(rows, force)
            for rows in _batches(() if scope.bucket else dump.pins()):
                self._import(rows, force)
            kept_settings = 0 if scope.prefix else len(self._counter.kept_buckets)
            return self._counter.total(dump.ignored_lines)._replace(kept_settings=kept_settings)

    def _import(self, rows: list[Row], force: bool) -> None:
        has_blocks = self._folder.has_blocks
        incomplete = []
        for row, result in zip(rows, self._load(rows, force, is_partial=not has_blocks), strict=True):
            if result.outcome == MISSING and has_blocks:
                incomplete.append(row)
            else:
                self._counter.add(result)
        if incomplete:
            self._send_blocks(root for root in dict.fromkeys(map(ledger_merge.content_cid, incomplete)) if root)
            for result in self._load(incomplete, force, is_partial=True):
                self._counter.add(result)

    def _load(self, rows: list[Row], force: bool, is_partial: bool) -> list[RowResult]:
        request = LoadRequest([row.to_wire() for row in rows], self._counter.history, force, is_partial)
        results = self._calls.call(self._deadline, LOAD, request).rows
        if len(results) != len(rows):
            raise errors.ProtocolError(f"the node reports {len(results)} outcomes for {len(rows)} rows")
        return results

    def _send_blocks(self, roots: Iterable[CID]) -> None:
        """Send blocks as a CAR without roots, which pins nothing.

        Blocks missing from the backup are skipped: the cluster may have them, and LOAD reports if it does not.
        """
        with open_request(self._calls, IMPORT, StoreOptions(), self._deadline, None, route=Route.ONCE) as out:
            out.buffer_record("PART", body=car.header([]))
            for root in roots:
                with contextlib.suppress(_Unreadable, errors.Malformed):
                    for block in dag.walk(self._read, root):
                        out.keepalive()
                        with contextlib.suppress(_Unreadable):
                            self._send(out, block.cid, self._read(block.cid))
            out.record("END")
            out.end()

    def _read(self, cid: CID) -> bytes:
        try:
            return self._folder.read(cid)
        except (errors.NotFound, errors.Corrupt):
            raise _Unreadable from None

    def _send(self, out: RequestStream[Imported], cid: CID, data: bytes) -> None:
        frame = car.frame(cid, data) + data
        for start in range(0, len(frame), wire.MAX_PART):
            out.buffer_record("PART", body=frame[start : start + wire.MAX_PART])
        self._sent_bytes += len(data)
        if self._progress is not None:
            self._progress(Progress(self._sent_bytes, None))


class _Unreadable(Exception):
    """A block of the backup is missing or corrupt. This class distinguishes that from errors returned by the node."""


def _batches(rows: Iterable[Row]) -> Iterator[list[Row]]:
    batch: list[Row] = []
    size = 0
    for row in rows:
        batch.append(row)
        size += len(wire.dump_json(row.to_wire()))
        if size >= BATCH_BYTES or len(batch) == ledger_merge.MAX_LOAD_ROWS:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
