"""Reads and verifies the block files of one disk, and quarantines the corrupt ones."""

import contextlib
import os
import stat
from posix import close  # the patched os.close makes another system call

from p2pfs import errors
from p2pfs.disks import device_reads, layout
from p2pfs.disks.blocks import blockfile, direct_io
from p2pfs.disks.blocks.blockfile import NOT_FOUND_ERRORS
from p2pfs.disks.blocks.listing import Listing
from p2pfs.disks.blocks.quarantine import Quarantine
from p2pfs.disks.blocks.reflink import can_reflink, reflink_range
from p2pfs.disks.blocks.store_interface import check_buffer
from p2pfs.disks.datadir import RESOURCE_ERRNOS, disk_error
from p2pfs.disks.device_reads import BadSectors, ReadFailed, RecentReads
from p2pfs.formats.ipld.multihash import Multihash, matches
from p2pfs.protocol.wire import MAX_BLOCK

_WHOLE = device_reads.pages_of(0, MAX_BLOCK)


class BlockReader:
    """The read path of a `DiskStore`. Thread-safe."""

    def __init__(self, listing: Listing, quarantine: Quarantine, is_direct: bool) -> None:
        self._listing = listing
        self._path = listing.path
        self._quarantine = quarantine
        self._is_direct = is_direct
        self._recent_reads = RecentReads()
        self._bad_sectors = BadSectors()

    def read(self, block: Multihash, into: memoryview, from_device: bool = False) -> int:
        """See `BlockStore.read`, and for `from_device`, `BlockStore.verify`."""
        check_buffer(into)
        path = self._path(block)
        inode = read_error = None
        try:
            # O_NONBLOCK keeps a FIFO in place of a block from hanging the thread.
            fd = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
            try:
                inode = (info := os.fstat(fd)).st_ino
                length = self._read_file(block, fd, info, into[:MAX_BLOCK], from_device)
                # A FIFO yields no bytes, so it would pass for the empty block.
                if length is not None and stat.S_ISREG(info.st_mode) and matches(block, into[:length]):
                    return length
            finally:
                close(fd)
        except NOT_FOUND_ERRORS:
            self._listing.note(block, False)
            raise not_found(block) from None
        except OSError as error:
            if error.errno in RESOURCE_ERRNOS:
                raise disk_error(f"cannot read {path}", error) from error
            read_error = error.strerror
        raise self._give_up(block, inode, read_error)

    def _give_up(self, block: Multihash, inode: int | None, read_error: str | None) -> errors.Corrupt:
        error = self._quarantine.add_corrupt(block, self._path(block), inode, read_error)
        if not error.is_in_place:
            self._bad_sectors.forget((block, inode))
        return error

    def read_unchecked(self, block: Multihash, into: memoryview) -> int:
        """See `BlockStore.read_unchecked`."""
        check_buffer(into)
        with contextlib.suppress(errors.Refused):
            return self.read_quickly(block, into)
        return self.read(block, into)  # it diagnoses the problem

    def read_quickly(self, block: Multihash, into: memoryview) -> int:
        """Read a file that fits, unverified. Raises NotFound, Corrupt, and Refused for any other problem."""
        try:
            fd = os.open(self._path(block), os.O_RDONLY | os.O_NONBLOCK)
            try:
                size = (info := os.fstat(fd)).st_size
                if 0 < size <= min(len(into), MAX_BLOCK) and self._read_file(block, fd, info, into[:size]) == size:
                    return size
            finally:
                close(fd)
        except NOT_FOUND_ERRORS:
            self._listing.note(block, False)
            raise not_found(block) from None
        except OSError as error:
            if isinstance(error, ReadFailed) and error.errno not in RESOURCE_ERRNOS:  # `read` would wait for it again
                raise self._give_up(block, info.st_ino, error.strerror) from None
            raise errors.Refused(f"block {layout.block_name(block)} cannot be read: {error.strerror}") from None
        raise errors.Refused(f"block {layout.block_name(block)} does not have the expected size")

    def _read_file(
        self, block: Multihash, fd: int, info: os.stat_result, into: memoryview, from_device: bool = False
    ) -> int | None:
        size = info.st_size
        with self._bad_sectors.reading((block, info.st_ino), _WHOLE):
            if from_device and stat.S_ISREG(info.st_mode):
                return device_reads.read_into(fd, 0, into) if size <= len(into) else None
            is_direct = self._is_direct and size >= direct_io.MIN_BYTES and not self._recent_reads.is_reread(block)
            length = (direct_io.read(fd, into[:size]) if is_direct else 0) or os.readv(fd, [into])
            # Each system call hands over the GIL, so do not read again only to see the end of the file.
            return length if length == size else blockfile.read(fd, into, length)

    def reflink_into(self, block: Multihash, fd: int, offset: int) -> bool:
        """See `BlockStore.reflink_into`."""
        try:
            source = os.open(self._path(block), os.O_RDONLY | os.O_NONBLOCK)
        except OSError:
            return False
        try:
            size = os.fstat(source).st_size
            return can_reflink(offset, size) and reflink_range(source, 0, size, fd, offset)
        except OSError:  # `read` will report the problem
            return False
        finally:
            close(source)


def not_found(block: Multihash) -> errors.NotFound:
    """Return the error for a block that has no file."""
    return errors.NotFound(f"block {layout.block_name(block)} is not on this disk")
