"""Reads blocks that are not small straight into their buffers. Neighbours in a pack share one request to the disk."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from p2pfs.disks.device_reads import RecentReads
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.index.pack_locations import MAX_SMALL_BYTES, Place, record_bytes
from p2pfs.disks.packs import pack_format
from p2pfs.disks.packs.pack_folder import PackFolder
from p2pfs.disks.packs.records import MAX_GAP_BYTES
from p2pfs.formats.ipld.multihash import Multihash


class _Wanted(NamedTuple):
    place: Place
    number: int
    block: Multihash
    into: memoryview


class RunReader:
    """Only the quick way: it verifies no hash, and leaves whatever is odd to `Records.read`. Thread-safe."""

    def __init__(self, folder: PackFolder, index: PackIndex, is_direct: bool) -> None:
        self._folder, self._index, self._is_direct = folder, index, is_direct
        self._recent_reads = RecentReads()

    def read(self, slots: Sequence[tuple[Multihash, memoryview]]) -> dict[int, int]:
        """Return the lengths of the blocks that it has read, by their positions in `slots`. Never raises."""
        wanted = sorted(
            _Wanted(place, number, block, into) for number, (block, into) in enumerate(slots)
            if (place := self._index.place(block)) and MAX_SMALL_BYTES < place.size <= len(into)
            and place.pack not in self._folder.bad_sectors
        )
        lengths: dict[int, int] = {}
        for run in _runs(wanted):
            with contextlib.suppress(OSError):
                lengths |= self._read_run(run)
        return lengths

    def _read_run(self, run: list[_Wanted]) -> dict[int, int]:
        headers, ranges = [bytearray(record_bytes(it.block, 0)) for it in run], []
        for (place, _, _, into), header in zip(run, headers, strict=True):
            ranges += [(place.offset, memoryview(header)), (place.offset + len(header), into[: place.size])]
        were_read = [self._recent_reads.is_reread(it.block) for it in run if it.place.size >= pack_format.LARGE_BYTES]
        end = self._folder.read_ranges(run[0].place.pack, ranges, self._is_direct and not all(were_read))
        return {
            it.number: it.place.size for it, header in zip(run, headers, strict=True)
            if header == pack_format.header(it.block, it.place) and pack_format.end_of(it.block, it.place) <= end
            and self._index.place(it.block) == it.place  # or a hole may have come between the header and the block
        }


def _runs(wanted: list[_Wanted]) -> Iterator[list[_Wanted]]:
    run: list[_Wanted] = []
    for it in wanted:
        gap = it.place.offset - pack_format.end_of(run[-1].block, run[-1].place) if run else 0
        if run and (it.place.pack != run[0].place.pack or not 0 <= gap <= MAX_GAP_BYTES):
            yield run
            run = []
        run.append(it)
    if run:
        yield run
