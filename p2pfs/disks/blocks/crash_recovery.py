"""Recovers the blocks that a crash left in the `incoming` or the write-ahead log of an earlier version."""

import contextlib
import errno
import logging
import os
import stat

from p2pfs.disks import layout
from p2pfs.disks.blocks import blockfile
from p2pfs.disks.blocks.blockfile import NewFile, ShardFolders
from p2pfs.disks.blocks.listing import DAMAGE_ERRNOS, Listing
from p2pfs.disks.datadir import sync_file
from p2pfs.disks.migrate import incoming, write_ahead_log
from p2pfs.formats.ipld.multihash import Multihash
from p2pfs.protocol.wire import MAX_SMALL

log = logging.getLogger(__name__)


class Recovery:
    """The crash recovery of one disk. It runs before the disk is used. Methods raise OSError."""

    def __init__(self, folder: str, listing: Listing, shards: ShardFolders) -> None:
        self._incoming = os.path.join(folder, layout.INCOMING)
        self._temp = os.path.join(folder, layout.TEMP, layout.TEMP_FOLDERS[0])
        self._listing = listing
        self._shards = shards
        self._logs = write_ahead_log.logs(folder)
        self._extracted: list[str] = []

    def run(self, is_unclean: bool) -> bool:
        """Put the blocks into place, durably. Return False if the last shutdown was clean, and left nothing to do."""
        if not (self._move_incoming() or self._logs or is_unclean):
            return False
        # After an unclean shutdown, a block may have been renamed without its directory being synced. `has` will report
        # it from now on, so it must be made durable.
        with self._shards.syncing_all():
            failures = sum(not self._replay(block, data) for block, data in write_ahead_log.replay(self._logs))
        if not failures:
            for path in self._logs:
                os.unlink(path)
        return True

    def run_read_only(self, scratch: str | None) -> None:
        """Make the blocks readable without writing to the disk.

        Those that are only in the log are extracted into the directory `scratch`, until `remove_extracted`.
        """
        for block, path in incoming.intact_files(self._incoming, self._skip, delete_torn=False):
            self._listing.redirect(block, path)
        if scratch is None:
            return
        prefix = os.urandom(8).hex()  # other disks may have the same blocks
        for block, data in write_ahead_log.replay(self._logs):
            with contextlib.suppress(OSError):
                if _has_content(self._listing.path(block), data):
                    self._listing.reindex(block)
                    continue
            self._extracted.append(path := os.path.join(scratch, f"{prefix}.{layout.block_name(block)}"))
            try:
                with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                    file.write(data)
            except OSError as error:
                self._skip(block, error)
            else:
                self._listing.redirect(block, path)

    def remove_extracted(self) -> None:
        """Delete the files that `run_read_only` wrote. Never raises."""
        while self._extracted:
            with contextlib.suppress(OSError):  # the next start of the node removes it
                os.unlink(self._extracted.pop())

    def _skip(self, block: Multihash, error: OSError) -> None:
        log.warning("the recovery of %s is left for the next start: %s", self._listing.path(block), error)
        self._listing.reindex(block)

    def _move_incoming(self) -> bool:
        """Move the intact blocks in `incoming` into place. Return whether there were any."""
        files = list(incoming.intact_files(self._incoming, self._skip))
        for block, path in files:
            try:
                self._shards.ensure(os.path.dirname(target := self._listing.path(block)))
                os.rename(path, target)
            except OSError as error:
                if error.errno not in (errno.ENOSPC, errno.EDQUOT, *DAMAGE_ERRNOS):
                    raise
                self._skip(block, error)
            else:
                self._listing.reindex(block)
        return bool(files)

    def _replay(self, block: Multihash, data: memoryview) -> bool:
        """Give a logged block its file. Return False if that could not be written."""
        path = self._listing.path(block)
        try:
            is_intact = _has_content(path, data)
            if is_intact and not self._shards.has_full_sync:
                sync_file(path)
            if not is_intact and os.path.isfile(path):
                os.unlink(path)
        except OSError as error:
            if error.errno not in DAMAGE_ERRNOS:
                raise
            self._skip(block, error)
            return False
        if is_intact:
            self._listing.reindex(block)
            return True
        new = NewFile(path, os.path.join(self._temp, layout.block_name(block)), data)
        blockfile.write_files([new], self._shards, is_durable=self._shards.has_full_sync)  # `run` syncs them
        self._listing.reindex(block)
        return new.error is None


def _has_content(path: str, data: memoryview) -> bool:
    info = blockfile.stat_or_none(path)
    if info is None or not stat.S_ISREG(info.st_mode):
        return False
    try:
        with open(path, "rb") as file:
            # After a failed write, the page cache still has the content that the disk lacks. This drops it.
            blockfile.start_writeback(file.fileno())
            return file.read(MAX_SMALL + 1) == data
    except OSError as error:
        if error.errno not in DAMAGE_ERRNOS:
            raise
        return False
