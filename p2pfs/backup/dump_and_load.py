"""Handles DUMP and LOAD, which export and import the metadata. The client transfers the blocks."""

import itertools
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from p2pfs import errors
from p2pfs.access.access_keys import with_last_use
from p2pfs.access.key_format import KEY_KINDS
from p2pfs.backup import verbs
from p2pfs.buckets.master_keys.master_keys import MasterKeys
from p2pfs.catalog import pin_versions
from p2pfs.catalog.anti_entropy import AntiEntropy
from p2pfs.catalog.freshness import Freshness
from p2pfs.catalog.pins import Pin
from p2pfs.catalog.replicated_catalog import ReplicatedCatalog
from p2pfs.cluster.cluster_view import Cluster
from p2pfs.config import Config
from p2pfs.disks.local_store import LocalStore
from p2pfs.ledger.bulk import frozen_ledger
from p2pfs.ledger.replicated_ledger import ReplicatedLedger
from p2pfs.ledger.rows import MIN_VERSION, Row, RowKey
from p2pfs.ledger.storage import ledger_dump
from p2pfs.ledger.storage.reader import LedgerReader
from p2pfs.net.handler_session import Session, handles
from p2pfs.protocol import wire
from p2pfs.restore import ledger_merge
from p2pfs.restore.ledger_merge import MAX_LOAD_ROWS
from p2pfs.restore.pin_rows import PIN, pin_row
from p2pfs.restore.pins import PAGE, PinRestorer
from p2pfs.restore.rows import RestoreItem, Restorer, RowRestores
from p2pfs.restore.verbs import LOAD, Loaded, LoadRequest


@dataclass
class DumpHandlers:
    """Exports and imports rows and pins."""

    config: Callable[[], Config]
    local: LocalStore
    cluster: Cluster
    anti_entropy: AntiEntropy
    freshness: Freshness
    ledger: ReplicatedLedger
    master_keys: MasterKeys
    catalog: ReplicatedCatalog
    row_restores: RowRestores
    pin_restorer: PinRestorer

    @handles(verbs.DUMP)
    def dump(self, session: Session, request: None) -> None:
        """Stream a snapshot of the ledger's EXPORTED_KINDS, and the pins, as `ledger.storage.ledger_dump` says."""
        header = {"source": "export", "pins": "yes", "created": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())}
        header["members"] = " ".join(it.id for it in self.cluster.members())
        try:
            self.ledger.proposer.sync()
            self.ledger.proposer.refresh()
            self._require_all_pins()
        except (errors.Unreachable, errors.Unavailable) as error:  # export what this node has
            header["warning"] = str(error)
        if gap := self.ledger.gap_reason:
            header["gap"] = gap
        session.part(ledger_dump.header_line(**header))
        digest = 0
        with frozen_ledger(self.ledger.raft_node, self.local, allow_incomplete="warning" in header) as reader:
            for page in itertools.chain(self._pages(reader), ([*map(pin_row, it)] for it in self.live_pins())):
                digest += sum(map(ledger_dump.row_checksum, page))
                lines = b"".join(map(ledger_dump.row_line, page))
                for start in range(0, len(lines), wire.MAX_PART):
                    session.part(lines[start : start + wire.MAX_PART])
            seq = self.local.run(lambda: reader.applied.seq)
        session.part(ledger_dump.checkpoint_line(ledger_dump.DumpCheckpoint(seq, digest & ledger_dump.DIGEST_MASK)))

    def _require_all_pins(self) -> None:
        catalog = self.catalog
        self.anti_entropy.catch_up()
        if unheard := self.freshness.missing_witnesses():
            raise errors.Unavailable(f"{self.cluster.names(unheard)} may have other pins, and cannot be asked")
        if catalog.run(catalog.catalog.lacks_records):
            raise errors.Unavailable("the catalog may have lost pins; see `p2pfs-cli status`")

    def _pages(self, reader: LedgerReader) -> Iterator[list[Row]]:
        for (kind, bucket), usage in self.local.run(reader.usage_by_bucket).items():
            if kind not in ledger_merge.EXPORTED_KINDS:
                continue
            cursor, count = RowKey(kind, bucket, "", MIN_VERSION), 0
            while page := self.local.run(reader.after, cursor, ledger_merge.PAGE_ROWS):
                yield self.local.run(with_last_use, reader, page) if kind in KEY_KINDS else page
                cursor, count = page[-1].row_key, count + len(page)
            if count != usage.rows:
                raise errors.Corrupt(
                    f"this node's ledger has {count} of the {usage.rows} {kind} rows of {bucket!r}; ask another node"
                )

    @handles(LOAD)
    def load(self, session: Session, request: LoadRequest) -> Loaded:
        """Merge rows from a backup into the ledger, or pins into the catalog, and return the outcome for each row."""
        rows, (_, history, force, is_partial) = parse_rows(request.rows), request
        self.ledger.prepare_import()
        self.master_keys.keep_foreign(rows)
        items = [RestoreItem(row) for row in rows]
        if all(it.row_key.kind == PIN for it in rows):
            self.pin_restorer.restore_pins(session, items, is_partial)
        else:
            Restorer(
                self.row_restores, session, ledger_merge.MergePolicy(force, force), history
            ).apply(items, is_partial)
        return Loaded([item.result() for item in items])

    def live_pins(self) -> Iterator[list[Pin]]:
        """Yield all pins. The versions of a name are read at one moment, so that `--keep` cannot hide them all."""
        def read_names(start: str) -> list[Pin]:
            pins: list[Pin] = []
            for name in dict.fromkeys(catalog.catalog.names_from(start, PAGE)):
                page = catalog.catalog.named(name, None, PAGE)
                while page:
                    pins += page
                    page = catalog.catalog.named(name, page[-1], PAGE) if len(page) == PAGE else []
            return pins

        catalog, start = self.catalog, ""
        unnamed = pin_versions.live(catalog, "")
        while pins := list(itertools.islice(unnamed, PAGE)):
            yield pins
        while pins := catalog.run(read_names, start):
            yield pins
            start = pins[-1].name + "\0"


def parse_rows(raw_rows: list[Any]) -> list[Row]:
    """Check the rows of a LOAD. Raises ProtocolError, Malformed."""
    if len(raw_rows) > MAX_LOAD_ROWS:
        raise errors.TooBig(f"LOAD has {len(raw_rows)} rows, at most {MAX_LOAD_ROWS}")
    rows = list(map(Row.from_wire, raw_rows))
    for row in rows:
        ledger_merge.parse_value(row)
        if ledger_merge.is_transient(row.row_key.kind):
            raise errors.ProtocolError(f"rows of the kind {row.row_key.kind[:40]!r} are not imported")
    return rows
