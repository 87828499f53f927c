"""The part of the block index that says where the packed blocks are."""

from collections.abc import Collection, Iterable, Iterator

from p2pfs.disks.age_clock import stamp_ns
from p2pfs.disks.index import pack_locations
from p2pfs.disks.index.block_index import ENTRY, MAX_RECENT, BlockIndex, Entry, decode_entries, first_key, key_of
from p2pfs.disks.index.pack_locations import MAX_SMALL_BYTES, Packed, PackId, PackState, Place
from p2pfs.disks.sqlite_files import execute_rows
from p2pfs.formats.ipld.multihash import Multihash, shard_of
from p2pfs.formats.placement import SHARDS

SHARDS_PER_QUERY = 16
_NEIGHBOURS = f"""
    SELECT group_concat(DISTINCT CASE WHEN is_after
        THEN (SELECT {ENTRY} FROM blocks WHERE key >= column1 ORDER BY key LIMIT 1)
        ELSE (SELECT {ENTRY} FROM blocks WHERE key < column1 ORDER BY key DESC LIMIT 1)
    END) FROM ({{}}), (SELECT 0 AS is_after UNION ALL SELECT 1)"""  # noqa: S608  our own text
_RANGE = "blocks WHERE key >= ? AND key < ? AND "


class PackIndex(BlockIndex):
    """A `BlockIndex` with the entries of packed blocks. An empty result means nothing if `drops` has changed."""

    def __init__(self, path: str, generation: int | None, is_empty: bool) -> None:
        super().__init__(path, generation, is_empty)
        self._verified_absent: set[Multihash] = set()
        self._durably_doubted: set[PackId] = set()

    def ensure_exists(self) -> int:
        """Call `create_if_dropped`, and return `drops` of that moment."""
        with self._lock:
            self.create_if_dropped()
            return self.drops

    def place(self, block: Multihash) -> Place | None:
        """Return where the block is packed."""
        entry = self._packed(block)
        return entry.place if entry else None

    def verify_absent(self, blocks: Iterable[Multihash]) -> None:
        """Drop the index if a damaged key hides one of the blocks. A search that it misleads ends next to it."""
        if new := [it for it in blocks if it not in self._verified_absent]:
            with self._guarded():
                if self._db is not None:
                    decode_entries(execute_rows(self._db, _NEIGHBOURS, zip(map(key_of, new))))
                if len(self._verified_absent) >= MAX_RECENT:
                    self._verified_absent.clear()
                self._verified_absent.update(new)

    def lease_ns(self, block: Multihash) -> int | None:
        """Return the latest time at which a packed block may have been stored or renewed."""
        entry = self._packed(block)
        return max(entry.renewed_ns, self._all_renewed) if entry else None

    def renew(self, blocks: Iterable[Multihash]) -> list[Multihash]:
        """Reset the age of blocks, and return those that are packed."""
        renewed = []
        with self._lock:
            now_ns = max(stamp_ns(), self._all_renewed + 2)
            for block in blocks:
                if (entry := self._packed(block)) and self._db is not None:
                    packed = Packed(entry.place, max(now_ns, entry.renewed_ns + 2))
                    self._queue(block, Entry(entry.place.size, 0, packed), changes_shard=False)
                    renewed.append(block)
        return renewed

    def repoint(self, block: Multihash, old: Place | None, new: Place | None, renewed_ns: int = 0) -> bool:
        """Change where a block is packed, and return False if that is not `old`. Its lease is never shortened."""
        with self._lock:
            entry = self._packed(block)
            if self._db is None or (entry.place if entry else None) != old:
                return False
            for place, sign in ((old, -1), (new, 1)):
                if place and old != new:
                    self.packs.count(block, place, sign)
            self._verified_absent.discard(block)
            renewed_ns = max(renewed_ns, entry.renewed_ns if entry else 0)
            self._queue(block, Entry(new.size, 0, Packed(new, renewed_ns)) if new else None, not (old and new))
            return True

    def doubt(self, pack: PackId) -> None:
        """Record that the entries may differ from the pack. Each call gives it another size, for `resize`."""
        with self._lock:
            self.resize(pack, size := self.packs[pack].size, min(size, 0) - 1)

    def doubt_durably(self, pack: PackId) -> None:
        """Make sure that a power cut which takes back the next entries of a pack leaves it in doubt."""
        with self._lock:
            if pack not in self.packs.doubted:
                self.doubt(pack)
            if pack not in self._durably_doubted:
                self.sync()
                self._durably_doubted = set(self.packs.doubted)

    def resize(self, pack: PackId, old: int, new: int | None) -> bool:
        """Change the `PackState.size` of a pack, and return False if that is not `old`. None forgets the pack."""
        with self._lock:
            if self._db is None or (state := self.packs[pack]).size != old:
                return False
            self.packs.set(pack, None if new is None else state._replace(size=new))
            if pack not in self.packs.doubted:
                self._durably_doubted.discard(pack)
            return True

    def recount(self, pack: PackId, old: PackState, live_bytes: int) -> None:
        """Correct the live bytes of a pack, unless its state has changed."""
        with self._lock:
            if self.packs.states.get(pack) == old:
                self.packs.set(pack, old._replace(live_bytes=live_bytes))

    def add_hollow(self, pack: PackId, count: int, is_total: bool = False) -> None:
        """Add to the `PackState.hollow_bytes` of a known pack, or replace them."""
        with self._lock:
            total = count if is_total else self.packs[pack].hollow_bytes + count
            if (state := self.packs.states.get(pack)) and total != state.hollow_bytes:
                self.packs.set(pack, state._replace(hollow_bytes=total))

    def places_in(self, packs: Collection[PackId]) -> Iterator[dict[Multihash, Place]]:
        """Yield, in portions, the blocks that are said to be in these packs. This reads the whole index."""
        condition, ids = f"instr(?, substr(place, 1, {pack_locations.ID_BYTES}))", b"".join(packs)
        for first in range(0, SHARDS, SHARDS_PER_QUERY):
            entries = self._in_shards(range(first, first + SHARDS_PER_QUERY), condition, ids)
            if found := {block: it.place for block, it in entries.items() if it and it.place.pack in packs}:
                yield found

    def packed(self, shard: int) -> dict[Multihash, int]:
        """Return the sizes of a shard's packed blocks."""
        entries = self._in_shards(range(shard, shard + 1), "length(place) > ?", 4)
        return {block: it.place.size for block, it in entries.items() if it}

    def has_had_files(self, shard: int) -> bool:
        """Return False if no block of the shard has had a file, without going through its entries."""
        return bool(self._file_shards >> shard & 1)

    def files(self, shard: int, max_bytes: int = MAX_SMALL_BYTES) -> set[Multihash]:
        """Return the blocks of a shard, up to a size, that are not packed."""
        if not self.has_had_files(shard):
            return set()
        entries = self._in_shards(range(shard, shard + 1), "size <= ? AND ifnull(length(place), 0) <= 4", max_bytes)
        sizes = {block: it.size for block in entries if (it := self._pending.get(block))}
        return {block for block, it in entries.items() if not it and sizes.get(block, 0) <= max_bytes}

    def _in_shards(self, shards: range, condition: str, argument: object) -> dict[Multihash, Packed | None]:
        """Return the saved entries that meet the condition, and all pending ones."""
        with self._guarded():
            if not self._occupied.isdisjoint(shards):
                saved = self._select(_RANGE + condition, first_key(shards.start), first_key(shards.stop), argument)
                pending = {block: it.packed for block, it in self._pending.items() if it and shard_of(block) in shards}
                return {block: it for block, it in saved.items() if block not in self._pending} | pending
        return {}
