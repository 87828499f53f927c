"""The source's side: shows rows and pins to a mirror, and remembers how far it has come."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence

from p2pfs import errors
from p2pfs.access.access_keys import PLAINTEXT_PREFIX
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.backup.ledger_merge import PIN
from p2pfs.buckets.master_keys.registry import ESCROW_KINDS
from p2pfs.buckets.rows import dump_value
from p2pfs.ledger.bulk import all_rows
from p2pfs.ledger.raft.log import AppliedState
from p2pfs.ledger.rows import MIRROR, Row, RowKey, Txn, value_of, weight
from p2pfs.ledger.storage.reader import PURGED_KEY, LedgerReader
from p2pfs.mirror.messages import PAGE_BYTES, PAGE_ROWS, Coverage, Cursor, Page
from p2pfs.mirror.records import FOLLOWER, PIN_GROUPS, Follower, dump_record, load_record
from p2pfs.mirror.source_rows import LEDGER_KINDS, pin_row
from p2pfs.node.services import Services

REPORT_STEP_MS = 60_000
"""A mirror's report is recorded once it has advanced this far, which bounds the writes that it causes."""
_SHOWN_KINDS = (PIN, *LEDGER_KINDS, *ESCROW_KINDS)
"""A mirror gets master keys only in escrow."""


def head(services: Services) -> Page:
    """Return where the ledger and the catalog are now. Raises Unready if either may lack something."""
    catalog = services.replicated_catalog
    _check_catalog(services)
    services.proposer.refresh()
    applied, mirrors = services.raft_node.read(lambda it: (it.applied, list(all_rows(it, MIRROR))))
    return Page(
        cursor=_cursor_at(applied, applied.seq), digests=tuple(catalog.run(catalog.catalog.digests).buckets),
        stamp=catalog.stamp(), has_mirrors=any(value_of(it)["state"] != "promoted" for it in mirrors),
    )


def changes(services: Services, cursor: Cursor) -> Page:
    """Return the next changes. Once there are no more, they add up to a state that the ledger had."""
    def read(reader: LedgerReader) -> Page:
        chunk, rows = reader.snapshot_chunk(cursor[0], is_full_transfer=True)
        is_known = int(reader.get_meta(PURGED_KEY) or 0) <= cursor[0] <= chunk.source.seq
        if not is_known or _cursor_at(chunk.source, cursor[0]) != cursor:
            return Page()
        return Page(_shown(rows), chunk.up_to < chunk.source.seq, _cursor_at(chunk.source, chunk.up_to))

    services.proposer.refresh()
    return services.raft_node.read(read)


def scan(services: Services, after: RowKey, with_notes: bool) -> Page:
    """Return the next rows of one kind and group. Those of pins include tombstones."""
    catalog = services.replicated_catalog

    def read_pins() -> list[Row]:
        pins = catalog.catalog.bucket(PIN_GROUPS.index(after.bucket))
        rows = (pin_row(it if with_notes else it._replace(notes=None)) for it in pins)
        return sorted(row for row in rows if row.row_key > after)[:PAGE_ROWS]

    if after.kind == PIN and after.bucket in PIN_GROUPS:
        rows = catalog.run(read_pins)
        _check_catalog(services)
    elif after.kind in LEDGER_KINDS:
        services.proposer.refresh()
        rows = services.raft_node.read(lambda it: it.after(after, PAGE_ROWS))
    else:
        raise errors.Forbidden(f"rows of the kind {after.kind[:40]!r} are not mirrored")
    count = sum(it <= PAGE_BYTES for it in itertools.accumulate(weight(row.row_key, row.value) for row in rows))
    return Page(_shown(rows[:count]), count < len(rows) or count == PAGE_ROWS)


def lookup(services: Services, row_keys: Sequence[RowKey]) -> Page:
    """Return those of these ledger rows that exist."""
    services.proposer.refresh()
    return Page(_shown(services.raft_node.read(lambda it: it.rows_at(row_keys)).values()))


def record_report(services: Services, name: str, id: str, lag_ms: int, coverage: Coverage | None) -> None:
    """Record that the copy of the mirror with this certificate was complete `lag_ms` ago, and what it is now."""
    row_key = RowKey(FOLLOWER, "", id)
    new = Follower(name, max(0, services.clock.now_ms() - lag_ms), *coverage or ())
    row = services.raft_node.cached_rows([row_key])[row_key]
    old = row and load_record(Follower, row)
    if not old or new.complete_ms >= old.complete_ms + REPORT_STEP_MS or _coverage(new) != _coverage(old):
        services.raft_cluster.ensure_ledger()
        services.proposer.commit(Txn(((row_key, dump_record(new)),)))


def _coverage(follower: Follower) -> Coverage:
    return Coverage(follower.condition, follower.only)


def _check_catalog(services: Services) -> None:
    catalog = services.replicated_catalog
    if catalog.run(catalog.catalog.lacks_records):
        raise errors.Unready("the source's catalog has lost pins; see `p2pfs-cli status` there")


def _cursor_at(applied: AppliedState, seq: int) -> Cursor:
    return seq, next((start.hash for start in reversed(applied.terms) if start.seq <= seq), 0)


def _shown(rows: Iterable[Row]) -> tuple[object, ...]:
    return tuple(without_plain_secret(row).to_wire() for row in rows if row.row_key.kind in _SHOWN_KINDS)


def without_plain_secret(row: Row) -> Row:
    """Blank the secret of an access key unless it is encrypted. With an operator's own CA, none is."""
    if row.row_key.kind in KEY_KINDS and value_of(row).get("secret", "").startswith(PLAINTEXT_PREFIX):
        return row._replace(value=dump_value(value_of(row) | {"secret": ""}))
    return row
