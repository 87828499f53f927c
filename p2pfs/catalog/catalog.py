"""Stores the catalog of all pins in one SQLite file, which one process owns.

The database uses WAL mode with synchronous=FULL, so whatever `merge` returned survives a power loss. The file is locked
while it is open. A damaged file is quarantined and replaced by an empty one, which is refilled from the journal
(`catalog_dump.py`) and from other nodes.

Calls block, and only one native thread may use a catalog at a time.
"""

# ruff: noqa: S608  SQL is built only from constants; every value is bound.
import collections
import functools
import logging
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.catalog.catalog_dump import CatalogJournal, current_state, read_snapshot
from p2pfs.catalog.pin_columns import COLUMNS, PLACEHOLDERS, row_of
from p2pfs.catalog.pins import PARTITIONS, Pin, is_purgeable, partition_of, record_digest, supersedes
from p2pfs.catalog.protection import Protection
from p2pfs.catalog.reader import salvage
from p2pfs.catalog.reserved_space import release_unused, with_reserve
from p2pfs.catalog.schema import NEWEST_STAMP_KEY, mark_loaded, open_database, quarantine
from p2pfs.catalog.search import PinSearch
from p2pfs.catalog.verbs import Digests
from p2pfs.cluster.hlc import ms_of, stamp_of
from p2pfs.disks.datadir import disk_errors
from p2pfs.disks.device_reads import DatabaseEvictor

log = logging.getLogger(__name__)

MERGE_BATCH = 10_000
"""Records per transaction. A longer merge is split, which is equally durable and buffers less."""
LOAD_CACHE_KIB = 32 * 1024
"""SQLite's page cache during `load`. A page that does not fit is written to the WAL several times."""
MAX_IDLE_WAL_BYTES = 16 * 1024 * 1024
"""The WAL shrinks to this size when it is reused after a `load`."""
_INTO_PINS = f"INTO pins ({COLUMNS}) VALUES ({PLACEHOLDERS})"
_DROP_MAP = "INSERT INTO dropped_maps VALUES (?1, ?2) ON CONFLICT (cid) DO UPDATE SET at_ms = ?2 WHERE at_ms < ?2"
_SET_META = "INSERT OR REPLACE INTO meta VALUES (?, ?)"
MAX_RECORDS = 2_000_000
"""The default limit on the number of records."""
PAGE = 1000
"""Records per step of a journal rewrite."""
INCOMPLETE_KEY = "anew"
"""The metadata key that is `yes` if the catalog has lost records. Read it through `lacks_records`."""
SYNCED_PREFIX = "compared."
"""A metadata key prefix, followed by a member id: when the catalog was last in sync with that member's."""
_PURGED_KEY = "purged_until"
_HISTORY_KEY = "has_history"
ACCEPT_LOSS = "catalog.accept-loss"
"""A file that the operator creates next to the catalog, so that the next start gives up on lost records."""
MAX_CHECKED_AT_START = 50_000
"""Checking more records would delay startup by seconds, so the node's first audit checks a larger catalog."""
_MIN_LINES = 1000
"""A journal is not compacted to save fewer lines than this."""


class RecordCounts(NamedTuple):
    """The number of records in the catalog."""

    live: int
    removed: int
    """Tombstones."""


class Catalog(PinSearch):
    """The catalog at `path`, created if it does not exist.

    Raises Refused if another process has the file open, or if another program or a newer p2pfs wrote it. Raises NoSpace
    if it cannot be created.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.quarantined: Path | None = None
        """Where a damaged database was moved. If set, the node should run anti-entropy and alert the operator."""
        self.is_new = False
        """The database was missing or damaged, and `attach_journal` has not yet marked it as refilled."""
        self.max_records = MAX_RECORDS
        """At this size, records with new keys are dropped. Existing ones can still change, so `rm` works."""
        self.dropped_records = 0
        """The number of records dropped because of `max_records` since startup."""
        self.has_history = False
        """Whether it has ever had a record that 0.10.0 refuses. Any thread may read it."""
        self._newest_stamp = 0
        self._replaced: collections.deque[Pin] = collections.deque(maxlen=PAGE)
        self._journal: CatalogJournal | None = None
        self._evictor = DatabaseEvictor(path)
        self._is_filling = False
        """`rebuild` has replaced the damaged file but has not yet been able to fill the new one."""
        self._damaged_fingerprint = 0
        """The fingerprint of the catalog before it was replaced."""
        self._open()

    def _open(self) -> None:
        try:
            self._connect()
        except errors.Corrupt as damage:
            self._replace(damage)

    def _replace(self, damage: errors.Corrupt) -> None:
        self.quarantined = quarantine(self.path)
        log.error("the catalog is damaged (%s): moved to %s, starting empty", damage, self.quarantined)
        self._connect()
        self.is_damaged = False

    def _connect(self) -> None:
        self._db, self.is_new = open_database(self.path)
        try:
            self._digests, self._counts = self._scan()
            # Read these now, because a node needs them before it is able to handle damage.
            self._newest_stamp = int(self.get_meta(NEWEST_STAMP_KEY) or 0)
            self.has_history = self.get_meta(_HISTORY_KEY) == "yes"
            self.get_meta_prefix("")
            if sum(self._counts) <= MAX_CHECKED_AT_START:
                for _ in super().check():
                    pass
            self._purged_ms = int(self.get_meta(_PURGED_KEY) or 0)
            self._is_incomplete = self.get_meta(INCOMPLETE_KEY) == "yes"
        except BaseException:
            self._db.close()
            raise

    def _scan(self) -> tuple[list[int], list[int]]:
        digests, records = [0] * PARTITIONS, 0
        with self._errors():
            for bucket, digest in self._db.execute("SELECT bucket, digest FROM pins"):
                if type(bucket) is not int or not 0 <= bucket < PARTITIONS or type(digest) is not bytes:
                    raise self._damage("a record has no valid bucket or digest")
                digests[bucket] ^= int.from_bytes(digest[:16], "big")
                records += 1
            removed = self._db.execute("SELECT count(*) FROM pins WHERE removed").fetchone()[0]
        return digests, [records - removed, removed]

    def close(self) -> None:
        """Update the journal, checkpoint the WAL and close both files. Raises NoSpace, but closes regardless."""
        try:
            if self._journal is not None and not self.is_damaged:
                self.compact_journal()
                self._journal.sync()
        finally:
            if self._journal is not None:
                self._journal.close()
            self._db.close()
            self._evictor.close()

    def rebuild(self) -> None:
        """Quarantine a database that a query found damaged, and rebuild it from the journal. Raises NoSpace.

        Records missing from the journal must come from other nodes, as after a restart. After a failure the catalog
        stays marked as damaged and the next call resumes, so that an empty catalog is never mistaken for a complete
        one.
        """
        self._db.close()
        self._evictor.close()
        self.is_damaged = True
        if not self._is_filling and not self.is_new:
            self._damaged_fingerprint = self._fingerprint()
        if not self._is_filling and self.path.exists():
            self.quarantined = quarantine(self.path)
            log.error("the catalog is damaged: moved to %s, starting empty", self.quarantined)
        self._is_filling = True
        self._open()
        self.is_damaged = False
        journal, self._journal = self._journal, None  # do not append replayed records to the journal
        try:
            self._fill(journal)
        except BaseException:
            self._is_filling = not self.is_damaged  # if the new file is damaged too, it must also be replaced
            self._journal, self.is_damaged = journal, True
            raise
        self._is_filling = False

    def _fill(self, journal: CatalogJournal | None) -> None:
        # Mark the catalog as incomplete first. If the node is killed midway, live blocks would look unreferenced.
        self.set_meta(INCOMPLETE_KEY, "yes")
        if journal is None:
            return
        journal.close()
        is_complete = False
        if journal.path.exists():
            was_current = current_state(journal.path, self._damaged_fingerprint) is not None
            restored, is_complete = self.read_snapshot(journal.path)
            log.warning("the catalog was rebuilt from %s: %d records", journal.path, restored)
            is_complete = is_complete and (was_current or self._total_digest() == self._damaged_fingerprint)
        is_complete = not self._salvage() and is_complete
        self.attach_journal(journal.path)
        if is_complete:
            self.set_meta(INCOMPLETE_KEY, "no")

    def _salvage(self) -> int:
        """Merge the intact records of the damaged file, after the journal. Return how many the journal missed."""
        salvaged = len(self.merge(salvage(self.quarantined))) if self.quarantined else 0
        if salvaged:
            log.warning(
                "%d records missing from the catalog's journal were salvaged from %s", salvaged, self.quarantined
            )
            self.record_loss()  # the journal may be missing the damaged records too
        return salvaged

    def lacks_records(self) -> bool:
        """Return whether records were lost or a new file is still unfilled, so unreferenced blocks may be live."""
        return self.is_new or self._is_incomplete

    def set_meta(self, key: str, value: str) -> None:
        """Durably set a metadata value. Raises NoSpace."""
        super().set_meta(key, value)
        if key == INCOMPLETE_KEY and self._is_incomplete != (value == "yes"):
            self._is_incomplete = value == "yes"
            if self._journal is not None:
                self._journal.invalidate()  # the journal's header stores this value too

    def check(self) -> Iterator[int]:
        """Verify the database as `CatalogReader.check` does, and then the journal, which `compact_journal` repairs."""
        self._evictor.evict()
        yield from super().check()
        if self._journal is not None:
            yield from self._journal.check()

    # --- pins ---------------------------------------------------------------------------------------

    def merge(self, pins: Iterable[Pin]) -> list[Pin]:
        """Durably store the records that are newer than the local ones, and return them. Raises NoSpace.

        A purged tombstone is accepted again only if it replaces a live record. A full catalog accepts no new keys.
        """
        changed: list[Pin] = []
        batch: list[Pin] = []
        for pin in pins:
            batch.append(pin)
            if len(batch) == MERGE_BATCH:
                changed += self._merge(batch, self._merge_one)
                batch = []
        return changed + (self._merge(batch, self._merge_one) if batch else [])

    def load(self, pins: list[Pin]) -> list[Pin]:
        """Like `merge`, in one transaction, and faster for thousands of records whose keys are mostly new."""
        with self._errors():
            cache_size = self._db.execute("PRAGMA cache_size").fetchone()[0]
            self._db.execute(f"PRAGMA journal_size_limit = {MAX_IDLE_WAL_BYTES}")
            self._db.execute(f"PRAGMA cache_size = -{LOAD_CACHE_KIB}")
            try:
                return self._merge(pins, self._insert_one)
            finally:
                self._db.execute(f"PRAGMA cache_size = {cache_size}")

    def _insert_one(self, pin: Pin, digests: list[int], counts: list[int]) -> bool:
        """Like `_merge_one`, but without a lookup if the key is new."""
        if sum(counts) < self.max_records and not is_purgeable(pin, self._purged_ms):
            bucket, digest = partition_of(pin.key), record_digest(pin)
            row = row_of(pin, bucket, digest)
            if self._db.execute(f"INSERT OR IGNORE {_INTO_PINS}", row).rowcount:
                digests[bucket] ^= digest
                counts[pin.removed] += 1
                return True
        return self._merge_one(pin, digests, counts)

    def _merge(self, pins: list[Pin], merge_one: Callable[[Pin, list[int], list[int]], bool]) -> list[Pin]:
        def commit() -> list[Pin]:
            digests, counts = list(self._digests), list(self._counts)
            with self._transaction():
                changed = [pin for pin in pins if merge_one(pin, digests, counts)]
                newest_stamp = max((pin.stamp for pin in changed), default=0)
                if newest_stamp > self._newest_stamp:
                    self._db.execute(_SET_META, (NEWEST_STAMP_KEY, str(newest_stamp)))
                has_history = self.has_history or any(pin.history for pin in changed)
                if has_history and not self.has_history:
                    self._db.execute(_SET_META, (_HISTORY_KEY, "yes"))
            self._digests, self._counts, self.has_history = digests, counts, has_history
            self._newest_stamp = max(self._newest_stamp, newest_stamp)
            return changed

        changed = with_reserve(self.path, commit) if any(pin.removed for pin in pins) else commit()
        if changed and self._journal is not None:
            self._journal.append(changed)
        return changed

    def _merge_one(self, pin: Pin, digests: list[int], counts: list[int]) -> bool:
        old = self.record(pin.key)
        if old is not None and not supersedes(pin, old):
            self._keep_dropped_map(pin, old)  # other members may have taken it first
            return False
        if old is None and is_purgeable(pin, self._purged_ms):
            return False
        if old is None and sum(counts) >= self.max_records:
            self.dropped_records += 1
            return False
        bucket, digest = partition_of(pin.key), record_digest(pin)
        digests[bucket] ^= digest ^ (record_digest(old) if old else 0)
        if old:
            counts[old.removed] -= 1
            if not old.removed and Protection.of(pin).frees_blocks_of(Protection.of(old)):
                self._replaced.append(old)
            self._keep_dropped_map(old, pin)
        counts[pin.removed] += 1
        self._db.execute(f"INSERT OR REPLACE {_INTO_PINS}", row_of(pin, bucket, digest))
        return True

    def _keep_dropped_map(self, old: Pin, new: Pin) -> None:
        """A live leaf may have no copies but the stripes of a map that no record names any more."""
        if (stripe_map := old.coding and old.coding.map) and stripe_map != Protection.of(new).map:
            at_ms = old.removed_ms if old.removed else ms_of(new.stamp)
            self._db.execute(_DROP_MAP, (str(stripe_map), at_ms))

    def purge_dropped_maps(self, cids: Iterable[str], until_ms: int) -> None:
        """Forget those of these stripe maps that were last dropped before `until_ms`."""
        rows = [(it, until_ms) for it in cids]
        with self._transaction():
            self._db.executemany("DELETE FROM dropped_maps WHERE cid = ? AND at_ms < ?", rows)

    def take_replaced(self) -> list[Pin]:
        """Return the last live records that merges have replaced, if that may free blocks. Any thread may call this."""
        return [self._replaced.popleft() for _ in range(len(self._replaced))]

    def expire(self, now_ms: int) -> list[Pin]:
        """Turn a batch of expired pins into tombstones. Return the changed pins, or an empty list when done.

        Pins that expired only because the clock was ahead become live again. The anti-entropy digests do not change.
        """
        due = self._select("removed = 0 AND expires IS NOT NULL AND expires <= ? LIMIT ?", now_ms, PAGE)
        not_due = self._select("removed = 1 AND expires IS NOT NULL AND expires > ? LIMIT ?", now_ms, PAGE)
        changed = [pin.as_of(now_ms) for pin in due + not_due]
        if changed:
            with self._transaction():
                self._db.executemany(
                    "UPDATE pins SET removed = ? WHERE cid = ? AND name = ? AND serial = ?",
                    [(pin.removed, pin.cid.encode(), pin.name, pin.serial) for pin in changed],
                )
            for pin in changed:
                self._counts[not pin.removed] -= 1
                self._counts[pin.removed] += 1
        return changed

    def has_expiring(self) -> bool:
        """Return whether any record has an expiry, so that the time alone can change it."""
        return any(self._select("removed = ? AND expires IS NOT NULL LIMIT 1", removed) for removed in (0, 1))

    def purge(self, until_ms: int) -> int:
        """Durably delete the tombstones older than `until_ms`, reject them in future, and return the count deleted."""
        digests, purged = list(self._digests), 0
        purged_ms = max(until_ms, self._purged_ms)  # a larger previous value came from a clock that was ahead
        with self._transaction():
            where, args = "removed AND stamp < ? AND (expires IS NULL OR expires < ?)", (stamp_of(until_ms), until_ms)
            for pin in self._iterate(where, *args):
                digests[partition_of(pin.key)] ^= record_digest(pin)
                purged += 1
            self._db.execute(f"DELETE FROM pins WHERE {where}", args)
            self._db.execute(_SET_META, (_PURGED_KEY, str(purged_ms)))
        self._digests, self._purged_ms = digests, purged_ms
        self._counts[True] -= purged
        if purged and self._journal is not None:
            self._journal.invalidate()
        return purged

    def shrink(self) -> bool:
        """Give some unused pages back to the file system. Returns whether to call this again."""
        with self._errors():
            return release_unused(self._db, self.path)

    def digests(self) -> Digests:
        """Return the digests for anti-entropy, from memory."""
        return Digests(list(self._digests), self._purged_ms)

    def newest_stamp(self) -> int:
        """Return the largest stamp that any record has had, from memory. The node's clock resumes from it."""
        return self._newest_stamp

    def counts(self) -> RecordCounts:
        """Return the record counts, from memory."""
        return RecordCounts(*self._counts)

    @property
    def is_full(self) -> bool:
        """Whether the records of new versions are dropped."""
        return sum(self._counts) >= self.max_records

    # --- the journal --------------------------------------------------------------------------------

    def attach_journal(self, path: Path) -> None:
        """Append all future merges to the journal at `path`, which must have been replayed already. Raises NoSpace.

        The file is reused if its header has the catalog's fingerprint. Otherwise `compact_journal` rewrites it.
        """
        if self.is_new:
            with self._errors():
                mark_loaded(self._db)
            self.is_new = False
        self._journal = CatalogJournal(path, self._fingerprint)

    def _total_digest(self) -> int:
        return functools.reduce(operator.xor, self._digests)

    def _fingerprint(self) -> int:
        """Return a value that changes with every record, and when records are found to be lost."""
        return self._total_digest() ^ self._is_incomplete

    @property
    def is_journal_behind(self) -> bool:
        """Whether the journal may lack records until its next rewrite. Any thread may ask."""
        return (journal := self._journal) is None or not journal.is_current

    def compact_journal(self) -> None:
        """Rewrite the journal if it is out of date or consists mostly of obsolete lines. Raises NoSpace."""
        for _ in self.compaction_steps():
            pass

    def compaction_steps(self) -> Iterator[int]:
        """Run `compact_journal` in steps of about 15 ms, each yielding a positive number. Other calls may interleave.

        A rewrite takes 1.5 s for 100,000 records, but is due only after as many appended lines, so the amortized cost
        per record is constant.
        """
        journal = self._journal
        if journal is None or self.is_damaged:
            return
        records = sum(self._counts)
        if not journal.is_current or journal.lines > 2 * records + _MIN_LINES:
            meta_items = self._select_meta(
                "key IN (?, ?) OR key GLOB ?", INCOMPLETE_KEY, _PURGED_KEY, f"{SYNCED_PREFIX}*"
            )
            yield from journal.rewrite(self._pages(), records, meta_items)

    def _pages(self) -> Iterator[list[Pin]]:
        """Yield all records in pages. A record that changes meanwhile may appear in its old state."""
        last = None
        while page := self.records_after(last, PAGE):
            yield page
            last = page[-1]

    def read_snapshot(self, path: Path) -> tuple[int, bool]:
        """Merge whatever is readable of a snapshot and its journal. Raises NotFound, NoSpace.

        Returns the number of records that changed the catalog, and whether the file is complete. If it is incomplete
        and the database needed it, the catalog is marked as missing records, and a file with lost lines is quarantined.
        """
        problems: list[str] = []
        meta: dict[str, str] = {}
        is_needed, dropped_records = self.lacks_records(), self.dropped_records
        try:
            changed = len(self.merge(self._not_purged(read_snapshot(path, problems.append, meta.update), meta)))
        except errors.Malformed as error:
            problems.append(str(error))
            changed = 0
        problems += [f"the catalog is full with {self.max_records} records"] * (self.dropped_records - dropped_records)
        is_complete = not problems and meta.get(INCOMPLETE_KEY) != "yes"
        if is_complete:
            if is_needed:
                self._import_meta(meta)
        elif is_needed or changed or self.dropped_records != dropped_records:
            self.record_loss()
            if problems:
                moved = quarantine(path)
                log.error(
                    "%d lines of the catalog's journal are lost, it is now %s: %s", len(problems), moved, problems[0]
                )
        elif problems:
            log.warning("the catalog's journal is rewritten from the database: %s", problems[0])
        return changed, is_complete

    def _not_purged(self, pins: Iterable[Pin], meta: Mapping[str, str]) -> Iterator[Pin]:
        """Skip pins from a journal that predates the last purge if their tombstones may have been purged."""
        for pin in pins:
            is_older = _parse_ms(meta.get(_PURGED_KEY, "")) < self._purged_ms
            if not (is_older and ms_of(pin.stamp) < self._purged_ms) or self.lacks_records():
                yield pin

    def refill(self, path: Path) -> int | None:
        """Merge the journal at startup unless it matches the database, which may be new or an older copy.

        Returns the number of records that changed the catalog, or None if the journal is absent or was not needed. If a
        complete journal adds records to an incomplete catalog, it is taken to be a restored copy of what was lost, and
        the catalog counts as complete again. Raises NoSpace.
        """
        try:
            restored = self._replay_journal(path)
        except errors.Corrupt as damage:
            self._db.close()
            self._replace(damage)
            restored = self._replay_journal(path)
        self._salvage()
        self._accept_loss()
        return restored

    def _replay_journal(self, path: Path) -> int | None:
        if not path.exists() or (not self.is_new and current_state(path, self._fingerprint())):
            return None
        changed, is_complete = self.read_snapshot(path)
        if changed and is_complete and self._is_incomplete:
            self.set_meta(INCOMPLETE_KEY, "no")
        return changed if changed or self.lacks_records() else None

    def _accept_loss(self) -> None:
        marker = self.path.with_name(ACCEPT_LOSS)
        if not marker.exists():
            return
        with disk_errors(f"cannot remove {marker}"):
            marker.unlink()  # first, so that it cannot apply to a later loss
        if self._is_incomplete and not self.is_new:
            log.warning("%s was found: pins that the catalog has lost are given up, and their blocks collected", marker)
            self.set_meta(INCOMPLETE_KEY, "no")

    def save_sync_times(self, until_ms: Mapping[str, int], quarantined: Path | None) -> None:
        """Save the times of the last sync with other members, by COMPARED key, unless the catalog was since rebuilt.

        `quarantined` is the value that `quarantined` had when the times were observed.
        """
        if self.quarantined == quarantined:
            self.update_meta({key: str(ms) for key, ms in until_ms.items()})
            if 0 in until_ms.values() and self._journal is not None:
                self._journal.invalidate()  # a rebuild would take the dropped time from its header

    def record_loss(self) -> None:
        """Record a loss and reset the sync and purge times, because an absent record no longer implies a removal."""
        self.set_meta(INCOMPLETE_KEY, "yes")
        with self._transaction():
            self._db.execute("DELETE FROM meta WHERE key = ? OR key GLOB ?", (_PURGED_KEY, f"{SYNCED_PREFIX}*"))
        self._purged_ms = 0

    def _import_meta(self, meta: dict[str, str]) -> None:
        meta_items = [
            (key, ms)
            for key, ms in meta.items()
            if (key == _PURGED_KEY or key.startswith(SYNCED_PREFIX)) and (ms == "0" or _parse_ms(ms))
        ]
        with self._transaction():
            self._db.executemany("INSERT OR IGNORE INTO meta VALUES (?, ?)", meta_items)
        self._purged_ms = int(self.get_meta(_PURGED_KEY) or 0)


def _parse_ms(text: str) -> int:
    """Parse a millisecond value from the journal's header. Return 0 if it is invalid."""
    return int(text) if text.isdigit() and len(text) < 16 else 0
