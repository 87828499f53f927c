"""Settles the removal of records, a pack at a time: punches their holes, and copies their marks to the pack's table.

Both wait until the marks in the records' headers are durable. Otherwise a power cut could bring back a header without
its block, which a writer would take for the block; or a record that its table denies, which a new index would lack.

So a table may lack marks. A pack gets a stamp when it is known to lack none, and only then may stand for its records.
"""

import array
import logging
import threading
import time
from collections.abc import Collection
from dataclasses import dataclass, field

from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.index.pack_locations import PackId, Place
from p2pfs.disks.packs.appender import Appender
from p2pfs.disks.packs.pack_folder import PackFolder
from p2pfs.disks.packs.pack_format import hole_of
from p2pfs.disks.packs.pack_table import Contents

log = logging.getLogger(__name__)

MAX_WAIT_S = 60.0
"""For removals that free nothing, while more of them come. Settling takes two syncs and a read of the table."""


@dataclass
class _Pending:
    since: float
    numbers: array.array[int] = field(default_factory=lambda: array.array("I"))
    """The offset and the size of each record."""
    has_hole: bool = False


class Removals:
    """The removals that are not settled yet. A crash forgets them, until their pack is verified. Thread-safe."""

    def __init__(self, folder: PackFolder, index: PackIndex, appender: Appender, records_lock: threading.RLock) -> None:
        self._folder, self._index, self._appender, self._records_lock = folder, index, appender, records_lock
        self._settling = threading.RLock()
        """It comes after the block locks, and before `Appender.lock`."""
        self._pending: dict[PackId, _Pending] = {}
        self._to_stamp = appender.finished
        """The packs whose tables lack no marks but the pending ones."""
        self._hole_bytes = 0
        self._has_new_marks = False

    def __bool__(self) -> bool:
        return bool(self._pending or self._to_stamp)

    def packs(self) -> list[PackId]:
        """Return the packs that have to be settled, first those in which that frees space."""
        with_holes, others = self._with_holes(), self._to_stamp.copy().union(self._pending.copy())
        return with_holes + sorted(others.difference(with_holes))

    def due(self) -> list[PackId]:
        """Like `packs`. If there was a removal since the last call, those that can wait for more are left out."""
        goes_on, self._has_new_marks = self._has_new_marks, False
        recent = {pack for pack, it in self._pending.copy().items() if time.monotonic() < it.since + MAX_WAIT_S}
        waiting = recent.difference(self._with_holes()) if goes_on else ()
        return [it for it in self.packs() if it not in waiting]

    def _with_holes(self) -> list[PackId]:
        return sorted(pack for pack, it in self._pending.copy().items() if it.has_hole and self._folder.can_punch)

    @property
    def promised_bytes(self) -> int:
        """What settling them will free."""
        return self._hole_bytes if self._folder.can_punch else 0

    def mark(self, place: Place, mark: bytes) -> None:
        """Mark a record as removed. The caller must hold `Records.lock`. Raises OSError."""
        was_stamped = place.pack not in self._pending and self._folder.is_stamped(place.pack)
        self._folder.mark(place.pack, place.offset, mark)
        pending = self._pending.setdefault(place.pack, _Pending(time.monotonic()))
        pending.numbers.extend((place.offset, place.size))
        pending.has_hole |= bool(hole_of(place))
        self._hole_bytes += len(hole_of(place))
        self._has_new_marks = True
        if was_stamped:
            self._to_stamp.add(place.pack)

    def settle(self, pack: PackId) -> bool:
        """Return False if the pack's marks still wait for space, or it has failed. Never raises."""
        with self._settling:
            with self._records_lock:
                if pack in self._folder.pending_marks.packs():
                    return False
                numbers = self._pending.pop(pack, _Pending(0)).numbers
            places = [Place(pack, *it) for it in zip(numbers[::2], numbers[1::2], strict=True)]
            try:
                if places or pack in self._to_stamp:
                    self._index.add_hollow(pack, self._settle(pack, places)[0])
            except OSError as error:
                self._to_stamp.discard(pack)
                if not isinstance(error, FileNotFoundError):  # unless it was compacted
                    log.warning("removals from %s are not settled yet: %s", self._folder.path(pack), error.strerror)
                    self._index.doubt(pack)
                return False
            finally:
                with self._records_lock:
                    self._hole_bytes -= sum(len(hole_of(it)) for it in places)
            return True

    def contents(self, pack: PackId) -> Contents | None:
        """Return the table of a pack if that lacks no mark. Raises OSError."""
        with self._settling:
            table = self._folder.contents(pack) if self.settle(pack) and self._folder.is_stamped(pack) else None
        return None if table is None or table.has_damaged_mark() else table

    def distrust(self, pack: PackId) -> None:
        """Keep a table from standing for its records, until they are read again. Raises OSError."""
        with self._settling:
            with self._records_lock:
                self._to_stamp.discard(pack)
                self._folder.unstamp(pack)
            self._folder.sync(pack)

    def recount(self, pack: PackId, removed: Collection[Place], padding_bytes: int, live_bytes: int) -> None:
        """Settle all removed records that a read of the whole pack has found, and correct its hollow bytes."""
        with self._settling:
            if self.settle(pack):
                total = padding_bytes + (self._settle(pack, removed, is_complete=True)[1] if removed else 0)
                state = self._index.packs[pack]
                if state.live_bytes == live_bytes or total > state.hollow_bytes:  # or else the read has missed holes
                    self._index.add_hollow(pack, total, is_total=True)

    def _settle(self, pack: PackId, places: Collection[Place], is_complete: bool = False) -> tuple[int, int]:
        """Return the bytes that this has freed, and how many of these records' bytes are hollow now."""
        folder, offsets = self._folder, {it.offset for it in places}
        folder.sync(pack)
        self._appender.note_removed(pack, offsets)
        with self._records_lock:  # compaction must not cut the table off meanwhile
            table = folder.contents(pack)
            is_marked = table is not None and self._copy_marks(table, offsets)
        holes = [hole for it in places if (hole := hole_of(it)) and not (table and it == table.place)]
        filled = folder.with_data(pack, holes) if holes else []
        freed = folder.punch(pack, filled) if filled else 0
        if is_marked and (is_complete or pack in self._to_stamp):
            self._stamp(pack)
        else:
            self._to_stamp.discard(pack)
        table_bytes = table.end - table.place.offset if table and table.place.offset in offsets else 0
        return freed, sum(map(len, holes)) - sum(map(len, filled)) + freed + table_bytes

    def _copy_marks(self, table: Contents, offsets: Collection[int]) -> bool:
        marks = table.with_marks(offsets)
        return marks == table.marks or self._folder.overwrite(table.place.pack, [(table.marks_at, marks)])

    def _stamp(self, pack: PackId) -> None:
        self._to_stamp.add(pack)
        self._folder.sync(pack)
        with self._records_lock:
            if pack not in self._pending:
                self._folder.stamp(pack)
                self._to_stamp.discard(pack)
