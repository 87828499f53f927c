"""The packed blocks of one disk, as `DiskStore` uses them."""

import contextlib
import functools
import logging
import mmap
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence

from p2pfs import errors, metrics
from p2pfs.disks.datadir import Packing, disk_error, disk_errors
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.index.pack_locations import MAX_SMALL_BYTES, PackId, PackState
from p2pfs.disks.packs.appender import Appender, NewRecord
from p2pfs.disks.packs.compaction import MAX_FREE_IN_HOLES, MAX_FREE_IN_HOLES_IF_BUSY, Compaction, worth_compacting
from p2pfs.disks.packs.pack_check import Checked, PackCheck
from p2pfs.disks.packs.pack_folder import PackFolder, shard_of_pack
from p2pfs.disks.packs.pack_table import Entry
from p2pfs.disks.packs.records import Check, Host, Records
from p2pfs.disks.packs.run_reader import RunReader
from p2pfs.formats.ipld.multihash import Multihash, matches

log = logging.getLogger(__name__)

MAX_REBUILDS = 3
MANY_PACKS = 16
ROUND_S = 20.0
"""After so much compaction, the packs in doubt have their turn again."""
RETRY_S = 60.0
"""The pause after the compaction of a pack has failed."""
CLOSE_S = 2.0
"""How long a stop settles removals. The scrub does the rest: packs left in doubt would delay the next start."""


class PackStore:
    """Thread-safe. Methods raise NoSpace, Busy or Refused on disk failure.

    While the index is rebuilt, lookups wait: a block that stays on the disk is never reported as absent.
    """

    def __init__(
        self, root: str, index: PackIndex, host: Host, is_for_large: bool = False, is_direct: bool = False
    ) -> None:
        """If it `is_for_large`, it takes blocks of any size once `packing` allows that."""
        self.on_indexing: Callable[[bool], None] = lambda goes_on: None
        """Called after each step of a rebuild of the index, and at its end."""
        self._index, self._is_for_large = index, is_for_large
        self._folder = PackFolder(root, host.is_mounted, is_for_large)
        self._appender = Appender(self._folder, index, is_for_large, is_direct)
        self._records = Records(self._folder, index, self._appender, host)
        self.removals = self._records.removals
        self._run_reader = RunReader(self._folder, index, is_direct)
        self._check = PackCheck(self._records, self._appender)
        self._failure = f"cannot use {self._folder.folder}"
        self._rebuilding = threading.Lock()
        self._indexed_at_drops = -1
        self._is_stopped = False
        self._seen: dict[PackId, PackState] = {}
        """The packs that were worth compacting at the last look."""
        self._looked_at: object = 0, 0, 0
        self._retry_at: dict[PackId, float] = {}

    @property
    def packing(self) -> Packing:
        """What may be written. Raise it only once the versions that could not read that refuse this directory."""
        return self._appender.packing

    @packing.setter
    def packing(self, value: Packing) -> None:
        self._appender.packing = value

    def takes(self, size: int) -> bool:
        """Return whether a new block of this size goes to a pack."""
        return self.packing >= Packing.SMALL if size <= MAX_SMALL_BYTES else self._appender.takes_large

    @property
    def is_held_back(self) -> bool:
        """Whether a higher `packing` would make it take more blocks."""
        return self.packing < (Packing.ALL if self._is_for_large else Packing.SMALL)

    def close(self) -> None:
        """Leave the packs as a clean stop should. No other call may be in progress or follow. Never raises."""
        self.write_pending_marks()
        self._appender.close_pack()
        until = time.monotonic() + CLOSE_S
        for pack in self.removals.packs():
            if time.monotonic() > until:
                break
            self.removals.settle(pack)

    def stop(self) -> None:
        """Interrupt a rebuild of the index. The next start goes on with it."""
        self._is_stopped = True

    def await_index(self) -> int:
        """Index the packs if that is still to do, and return `drops` of the index. Raises Interrupted after `stop`."""
        if self._indexed_at_drops != self._index.drops:
            with self._rebuilding:
                if self._indexed_at_drops != self._index.drops:
                    try:
                        self._finish(self.rebuild_index(), lambda: self.on_indexing(True))
                    finally:
                        self.on_indexing(False)
        return self._indexed_at_drops

    def rebuild_index(self) -> Iterator[Checked]:
        """The steps of `await_index`, for a caller that has the packs to itself."""
        with disk_errors(self._failure):
            drops = self._index.ensure_exists()
            for pack in self.ids() if self._indexed_at_drops < 0 else ():
                yield from self._check.index_appends(pack)
            self._check.survey(with_sizes=True)
            for pack in sorted(self._index.packs.doubted):
                self._check.index_by_table(pack)
                yield Checked(0, {}, {})
            if len(packs := sorted(self._index.packs.doubted)) > MANY_PACKS:
                log.warning("reading %d packs in %s to index them", len(packs), self._folder.folder)
            yield from self._check.run(packs, is_alone=self._indexed_at_drops < 0)
            self._indexed_at_drops = drops

    def _finish(self, steps: Iterator[Checked], on_step: Callable[[], None] = lambda: None) -> None:
        for step in steps:
            on_step()
            _report(step)
            if self._is_stopped:
                raise errors.Interrupted("the check of the packs is cancelled: the node is stopping")

    def _look_up[T](self, call: Callable[[], T | None], sought: Multihash | None = None) -> T | None:
        """Make a call, and again if its result is None because the index was lost, or hides the `sought` block."""
        for _ in range(MAX_REBUILDS):
            drops = self.await_index()
            if self._index.packs.states:
                try:
                    if (result := call()) is not None:
                        return result
                except OSError as error:
                    raise disk_error(self._failure, error) from error
                if sought:
                    self._index.verify_absent([sought])
            if drops == self._index.drops:
                return None
        raise errors.Busy(f"the index of {self._folder.folder} fails again and again; check the disk of data_dir")

    # --- single blocks -------------------------------------------------------------------------------

    def read(self, block: Multihash, is_final: bool = False, check: Check = Check.HASH) -> memoryview | None:
        """Return a verified block, or None. Raises Corrupt. A lookup `is_final` if the block is nowhere else."""
        return self._look_up(lambda: self._records.read(block, check), block if is_final else None)

    def read_quickly(self, slots: Sequence[tuple[Multihash, memoryview]], is_checked: bool = False) -> dict[int, int]:
        """See `RunReader.read`. If it `is_checked`, the blocks that do not match their hashes are left out."""
        lengths = self._run_reader.read(slots) if self._is_for_large else {}
        if is_checked:
            return {it: size for it, size in lengths.items() if matches(slots[it][0], slots[it][1][:size])}
        return lengths

    def read_small(self, blocks: Sequence[Multihash]) -> dict[Multihash, bytes]:
        """See `Records.read_small`."""
        return self._look_up(lambda: self._records.read_small(blocks) or None) or {}

    def read_intact(self, blocks: Collection[Multihash]) -> dict[Multihash, memoryview]:
        """Like `read` for a few blocks. One that is corrupt is logged, and left out like an absent one."""
        slots = [
            (it, memoryview(mmap.mmap(-1, place.size, mmap.MAP_PRIVATE)))
            for it in blocks if (place := self._index.place(it)) and place.size > MAX_SMALL_BYTES
        ]
        found = dict(slots[it] for it in self.read_quickly(slots, is_checked=True))
        for block in (it for it in blocks if it not in found):
            if (data := self._look_up(functools.partial(self._records.probe, block, Check.HASH))) is not None:
                found[block] = data
        return found

    def intact(self, blocks: Collection[Multihash], check: Check = Check.DEVICE) -> set[Multihash]:
        """See `Records.intact`."""
        return self._look_up(lambda: self._records.intact(blocks, check) or None) or set()

    def renew_intact(self, blocks: Collection[Multihash], check: Check = Check.DEVICE) -> set[Multihash]:
        """Like `intact`, and renew them."""
        drops = self.await_index()
        intact = self._look_up(lambda: self._records.intact(self._records.renew(blocks), check) or None) or set()
        return intact if drops == self._index.drops else self.renew_intact(blocks, check)

    def stat(self, block: Multihash, is_final: bool = False, renew: bool = False) -> tuple[int, int] | None:
        """Return the size and the lease of a block whose record exists."""
        def find() -> tuple[int, int] | None:
            if renew and not self._records.renew([block]):
                return None
            if self._records.probe(block) is None:
                return None
            place, lease = self._index.place(block), self._index.lease_ns(block)
            return None if place is None or lease is None else (place.size, lease)

        return self._look_up(find, block if is_final else None)

    def is_stamped(self, block: Multihash) -> bool:
        """Return whether a block is in a pack that has not been written to since its table was. Never raises."""
        with contextlib.suppress(OSError):
            return (place := self._index.place(block)) is not None and self._folder.is_stamped(place.pack)
        return False

    def remove(self, block: Multihash, token: int) -> bool | None:
        """See `Records.remove`."""
        return self._look_up(lambda: self._records.remove(block, token))

    def blocks(self, shard: int) -> dict[Multihash, int]:
        """Return the sizes of a shard's blocks, by the index."""
        drops = self.await_index()
        blocks = self._look_up(lambda: self._index.packed(shard) or None) or {}
        return blocks if drops == self._index.drops else self.blocks(shard)

    def append(self, records: Sequence[NewRecord]) -> None:
        """Store blocks that are not packed yet, durably. The caller must hold their locks. Raises OSError."""
        self._appender.append(records)

    # --- whole packs ---------------------------------------------------------------------------------

    def ids(self, shard: int | None = None) -> list[PackId]:
        """Return all packs, or those that the scrub verifies with a shard. Does no I/O."""
        return sorted(it for it in list(self._index.packs.states) if shard in (None, shard_of_pack(it)))

    def survey(self, with_sizes: bool = False, modified_since_ns: int | None = None) -> None:
        """See `PackCheck.survey` and `PackCheck.doubt_modified`."""
        with disk_errors(self._failure):
            self._check.survey(with_sizes)
            if modified_since_ns is not None:
                self._check.doubt_modified(modified_since_ns)

    def entries(self, pack: PackId) -> list[Entry]:
        """Return the records that a pack may have, in order, or none if only reading it would tell."""
        with disk_errors(self._failure):
            return self._appender.entries(pack) or (table.live() if (table := self._folder.contents(pack)) else [])

    def listed_in_order(self, pack: PackId) -> list[Multihash] | None:
        """Return the blocks that a pack may have, if that is known and they are large enough to be read one by one."""
        entries = self.entries(pack)
        if entries and sum(place.size for _, place in entries) > len(entries) * MAX_SMALL_BYTES:
            return [block for block, _ in entries]
        return None

    def compare_tables(self, shard: int) -> None:
        """Find the blocks that the index hides, of the packs whose turn comes with a shard."""
        self.await_index()
        with disk_errors(self._failure):
            for pack in self.ids(shard):
                if self._check.agrees_with_table(pack) is False:
                    self._index.doubt(pack)
        if not self._index.packs.doubted.isdisjoint(self.ids(shard)):
            self.resolve_doubts()

    def verify(self, packs: Collection[PackId]) -> Iterator[Checked]:
        """Read these packs in order, and correct the index."""
        drops = self.await_index()
        with disk_errors(self._failure):
            yield from self._check.run(packs)
        if drops != self._index.drops:
            self.await_index()  # which verifies them all

    def read_through(self, packs: Collection[PackId]) -> Iterator[Checked]:
        """Like `verify`, for a caller that does not report damage itself."""
        for step in self.verify(packs):
            _report(step)
            yield step

    def resolve_doubts(self) -> None:
        """Verify the packs that may differ from the index."""
        self._finish(self.verify(self._check.due()))

    def _outlook(self) -> object:
        """Return a value that changes when other packs may be worth compacting, also because the disk is filling up."""
        table = self._index.packs
        return table.dead_bytes, len(table.states), table.dead_bytes and time.monotonic() // RETRY_S

    def obstacle(self) -> str:
        """Return what has failed at the last attempt, or an empty string. Does no I/O."""
        table = self._index.packs
        if unreadable := self._check.unreadable & table.doubted.copy():
            return f"{self._folder.path(min(unreadable))} cannot be read; check the disk and the kernel's log"
        if stuck := self._retry_at.copy().keys() & table.states.copy().keys():
            return f"{self._folder.path(min(stuck))} cannot be compacted; free some space there, or check the disk"
        return ""

    def has_work(self) -> bool:
        """Return whether `maintain` may have something to do. Does no I/O."""
        return bool(self._seen or self.removals or self._check.due()) or self._looked_at != self._outlook()

    def maintain(self, is_nearly_full: bool, are_clients_busy: bool = False) -> Iterator[int]:
        """Settle removals, verify the packs in doubt, and compact. Yields the bytes of each step.

        Only one call may run at a time.
        """
        for pack in self.removals.due():
            self.removals.settle(pack)
            yield 0
        yield from (it.read_bytes for it in self.read_through(self._check.due()))
        self._looked_at, states, before = self._outlook(), dict(self._index.packs.states), self._seen
        if self._records.host.is_read_only:
            return
        with disk_errors(self._failure):
            free_bytes = self._folder.disk_bytes()[1]
        packs = worth_compacting(states, is_nearly_full, MAX_FREE_IN_HOLES * free_bytes)
        urgent = set(worth_compacting(states, is_nearly_full, MAX_FREE_IN_HOLES_IF_BUSY * free_bytes))
        packs.sort(key=lambda it: self._retry_at.get(it, 0))
        begin, self._retry_at = time.monotonic(), {pack: at for pack, at in self._retry_at.items() if pack in packs}
        self._seen = {it: states[it] for it in packs if self._retry_at.get(it, 0) <= begin}
        while self._check.hopeless:
            yield from self._try(Compaction.set_aside, self._check.hopeless.pop())
        for pack in [it for it in self._seen if it in urgent or not are_clients_busy]:
            if time.monotonic() > begin + ROUND_S or sum(at > begin for at in self._retry_at.values()) >= MANY_PACKS:
                break
            # While a collection or a drain is still at work in a pack, its other records may be next.
            is_calm = pack in before and before[pack].dead_bytes == self._index.packs[pack].dead_bytes
            if (is_calm or is_nearly_full) and not self._has_freed_holes(pack):
                yield from self._try(Compaction.steps, pack)
        if states:
            self._folder.reserve.fill()
        self.write_pending_marks(but=packs)

    def _has_freed_holes(self, pack: PackId) -> bool:
        """Settle the latest removals from a pack. If they leave holes, it may not be worth compacting after all."""
        hollow_bytes = self._index.packs[pack].hollow_bytes
        return self.removals.settle(pack) and self._index.packs[pack].hollow_bytes > hollow_bytes

    def write_pending_marks(self, but: Collection[PackId] = ()) -> None:
        """Write the marks that a full disk has refused, as far as it has space now. Never raises."""
        packs = self._folder.pending_marks.packs().difference(but)
        for pack in sorted(packs, key=lambda it: (it in self._index.packs.states, it)):  # first those that are gone
            with self._records.lock, contextlib.suppress(OSError):
                if not (self._records.host.is_mounted() and self._folder.write_pending_marks(pack)):
                    return

    def _try(self, work: Callable[[Compaction], Iterator[int]], pack: PackId) -> Iterator[int]:
        try:
            yield from work(Compaction(pack, self._records, self._appender, self._check))
        except OSError as error:
            log.warning("%s is not compacted yet: %s", self._folder.path(pack), error.strerror)
            self._retry_at[pack] = time.monotonic() + RETRY_S


def _report(step: Checked) -> None:
    for error in step.corrupt.values():
        metrics.BLOCKS_CORRUPT.inc()
        log.warning("%s", error)
