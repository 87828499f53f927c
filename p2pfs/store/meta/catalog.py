"""The catalog on disk: all pins, in one SQLite file that belongs to one process.

WAL with synchronous=FULL: what `merge` returned survives a power loss. The file is locked as long as it is
open. A damaged one is moved to quarantine and begun anew, for the journal beside it (`store.meta.catalog_dump`) and the other
nodes can fill it again.

Blocking, plain Python, for one native thread at a time.
"""

# ruff: noqa: S608  SQL is put together from constants of this file only; every value is bound.
from __future__ import annotations

import functools
import logging
import operator
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.meta.hlc import ms_of, stamp_of
from p2pfs.core.meta.pins import BUCKETS, Pin, bucket_of, is_past, newer, record_digest
from p2pfs.store.datadir import disk_error
from p2pfs.store.meta.catalog_dump import CatalogJournal, current_state, read_snapshot
from p2pfs.store.meta.catalog_reader import COLUMNS, CatalogReader, salvage
from p2pfs.store.meta.catalog_schema import has_begun, open_database, quarantine

log = logging.getLogger(__name__)

MERGE_BATCH = 10_000
"""Records of one transaction; a longer merge is as durable, and holds less at once."""
MAX_RECORDS = 2_000_000
"""Records that a catalog takes when nothing else is said."""
PAGE = 1000
"""Records of one step of writing the journal anew."""
ANEW = "anew"
"""Key: `yes` when the catalog lost records; to be asked by `lacks_records`."""
COMPARED = "compared."
"""Key, with a member's id: when the catalog was last equal to that member's."""
_PURGED = "purged_until"
ACCEPT_LOSS = "catalog.accept-loss"
"""A file that the operator creates beside the catalog: at the next start, records that are lost are given up."""
MAX_CHECKED_AT_START = 50_000
"""A catalog with more records would delay the start by seconds: the node's first audit checks it."""
_MIN_LINES = 1000
"""A journal is not rewritten for less."""


class Counts(NamedTuple):
    """Records in the catalog."""

    live: int
    removed: int
    """Tombstones."""


class Digests(NamedTuple):
    """What two nodes compare."""

    buckets: list[int]
    """For each bucket the XOR of its records' digests."""
    purged_ms: int
    """Tombstones from before this time are gone (milliseconds since 1970); 0: none ever went."""


class Catalog(CatalogReader):
    """The catalog in `path`, made when there is none.

    Raises Refused when another process has it open, when it is another program's, or when a later p2pfs wrote
    it; NoSpace when it cannot be made.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.quarantined: Path | None = None
        """Where the damaged file went that was found here; the node should then sync, and tell the operator."""
        self.is_new = False
        """There was none, or only a damaged one, and nobody said (`keep_journal`) that it was filled again."""
        self.max_records = MAX_RECORDS
        """More records of new roots or names are left out; those that are here may change, so that `rm` goes on."""
        self.left_out = 0
        """Records that were, since the start."""
        self._journal: CatalogJournal | None = None
        self._is_filling = False
        """`begin_anew` put a new file in the place of the damaged one, and could not fill it yet."""
        self._damaged_fingerprint = 0
        """What the fingerprint was before that."""
        self._open()

    def _open(self) -> None:
        try:
            self._connect()
        except errors.Corrupt as damage:
            self._replace(damage)

    def _replace(self, damage: errors.Corrupt) -> None:
        self.quarantined = quarantine(self.path)
        log.error("the catalog is damaged (%s): moved to %s, begun anew", damage, self.quarantined)
        self._connect()
        self.is_damaged = False

    def _connect(self) -> None:
        self._db, self.is_new = open_database(self.path)
        try:
            self._digests, self._counts = self._scan()
            # A node reads these before it can act on damage.
            self.newest_stamp()
            self.recall_all("")
            if sum(self._counts) <= MAX_CHECKED_AT_START:
                for _ in super().check():
                    pass
            self._purged_ms = int(self.recall(_PURGED) or 0)
            self._is_incomplete = self.recall(ANEW) == "yes"
        except BaseException:
            self._db.close()
            raise

    def _scan(self) -> tuple[list[int], list[int]]:
        digests, records = [0] * BUCKETS, 0
        with self._errors():
            for bucket, digest in self._db.execute("SELECT bucket, digest FROM pins"):
                if type(bucket) is not int or not 0 <= bucket < BUCKETS or type(digest) is not bytes:
                    raise self._damage("a record has no valid bucket or digest")
                digests[bucket] ^= int.from_bytes(digest[:16], "big")
                records += 1
            removed = self._db.execute("SELECT count(*) FROM pins WHERE removed").fetchone()[0]
        return digests, [records - removed, removed]

    def close(self) -> None:
        """Make the journal current, fold the log into the file, let go of both. Raises NoSpace, closed all the same."""
        try:
            if self._journal is not None and not self.is_damaged:
                self.tend_journal()
                self._journal.sync()
        finally:
            if self._journal is not None:
                self._journal.close()
            self._db.close()

    def begin_anew(self) -> None:
        """After damage that a query met: quarantine the file, and fill a new one from the journal. Raises NoSpace.

        What the journal lacks has to come from other nodes, as after a start. After a failure the catalog still counts
        as damaged, and the next call goes on: an empty one must not pass for all that there was.
        """
        self._db.close()
        self.is_damaged = True
        if not self._is_filling and not self.is_new:
            self._damaged_fingerprint = self._fingerprint()
        if not self._is_filling and self.path.exists():
            self.quarantined = quarantine(self.path)
            log.error("the catalog is damaged: moved to %s, begun anew", self.quarantined)
        self._is_filling = True
        self._open()
        self.is_damaged = False
        journal, self._journal = self._journal, None  # what is read from it is not added to it
        try:
            self._fill(journal)
        except BaseException:
            self._is_filling = not self.is_damaged  # a new file that is broken, too, has to go as well
            self._journal, self.is_damaged = journal, True
            raise
        self._is_filling = False

    def _fill(self, journal: CatalogJournal | None) -> None:
        # Until it is filled again: should the node be killed in the middle, nothing here knows what the blocks are.
        self.remember(ANEW, "yes")
        if journal is None:
            return
        journal.close()
        is_whole = False
        if journal.path.exists():
            was_current = current_state(journal.path, self._damaged_fingerprint) is not None
            restored, is_whole = self.read_snapshot(journal.path)
            log.warning("the catalog was rebuilt from %s: %d records", journal.path, restored)
            is_whole = is_whole and (was_current or self._digest_of_all() == self._damaged_fingerprint)
        is_whole = not self._salvage() and is_whole
        self.keep_journal(journal.path)
        if is_whole:
            self.remember(ANEW, "no")

    def _salvage(self) -> int:
        """After the journal: merge what is intact in the damaged file; how many records the journal lacked."""
        found = len(self.merge(salvage(self.quarantined))) if self.quarantined else 0
        if found:
            log.warning("%d records that the catalog's journal lacks were salvaged from %s", found, self.quarantined)
            self._note_loss()  # it may lack the damaged ones, too
        return found

    def lacks_records(self) -> bool:
        """Some were lost, or a new file is not filled yet: blocks that no pin wants may be wanted all the same."""
        return self.is_new or self._is_incomplete

    def remember(self, key: str, value: str) -> None:
        """Keep a small text, durably, in the place of the one before. Raises NoSpace."""
        super().remember(key, value)
        if key == ANEW and self._is_incomplete != (value == "yes"):
            self._is_incomplete = value == "yes"
            if self._journal is not None:
                self._journal.spoil()  # its header has the note, too

    def check(self) -> Iterator[int]:
        """Verify the database as `CatalogReader.check` does, and then the journal, which `tend_journal` repairs."""
        yield from super().check()
        if self._journal is not None:
            yield from self._journal.check()

    # --- pins ---------------------------------------------------------------------------------------

    def merge(self, pins: Iterable[Pin]) -> list[Pin]:
        """Take the records that are newer than those here; returns them. Durable on return. Raises NoSpace.

        Tombstones that were purged do not come back, except over a live record. A full catalog takes no new ones.
        """
        changed: list[Pin] = []
        batch: list[Pin] = []
        for pin in pins:
            batch.append(pin)
            if len(batch) == MERGE_BATCH:
                changed += self._merge(batch)
                batch = []
        return changed + (self._merge(batch) if batch else [])

    def _merge(self, pins: list[Pin]) -> list[Pin]:
        digests, counts = list(self._digests), list(self._counts)
        with self._transaction():
            changed = [pin for pin in pins if self._take(pin, digests, counts)]
        self._digests, self._counts = digests, counts
        if changed and self._journal is not None:
            self._journal.append(changed)
        return changed

    def _take(self, pin: Pin, digests: list[int], counts: list[int]) -> bool:
        key = (pin.cid.encode(), pin.name)
        old = self.record(pin.key)
        if is_past(pin, self._purged_ms) if old is None else not newer(pin, old):
            return False
        if old is None and sum(counts) >= self.max_records:
            self.left_out += 1
            return False
        bucket, digest = bucket_of(pin.key), record_digest(pin)
        digests[bucket] ^= digest ^ (record_digest(old) if old else 0)
        if old:
            counts[old.removed] -= 1
        counts[pin.removed] += 1
        self._db.execute(
            f"INSERT OR REPLACE INTO pins ({COLUMNS}, bucket, digest) VALUES (?,?,?,?,?,?,?,?,?,?,?,?,?)",
            (*key, *pin[2:], bucket, digest.to_bytes(16, "big")),
        )
        return True

    def settle(self, now_ms: int) -> list[Pin]:
        """Make tombstones of some pins that have expired by then; returns those that changed, none when all is done.

        Should the clock have been ahead, they are live again. What other nodes compare does not change by it.
        """
        due = self._select("removed = 0 AND expires IS NOT NULL AND expires <= ? LIMIT ?", now_ms, PAGE)
        not_due = self._select("removed = 1 AND expires IS NOT NULL AND expires > ? LIMIT ?", now_ms, PAGE)
        changed = [pin.at(now_ms) for pin in due + not_due]
        if changed:
            with self._transaction():
                self._db.executemany(
                    "UPDATE pins SET removed = ? WHERE cid = ? AND name = ?",
                    [(pin.removed, pin.cid.encode(), pin.name) for pin in changed],
                )
            for pin in changed:
                self._counts[not pin.removed] -= 1
                self._counts[pin.removed] += 1
        return changed

    def purge(self, until_ms: int) -> int:
        """Let go of the tombstones from before that time, and of those that come later; how many went. Durable."""
        digests, gone = list(self._digests), 0
        purged_ms = max(until_ms, self._purged_ms)  # the larger one was given by a clock that was ahead
        with self._transaction():
            where, args = "removed AND stamp < ? AND (expires IS NULL OR expires < ?)", (stamp_of(until_ms), until_ms)
            for pin in self._each(where, *args):
                digests[bucket_of(pin.key)] ^= record_digest(pin)
                gone += 1
            self._db.execute(f"DELETE FROM pins WHERE {where}", args)
            self._db.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (_PURGED, str(purged_ms)))
        self._digests, self._purged_ms = digests, purged_ms
        self._counts[True] -= gone
        if gone and self._journal is not None:
            self._journal.spoil()
        return gone

    def digests(self) -> Digests:
        """What to compare with another node by; kept in memory."""
        return Digests(list(self._digests), self._purged_ms)

    def counts(self) -> Counts:
        """How many records there are; kept in memory."""
        return Counts(*self._counts)

    @property
    def is_full(self) -> bool:
        """No record of a new root or name is taken."""
        return sum(self._counts) >= self.max_records

    # --- the journal --------------------------------------------------------------------------------

    def keep_journal(self, path: Path) -> None:
        """From now on add to that file what is merged; what there was to read in it was read. Raises NoSpace.

        It is taken as it is when its header has the catalog's fingerprint; `tend_journal` writes it anew otherwise.
        """
        if self.is_new:
            with self._errors():
                has_begun(self._db)
            self.is_new = False
        self._journal = CatalogJournal(path, self._fingerprint)

    def _digest_of_all(self) -> int:
        return functools.reduce(operator.xor, self._digests)

    def _fingerprint(self) -> int:
        """Changes with every record, and when records turn out to be lost."""
        return self._digest_of_all() ^ self._is_incomplete

    def tend_journal(self) -> None:
        """Write the journal anew if it is not current or mostly history. Raises NoSpace."""
        for _ in self.journal_steps():
            pass

    def journal_steps(self) -> Iterator[int]:
        """`tend_journal` in steps of some 15 ms, each a positive number; other calls may come between them.

        All of them take 1.5 s for 100,000 records, but only when that many lines came: what a record costs does not
        grow.
        """
        journal = self._journal
        if journal is None or self.is_damaged:
            return
        records = sum(self._counts)
        if not journal.is_current or journal.lines > 2 * records + _MIN_LINES:
            notes = self._notes("key IN (?, ?) OR key GLOB ?", ANEW, _PURGED, f"{COMPARED}*")
            yield from journal.rewrite(self._pages(), records, notes)

    def _pages(self) -> Iterator[list[Pin]]:
        """All records; one that changes meanwhile may be as it was before."""
        last = (b"", "")
        while page := self._select("(cid, name) > (?, ?) ORDER BY cid, name LIMIT ?", *last, PAGE):
            yield page
            last = (page[-1].cid.encode(), page[-1].name)

    def read_snapshot(self, path: Path) -> tuple[int, bool]:
        """Merge a snapshot and its journal, as far as they can be read. Raises NotFound, NoSpace.

        Returns the number of records that were news, and whether the file is complete. If it is not, and the database
        needed it, the catalog lacks records from now on; a file with lines that are lost goes to quarantine.
        """
        bad: list[str] = []
        meta: dict[str, str] = {}
        is_needed, left_out = self.lacks_records(), self.left_out
        try:
            changed = len(self.merge(self._not_purged(read_snapshot(path, bad.append, meta.update), meta)))
        except errors.Malformed as error:
            bad.append(str(error))
            changed = 0
        bad += [f"the catalog is full with {self.max_records} records"] * (self.left_out - left_out)
        is_whole = not bad and meta.get(ANEW) != "yes"
        if is_whole:
            if is_needed:
                self._take_meta(meta)
        elif is_needed or changed or self.left_out != left_out:
            self._note_loss()
            if bad:
                kept = quarantine(path)
                log.error("%d lines of the catalog's journal are lost, it is now %s: %s", len(bad), kept, bad[0])
        elif bad:
            log.warning("the catalog's journal is written anew from the database: %s", bad[0])
        return changed, is_whole

    def _not_purged(self, pins: Iterable[Pin], meta: Mapping[str, str]) -> Iterator[Pin]:
        """A journal from before the last purge has pins whose tombstones are gone: these must not come back."""
        for pin in pins:
            is_older = _number(meta.get(_PURGED, "")) < self._purged_ms
            if not (is_older and ms_of(pin.stamp) < self._purged_ms) or self.lacks_records():
                yield pin

    def refill(self, path: Path) -> int | None:
        """At a start: merge the journal unless it is equal to the database, which may be new or an older copy.

        Returns the number of records that were news; None when there is no journal, or the database did not need it.
        A complete one with news is what a catalog that lacks records had lost: somebody put it back. Raises NoSpace.
        """
        try:
            restored = self._catch_up(path)
        except errors.Corrupt as damage:
            self._db.close()
            self._replace(damage)
            restored = self._catch_up(path)
        self._salvage()
        self._accept_loss()
        return restored

    def _catch_up(self, path: Path) -> int | None:
        if not path.exists() or (not self.is_new and current_state(path, self._fingerprint())):
            return None
        changed, is_whole = self.read_snapshot(path)
        if changed and is_whole and self._is_incomplete:
            self.remember(ANEW, "no")
        return changed if changed or self.lacks_records() else None

    def _accept_loss(self) -> None:
        signal = self.path.with_name(ACCEPT_LOSS)
        if not signal.exists():
            return
        try:
            signal.unlink()  # first: it must not apply to a later loss
        except OSError as error:
            raise disk_error(f"cannot remove {signal}", error) from error
        if self._is_incomplete and not self.is_new:
            log.warning("%s was found: pins that the catalog has lost are given up, and their blocks collected", signal)
            self.remember(ANEW, "no")

    def keep_sights(self, until_ms: Mapping[str, int], of: Path | None) -> None:
        """Write down what was seen of others, by key of COMPARED; unless this catalog was begun anew since then.

        `of`: what `quarantined` was when that was seen.
        """
        if self.quarantined == of:
            self.remember_all({key: str(ms) for key, ms in until_ms.items()})

    def _note_loss(self) -> None:
        """Records were lost. What is not here need not have been removed: nobody may conclude that from what we saw."""
        self.remember(ANEW, "yes")
        with self._transaction():
            self._db.execute("DELETE FROM meta WHERE key = ? OR key GLOB ?", (_PURGED, f"{COMPARED}*"))
        self._purged_ms = 0

    def _take_meta(self, meta: dict[str, str]) -> None:
        notes = [(key, ms) for key, ms in meta.items() if (key == _PURGED or key.startswith(COMPARED)) and _number(ms)]
        with self._transaction():
            self._db.executemany("INSERT OR IGNORE INTO meta VALUES (?, ?)", notes)
        self._purged_ms = int(self.recall(_PURGED) or 0)


def _number(text: str) -> int:
    """Milliseconds in a note of the journal; 0 for anything else."""
    return int(text) if text.isdigit() and len(text) < 16 else 0
