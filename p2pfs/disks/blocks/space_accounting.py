"""Tracks disk usage and enforces its limits by reserving every byte before it is written.

Both limits hold for any number of writing threads. `max_size` caps the total size of all blocks, and `reserve_free` is
the space to leave free on the file system. Free inodes are checked too. Other writers to the same file system can still
use up space between the check and the write.
"""

import contextlib
import errno
import functools
import itertools
import os
import threading
from collections.abc import Callable, Iterable
from typing import NoReturn

from p2pfs import errors
from p2pfs.disks.blocks.block_locks import BlockLocks
from p2pfs.disks.blocks.store_interface import Usage
from p2pfs.disks.datadir import sync_folder, write_atomically
from p2pfs.disks.fill_level import Fill, Inodes
from p2pfs.formats.placement import SHARDS

USAGE_FILE = "usage"
"""Written on a clean shutdown. Startup renames it to `usage.old`, which marks its counts as no longer exact."""


class Space:
    """The usage counters of one data directory. Thread-safe; the lock is never held during disk I/O."""

    def __init__(self, data_dir: str, max_size: int | None, reserve_free: int, is_new: bool) -> None:
        """`is_new` means there are no blocks yet. Sizes are bytes; `max_size` None is unlimited. Raises OSError."""
        self._data_dir = data_dir
        self._max_size = max_size
        self._reserve_free = reserve_free
        self._lock = threading.Lock()
        self._reserved_bytes = 0
        self._reserved_disk_bytes = 0
        self._reserved_files = 0
        self.inodes = Inodes()
        """As of the last call to `free_bytes`."""
        self._counted_shards: int | None = None
        self._counted_blocks = self._counted_bytes = 0
        self._blocks, self._bytes, self._is_exact = _load(os.path.join(data_dir, USAGE_FILE), is_new)

    def usage(self) -> Usage:
        """Return the stored blocks and bytes, excluding reservations."""
        with self._lock:
            return Usage(self._blocks, self._bytes, self._is_exact)

    def set_limits(self, max_size: int | None, reserve_free: int) -> None:
        """Change the limits for future reservations."""
        with self._lock:
            self._max_size, self._reserve_free = max_size, reserve_free

    @property
    def needs_recount(self) -> bool:
        """Whether a count must precede the next reservation, because `max_size` is set and the usage is not exact."""
        return self._max_size is not None and not self._is_exact

    def free_bytes(self, promised_bytes: int = 0) -> int:
        """Return how many bytes can still be reserved, once the promised ones are freed. Raises OSError."""
        free = os.statvfs(self._data_dir)
        self.inodes = Inodes(free.f_files, free.f_favail) if free.f_files else Inodes()
        if free.f_files and not free.f_favail:
            return 0
        with self._lock:
            available = free.f_bavail * free.f_frsize + promised_bytes - self._reserved_disk_bytes - self._reserve_free
            if self._max_size is not None:
                available = min(available, self._max_size - self._bytes - self._reserved_bytes)
        return max(0, available)

    def is_disk_nearly_full(self) -> bool:
        """Return whether blocks begin to avoid the file system, whatever `max_size` is. Raises OSError."""
        free = os.statvfs(self._data_dir)
        return Fill(self._bytes, max(0, free.f_bavail * free.f_frsize - self._reserve_free)).pressure() > 0

    def reserve(self, *sizes: int) -> None:
        """Reserve space for all of these blocks or none, each until its `commit` or `release`. Raises NoSpace."""
        size, disk_bytes = sum(sizes), sum(map(_on_disk, sizes))
        with self._lock:
            used = self._bytes + self._reserved_bytes
            if self._max_size is not None and used + size > self._max_size:
                raise errors.NoSpace(
                    f"no space for {size} bytes: max_size is {self._max_size} and {used} are in use; "
                    "remove something and run `p2pfs-cli gc --empty-trash`, or raise [storage] max_size"
                )
            self._reserved_bytes += size
            self._reserved_disk_bytes += disk_bytes
            self._reserved_files += len(sizes)
            reserved_bytes, reserved_files = self._reserved_disk_bytes, self._reserved_files
        # Query the disk after reserving, so that another thread's write shows either in `free` or in the reservations.
        # Two threads may then both be denied the last of the space, but neither can exceed the limit.
        try:
            free = os.statvfs(self._data_dir)
            self._check_disk(free, size, reserved_bytes, reserved_files)
        except BaseException:
            for block_size in sizes:
                self.release(block_size)
            raise

    def _check_disk(
        self, free: os.statvfs_result, size: int, reserved_bytes: int, reserved_files: int
    ) -> None:
        free_bytes = free.f_bavail * free.f_frsize
        if free_bytes - reserved_bytes < self._reserve_free:
            _raise_no_space(
                f"no space for {size} bytes: {free_bytes} bytes are free on the disk of {self._data_dir}, "
                f"{reserved_bytes} of them for pending writes, and reserve_free keeps {self._reserve_free}"
            )
        # f_files is 0 where inodes are not limited (btrfs).
        if free.f_files and free.f_favail < reserved_files:
            _raise_no_space(f"no space for a file: {free.f_favail} inodes are free on the disk of {self._data_dir}")

    def release(self, size: int) -> None:
        """Cancel the reservation of a block that was not written."""
        with self._lock:
            self._unreserve(size)

    def commit(self, shard: int, size: int) -> None:
        """Turn the reservation of a written block into usage."""
        with self._lock:
            self._unreserve(size)
            self._change(shard, 1, size)

    def remove(self, shard: int, size: int) -> None:
        """Subtract a removed block from the usage."""
        with self._lock:
            self._change(shard, -1, -size)

    def _unreserve(self, size: int) -> None:
        self._reserved_bytes -= size
        self._reserved_disk_bytes -= _on_disk(size)
        self._reserved_files -= 1

    def _change(self, shard: int, blocks: int, size: int) -> None:
        # Clamp at zero: a file may have been damaged or removed by hand since it was counted.
        self._blocks = max(0, self._blocks + blocks)
        self._bytes = max(0, self._bytes + size)
        if self._counted_shards is not None and shard < self._counted_shards:
            self._counted_blocks += blocks
            self._counted_bytes += size

    # --- recount: shard by shard, concurrently with changes --------------------------------------------

    def begin_count(self) -> None:
        """Start a recount at shard 0."""
        with self._lock:
            self._counted_shards = self._counted_blocks = self._counted_bytes = 0

    def count_shard(self, shard: int, blocks: int, size: int, is_unchanged: Callable[[], bool]) -> bool:
        """Add the totals of the shards up to this one. Return False, adding nothing, if they changed during the scan.

        Later changes in these shards are tracked. `is_unchanged` is called under the lock, so no change is lost.
        """
        with self._lock:
            if not is_unchanged():
                return False
            self._counted_shards = shard + 1
            self._counted_blocks += blocks
            self._counted_bytes += size
            return True

    def end_count(self) -> None:
        """Adopt the recounted totals and mark them as exact."""
        with self._lock:
            self._blocks, self._bytes = self._counted_blocks, self._counted_bytes
            self._is_exact = True
            self._counted_shards = None

    def adopt(self, blocks: int, size: int) -> None:
        """Take the totals from the block index instead of counting."""
        with self._lock:
            self._blocks, self._bytes, self._is_exact = blocks, size, True

    def save(self) -> None:
        """Save the counters for the next start, on a clean shutdown. Raises NoSpace, Busy, Refused."""
        if self._is_exact:
            text = b"%d blocks\n%d bytes\n" % (self._blocks, self._bytes)
            write_atomically(os.path.join(self._data_dir, USAGE_FILE), text)


def generation(data_dir: str) -> int | None:
    """Return a number that identifies the last `Space.save`, or None if a `Space` was opened since. Raises OSError."""
    try:
        return os.stat(os.path.join(data_dir, USAGE_FILE)).st_mtime_ns
    except FileNotFoundError:
        return None


def _raise_no_space(text: str) -> NoReturn:
    raise errors.NoSpace(f"{text}; remove something and run `p2pfs-cli gc --empty-trash`, or free space on the disk")


def _on_disk(size: int) -> int:
    """Estimate a file's disk usage: its size rounded up to 4 KiB, plus 4 KiB for its directory entry."""
    return -(-size // 4096) * 4096 + 4096


def _load(path: str, is_new: bool) -> tuple[int, int, bool]:
    with contextlib.suppress(FileNotFoundError):
        totals = _parse(path)
        # Also if the blocks are gone, or the next crash would pass for a clean stop. A rename needs no free space.
        try:
            os.rename(path, f"{path}.old")
            sync_folder(os.path.dirname(path))
        except OSError as error:
            if error.errno != errno.EROFS:  # a read-only disk is opened for reading
                raise
        if totals and not is_new:
            return *totals, True
    if is_new:
        return 0, 0, True
    with contextlib.suppress(FileNotFoundError):
        totals = _parse(f"{path}.old")
        if totals:
            return *totals, False
    return 0, 0, False


def _parse(path: str) -> tuple[int, int] | None:
    with open(path, "rb") as file:
        words = file.read(100).split()
    if len(words) == 4 and words[0].isdigit() and words[2].isdigit() and words[1::2] == [b"blocks", b"bytes"]:
        return int(words[0]), int(words[2])
    return None


class Recount:
    """Recounts a `Space`, shard by shard, concurrently with puts and removals. One runs at a time."""

    def __init__(
        self, space: Space, locks: BlockLocks, sizes: Callable[[int], Iterable[int]],
        existing_shards: Callable[[], Iterable[int]] = lambda: range(SHARDS),
    ) -> None:
        """`sizes` lists a shard's directory and yields its block sizes in bytes.

        `existing_shards` returns the shards that may currently have blocks.
        """
        self._space = space
        self._locks = locks
        self._sizes = sizes
        self._existing_shards = existing_shards
        self._counting = threading.Lock()
        self._is_stopped = False

    def stop(self) -> None:
        """Interrupt a running count and prevent new ones. A count can take minutes on a large disk."""
        self._is_stopped = True

    def run(self) -> None:
        """Count all shards. Propagates errors from `sizes`, and raises Interrupted after `stop`."""
        with self._counting:
            self._count()

    def run_if_needed(self) -> None:
        """Count, unless another thread has just done so."""
        with self._counting:
            if self._space.needs_recount:
                self._count()

    def _count(self) -> None:
        self._space.begin_count()
        # One listing finds the existing shard directories: a small store has few, and probing each missing one is
        # costly. Take the marks first, so that a shard that gets its first block in between is still scanned.
        versions = self._locks.versions()
        for before, shard in itertools.pairwise([-1, *sorted(self._existing_shards()), SHARDS]):
            empty = range(before + 1, shard)
            is_unchanged = functools.partial(self._locks.are_unchanged_since, versions[empty.start : shard], empty)
            is_counted = not empty or self._space.count_shard(empty[-1], 0, 0, is_unchanged)
            self._count_each(range(shard if is_counted else empty.start, min(shard + 1, SHARDS)))
        self._space.end_count()

    def check_running(self) -> None:
        """Raise Interrupted after `stop`."""
        if self._is_stopped:
            raise errors.Interrupted("usage recount cancelled: the node is stopping")

    def _count_each(self, shards: range) -> None:
        self.check_running()
        for shard in shards:
            while not self._count_shard(shard):
                self._locks.wait_for_shard(shard)

    def _count_shard(self, shard: int) -> bool:
        """Count one shard. Return False if it changed during the count."""
        version = self._locks.version(shard)
        blocks = size = 0
        for block_size in self._sizes(shard):
            blocks += 1
            size += block_size
        return self._space.count_shard(
            shard, blocks, size, is_unchanged=lambda: self._locks.is_unchanged_since(version, shard)
        )
