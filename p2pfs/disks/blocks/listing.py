"""Lists the blocks on a disk, and corrects the block index wherever the disk differs from it."""

import contextlib
import errno
import logging
import os
import stat
import sys
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.disks import layout
from p2pfs.disks.blocks import blockfile
from p2pfs.disks.blocks.block_locks import BlockLocks
from p2pfs.disks.datadir import disk_error, disk_errors
from p2pfs.disks.index.pack_index import PackIndex
from p2pfs.disks.index.pack_locations import MAX_SMALL_BYTES
from p2pfs.disks.packs.pack_folder import shard_of_pack
from p2pfs.disks.packs.pack_store import PackStore
from p2pfs.formats.ipld.multihash import Multihash, shard_of

log = logging.getLogger(__name__)

SAMPLES = 8
PROBES = 2
"""How many packed blocks a listing of a shard checks. If one is gone, its whole pack is verified."""
MAX_WARNINGS = 100
DAMAGE_ERRNOS = (errno.EIO, errno.EBADMSG, getattr(errno, "EUCLEAN", errno.EIO))
"""The errors from an inode that is on a bad sector, fails its checksum, or is inconsistent."""
_SHARDS = {name: shard for shard, name in enumerate(layout.SHARD_FOLDERS)}


class Listing:
    """The shard directories and packs of one disk. Methods raise NoSpace, Busy or Refused on disk failure."""

    def __init__(self, folder: str, index: PackIndex, locks: BlockLocks, packs: PackStore) -> None:
        self._packs = packs
        self._folder = folder
        self._index = index
        self._locks = locks
        self._redirected: dict[Multihash, str] = {}
        self._damaged: set[str] = set()

    def path(self, block: Multihash) -> str:
        """Return the path of a block's file."""
        name = layout.block_name(block)
        return self._redirected.get(block) or f"{self._folder}/{name[:3]}/{name}"

    def redirect(self, block: Multihash, path: str) -> None:
        """Use a file outside the shard directories for this block. Call this only before other threads use the disk."""
        self._redirected[block] = path
        self.reindex(block)

    def stat(self, block: Multihash) -> os.stat_result | None:
        """Return the status of whatever is at the block's path. A damaged inode counts as absent, so it is repaired."""
        try:
            return blockfile.stat_or_none(path := self.path(block))
        except OSError as error:
            if not self._is_damage(path, error):
                raise disk_error(f"cannot stat {path}", error) from error
            return None

    def _is_damage(self, path: str, error: BaseException | None) -> bool:
        """Return whether the error means a damaged inode, and log that once."""
        if not isinstance(error, OSError) or error.errno not in DAMAGE_ERRNOS:
            return False
        if path not in self._damaged and len(self._damaged) < MAX_WARNINGS:
            self._damaged.add(path)
            log.warning("%s is unreadable, and counts as lost: %s; check the file system", path, error.strerror)
        return True

    def blocks(self, shard: int) -> set[Multihash]:
        """List a shard. Its packed blocks come from the index, since they may be in any pack."""
        self._packs.compare_tables(shard)
        files = self.files(shard)
        packed = self._packs.blocks(shard)
        # A large one costs a seek of its own, which only a pack that may differ from its table is worth.
        first = sorted(packed)[:PROBES]
        probes = [it for it in first if packed[it] <= MAX_SMALL_BYTES or not self._packs.is_stamped(it)]
        if not all(map(self._packs.stat, probes)):
            self._packs.resolve_doubts()
            packed = self._packs.blocks(shard)
        return {*files, *packed}

    def files(self, shard: int) -> list[Multihash]:
        """List a shard's directory in inode order, which approximates the order on the disk."""
        prefix = layout.SHARD_FOLDERS[shard]
        path = os.path.join(self._folder, prefix)
        try:
            with os.scandir(path) as entries:
                names = sorted((it.inode(), it.name) for it in entries if it.name.startswith(prefix))
        except blockfile.NOT_FOUND_ERRORS:
            names = []
        except OSError as error:
            raise disk_error(f"cannot list {path}", error) from error
        blocks = [block for _, name in names if (block := layout.parse_name(name)) and block not in self._redirected]
        blocks += [block for block in self._redirected if shard_of(block) == shard]
        indexed = self._index.files(shard, sys.maxsize)
        for block in [*(it for it in blocks if it not in indexed), *indexed.difference(blocks)]:
            with contextlib.suppress(errors.NoSpace, errors.Refused):  # one damaged inode must not hide the rest
                self.note(block, block not in indexed)
        return blocks

    def sizes(self, shard: int) -> Iterator[int]:
        """Yield the size in bytes of each block in a shard. In a damaged directory, only indexed files are tried."""
        try:
            blocks = self.files(shard)
        except (errors.NoSpace, errors.Refused) as error:
            if not self._is_damage(os.path.join(self._folder, layout.SHARD_FOLDERS[shard]), error.__cause__):
                raise
            blocks = list(self._index.files(shard, sys.maxsize))
        yield from (packed := self._packs.blocks(shard)).values()
        for block in (it for it in blocks if it not in packed):
            if (info := self.stat(block)) and stat.S_ISREG(info.st_mode):
                yield info.st_size
            else:
                self.note(block, False)

    def shards(self) -> set[int]:
        """Return the shards that have a directory, a pack to verify, or entries in the index."""
        with disk_errors(f"cannot list {self._folder}"):
            names = set(os.listdir(self._folder))
        listed = {_SHARDS[name] for name in names if name in _SHARDS}
        self._packs.survey()
        listed.update(map(shard_of_pack, self._packs.ids()))
        return listed.union(map(shard_of, self._redirected), self._index.shards())

    def modified_shards(self, since_ns: int) -> Iterator[int]:
        """Yield the shards whose directory has changed since this Unix time, or is gone with its files."""
        for shard in sorted(self.shards()):
            try:
                if os.stat(os.path.join(self._folder, layout.SHARD_FOLDERS[shard])).st_ctime_ns >= since_ns:
                    yield shard
            except OSError:
                if self._index.has_had_files(shard):
                    yield shard

    def note(self, block: Multihash, is_present: bool) -> None:
        """Correct the index if it contradicts what the caller has just seen of the block's file."""
        if self._index.place(block):
            if is_present:
                self._index.unpacked_shards.add(shard_of(block))
            return
        if is_present == (block in self._index) or self._locks.is_locked(block):
            return  # a change in progress updates the index itself
        # Only a regular file is ever indexed. Locking anything else would make a recount repeat its shard forever.
        if not is_present or ((info := self.stat(block)) and stat.S_ISREG(info.st_mode)):
            self.reindex(block)

    def reindex(self, block: Multihash) -> bool:
        """Set the block's index entry from its file, and return whether there is one."""
        with self._locks.lock_block(block):
            if self._index.place(block):
                return True
            self._index.has_corrected = True
            info = self.stat(block)
            if info is None or not stat.S_ISREG(info.st_mode):
                self._index.remove(block)
                self._index.note_loss(block)
                return False
            self._index.add(block, info.st_size)
            return True

    def has_lost_many(self) -> bool:
        """Check a random index entry against the disk, and a few more if its file is gone."""
        missing = 0
        for _ in range(SAMPLES):
            block = self._index.first_from(os.urandom(8)) or self._index.first_from(b"")
            if block is not None and self._index.place(block):
                self._packs.stat(block)  # a loss puts its pack in doubt
            elif block is not None:
                missing += self.stat(block) is None and not self.reindex(block)
            self._index.flush()
            if not missing:
                break
        return missing > 1
