"""Handles DUMP and LOAD, which export and import the metadata, and KIT. The client transfers the blocks."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

from p2pfs import errors
from p2pfs.access.access_keys import with_last_use
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.backup import ledger_merge
from p2pfs.backup.ledger_merge import MAX_LOAD_ROWS, PIN
from p2pfs.buckets.master_keys.master_key_status import exportable_keys
from p2pfs.ledger.bulk import frozen_ledger
from p2pfs.ledger.rows import MIN_VERSION, Row, RowKey
from p2pfs.ledger.storage import ledger_dump
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.mirror.source_rows import pin_row
from p2pfs.net.handler_session import Session
from p2pfs.node.handlers.requests import DisplacedHistory
from p2pfs.node.recovery.recovery_kit import make_kit, note_saved
from p2pfs.node.recovery.restore_pins import live_pins, restore_pins
from p2pfs.node.recovery.restore_rows import RestoreItem, Restorer
from p2pfs.node.services import Services
from p2pfs.protocol import wire
from p2pfs.protocol.verbs import MAX_PART
from p2pfs.protocol.wire import Line

log = logging.getLogger(__name__)


class _Load(NamedTuple):
    rows: list[Any]
    displaced: DisplacedHistory
    force: bool = False
    partial: bool = True


class _Kit(NamedTuple):
    do: Literal["make", "saved"]
    contents: tuple[str, ...] = ()


def dump(services: Services, session: Session, line: Line) -> None:
    """DUMP: stream a snapshot of the ledger's EXPORTED_KINDS, and the pins, as `ledger.storage.ledger_dump` says."""
    header = {"source": "export", "pins": "yes", "created": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
    header["members"] = " ".join(it.id for it in services.cluster.members())
    try:
        services.proposer.sync()
        services.proposer.refresh()
        _require_all_pins(services)
    except (errors.Unreachable, errors.Unavailable) as error:  # export what this node has
        header["warning"] = str(error)
    if gap := services.ledger.gap_reason:
        header["gap"] = gap
    session.part(ledger_dump.header_line(**header))
    digest = 0
    with frozen_ledger(services.raft_node, services.local, allow_incomplete="warning" in header) as reader:
        for page in itertools.chain(_pages(services, reader), ([*map(pin_row, it)] for it in live_pins(services))):
            digest += sum(map(ledger_dump.row_checksum, page))
            lines = b"".join(map(ledger_dump.row_line, page))
            for start in range(0, len(lines), wire.MAX_PART):
                session.part(lines[start : start + wire.MAX_PART])
        seq = services.local.run(lambda: reader.applied.seq)
    session.part(ledger_dump.checkpoint_line(ledger_dump.DumpCheckpoint(seq, digest & ledger_dump.DIGEST_MASK)))
    session.reply()


def _require_all_pins(services: Services) -> None:
    catalog = services.replicated_catalog
    services.anti_entropy.catch_up()
    if unheard := services.anti_entropy.missing_witnesses(services.config.cluster.write_quorum):
        raise errors.Unavailable(f"{services.cluster.names(unheard)} may have other pins, and cannot be asked")
    if catalog.run(catalog.catalog.lacks_records):
        raise errors.Unavailable("the catalog may have lost pins; see `p2pfs-cli status`")


def _pages(services: Services, reader: LedgerReader) -> Iterator[list[Row]]:
    for (kind, bucket), usage in services.local.run(reader.usage_by_bucket).items():
        if kind not in ledger_merge.EXPORTED_KINDS:
            continue
        cursor, count = RowKey(kind, bucket, "", MIN_VERSION), 0
        while page := services.local.run(reader.after, cursor, ledger_merge.PAGE_ROWS):
            yield services.local.run(with_last_use, reader, page) if kind in KEY_KINDS else page
            cursor, count = page[-1].row_key, count + len(page)
        if count != usage.rows:
            raise errors.Corrupt(
                f"this node's ledger has {count} of the {usage.rows} {kind} rows of {bucket!r}; ask another node"
            )


def load(services: Services, session: Session, line: Line) -> None:
    """LOAD: merge rows from a backup into the ledger, or pins into the catalog, and return the outcome for each row."""
    rows, history, force, is_partial = parse_load(session.body())
    services.ledger.prepare_import()
    services.master_keys.keep_foreign(rows)
    items = [RestoreItem(row) for row in rows]
    if all(it.row_key.kind == PIN for it in rows):
        restore_pins(services, session, items, is_partial)
    else:
        Restorer(services, session, ledger_merge.MergePolicy(force, force), history).apply(items, is_partial)
    session.reply(wire.dump_json({"rows": [item.result() for item in items]}))


def parse_load(body: bytes) -> tuple[list[Row], str, bool, bool]:
    """Return `rows`, `displaced`, `force` and `partial` from a LOAD body. Raises ProtocolError, Malformed."""
    raw_rows, history, force, is_partial = wire.decode_body(_Load, body)
    if len(raw_rows) > MAX_LOAD_ROWS:
        raise errors.TooBig(f"LOAD has {len(raw_rows)} rows, at most {MAX_LOAD_ROWS}")
    rows = list(map(Row.from_wire, raw_rows))
    for row in rows:
        ledger_merge.parse_value(row)
        if ledger_merge.is_transient(row.row_key.kind):
            raise errors.ProtocolError(f"rows of the kind {row.row_key.kind[:40]!r} are not imported")
    return rows, history, force, is_partial


def handle_kit(services: Services, session: Session, line: Line) -> None:
    """KIT: send the kit in parts, or note that the client has saved it."""
    request = wire.decode_body(_Kit, session.body())
    if request.do == "make":
        keys, missing = exportable_keys(services.master_keys)
        data = make_kit(services, keys).encode()
        log.info("giving out the recovery kit")
        for start in range(0, len(data), MAX_PART):
            session.part(data[start : start + MAX_PART])
        session.reply(wire.dump_json({"missing": missing}))
    else:
        note_saved(services, set(request.contents))
        session.reply(b"{}")
