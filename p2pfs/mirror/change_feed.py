"""The source's side: shows rows and pins to a mirror, and remembers how far it has come."""

import bisect
import itertools
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass

from p2pfs import errors
from p2pfs.access.access_keys import PLAINTEXT_PREFIX
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.buckets.master_keys.registry import ESCROW_KINDS
from p2pfs.buckets.rows import dump_value
from p2pfs.catalog.former_records import for_former_mirror
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_clock import ClusterClock
from p2pfs.content.reading.read_ahead import ReadAhead
from p2pfs.content.reading.reader import Reader
from p2pfs.ledger.bulk import all_rows
from p2pfs.ledger.raft.log import AppliedState
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import MIRROR, Row, RowKey, Txn, value_of, weight
from p2pfs.ledger.storage.reader import PURGED_KEY, LedgerReader
from p2pfs.mirror.feed_verbs import (
    FOLLOW,
    FRAME,
    MAX_PULLED,
    PAGE_BYTES,
    PAGE_ROWS,
    PULL,
    Coverage,
    Cursor,
    Follow,
    Page,
)
from p2pfs.mirror.records import FOLLOWER, Follower, dump_record, load_record
from p2pfs.mirror.source_rows import LEDGER_KINDS
from p2pfs.net.handler_session import Session, handles
from p2pfs.net.pacing.sending import Chunks
from p2pfs.protocol import block_batch, wire
from p2pfs.restore.pin_rows import PIN, PIN_GROUPS, pin_row
from p2pfs.transfers.streams import Streams

REPORT_STEP_MS = 60_000
"""A mirror's report is recorded once it has advanced this far, which bounds the writes that it causes."""
_SHOWN_KINDS = (PIN, *LEDGER_KINDS, *ESCROW_KINDS)
"""A mirror gets master keys only in escrow."""


@dataclass
class Feed:
    """Serves this cluster's rows, pins and blocks to its mirrors."""

    clock: ClusterClock
    ledger: ReplicatedLedger
    reader: Reader
    catalog: ReplicatedCatalog
    streams: Streams

    @handles(FOLLOW)
    def follow(self, session: Session, request: Follow) -> Page:
        """Return a page of rows, or take a mirror's report."""
        page = Page()
        row_keys = [row.row_key for row in request.keys]
        if request.do == "head":
            page = self.head()
        elif request.do == "changes":
            page = self.changes(request.cursor)
        elif request.do == "lookup":
            page = self.lookup(row_keys)
        elif request.do == "report":
            self.record_report(session.peer.name, session.peer.id or "", request.lag_ms, request.coverage)
        elif len(row_keys) == 1:
            page = self.scan(row_keys[0], request.knows_history)
        else:
            raise errors.ProtocolError("a scan starts after one key")
        return page

    @handles(PULL)
    def pull(self, session: Session, request: bytes) -> None:
        """Stream verified blocks, each after its length. An error concerns the first block that was not sent."""
        cids, offsets = block_batch.unpack_cids(request, MAX_PULLED), [0]

        def chunks(sent: int, ahead: ReadAhead) -> Chunks:
            first = bisect.bisect(offsets, sent) - 1
            del offsets[first + 1 :]
            with closing(self.reader.in_order(cids[first:], ahead)) as blocks:
                for _, data in blocks:
                    skip, header = max(0, sent - offsets[-1]), FRAME.pack(len(data))
                    offsets.append(offsets[-1] + FRAME.size + len(data))
                    if len(data) <= wire.MAX_SMALL:
                        yield (header + data)[skip:]
                    else:
                        yield header[skip:]
                        yield data[max(0, skip - FRAME.size) :]

        self.streams.send_parts(session, chunks)

    def head(self) -> Page:
        """Return where the ledger and the catalog are now. Raises Unready if either may lack something."""
        catalog = self.catalog
        self._check_catalog()
        self.ledger.proposer.refresh()
        applied, mirrors = self.ledger.raft_node.read(lambda it: (it.applied, list(all_rows(it, MIRROR))))
        return Page(
            cursor=_cursor_at(applied, applied.seq), digests=tuple(catalog.run(catalog.catalog.digests).buckets),
            stamp=catalog.stamp(), has_mirrors=any(value_of(it)["state"] != "promoted" for it in mirrors),
        )

    def changes(self, cursor: Cursor) -> Page:
        """Return the next changes. Once there are no more, they add up to a state that the ledger had."""
        def read(reader: LedgerReader) -> Page:
            chunk, rows = reader.snapshot_chunk(cursor[0], is_full_transfer=True)
            is_known = int(reader.get_meta(PURGED_KEY) or 0) <= cursor[0] <= chunk.source.seq
            if not is_known or _cursor_at(chunk.source, cursor[0]) != cursor:
                return Page()
            return Page(_shown(rows), chunk.up_to < chunk.source.seq, _cursor_at(chunk.source, chunk.up_to))

        self.ledger.proposer.refresh()
        return self.ledger.raft_node.read(read)

    def scan(self, after: RowKey, with_history: bool) -> Page:
        """Return the next rows of one kind and group. Those of pins include tombstones."""
        catalog = self.catalog

        def read_pins() -> list[Row]:
            pins = catalog.catalog.bucket(PIN_GROUPS.index(after.bucket))
            rows = map(pin_row, pins if with_history else for_former_mirror(pins))
            return sorted(row for row in rows if row.row_key > after)[:PAGE_ROWS]

        if after.kind == PIN and after.bucket in PIN_GROUPS:
            rows = catalog.run(read_pins)
            self._check_catalog()
        elif after.kind in LEDGER_KINDS:
            self.ledger.proposer.refresh()
            rows = self.ledger.raft_node.read(lambda it: it.after(after, PAGE_ROWS))
        else:
            raise errors.Forbidden(f"rows of the kind {after.kind[:40]!r} are not mirrored")
        count = sum(it <= PAGE_BYTES for it in itertools.accumulate(weight(row.row_key, row.value) for row in rows))
        return Page(_shown(rows[:count]), count < len(rows) or count == PAGE_ROWS)

    def lookup(self, row_keys: Sequence[RowKey]) -> Page:
        """Return those of these ledger rows that exist."""
        self.ledger.proposer.refresh()
        return Page(_shown(self.ledger.raft_node.read(lambda it: it.rows_at(row_keys)).values()))

    def record_report(self, name: str, id: str, lag_ms: int, coverage: Coverage | None) -> None:
        """Record that the copy of the mirror with this certificate was complete `lag_ms` ago, and what it is now."""
        row_key = RowKey(FOLLOWER, "", id)
        new = Follower(name, max(0, self.clock.now_ms() - lag_ms), *coverage or ())
        row = self.ledger.raft_node.cached_rows([row_key])[row_key]
        old = row and load_record(Follower, row)
        if not old or new.complete_ms >= old.complete_ms + REPORT_STEP_MS or _coverage(new) != _coverage(old):
            self.ledger.raft_cluster.ensure_ledger()
            self.ledger.proposer.commit(Txn(((row_key, dump_record(new)),)))

    def _check_catalog(self) -> None:
        catalog = self.catalog
        if catalog.run(catalog.catalog.lacks_records):
            raise errors.Unready("the source's catalog has lost pins; see `p2pfs-cli status` there")


def _coverage(follower: Follower) -> Coverage:
    return Coverage(follower.condition, follower.only)


def _cursor_at(applied: AppliedState, seq: int) -> Cursor:
    return seq, next((start.hash for start in reversed(applied.terms) if start.seq <= seq), 0)


def _shown(rows: Iterable[Row]) -> tuple[Row, ...]:
    return tuple(without_plain_secret(row) for row in rows if row.row_key.kind in _SHOWN_KINDS)


def without_plain_secret(row: Row) -> Row:
    """Blank the secret of an access key unless it is encrypted. With an operator's own CA, none is."""
    if row.row_key.kind in KEY_KINDS and value_of(row).get("secret", "").startswith(PLAINTEXT_PREFIX):
        return row._replace(value=dump_value(value_of(row) | {"secret": ""}))
    return row
