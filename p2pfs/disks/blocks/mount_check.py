"""Checks that the data directory is still on the disk that the node started with, and that the disk is writable."""

import errno
import os
import tempfile
import time
from collections.abc import Callable

from p2pfs import errors
from p2pfs.disks.datadir import TEMP_SUFFIX, is_data_dir, sync_folder

PROBE_S = 30.0
"""The interval of write probes when no write has failed, since a disk can also fail while idle."""
_RESOURCE_ERRNOS = {errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM}


class MountCheck:
    """Distinguishes the data directory from anything that later takes its path: an empty mount point, another disk."""

    def __init__(self, path: str) -> None:
        """Record the identity of the directory that is at `path` now. Raises OSError."""
        self._path = path
        self._device_and_inode = _identify(path)
        self._probed_at = time.monotonic()
        self._fault = ""
        self.needs_probe = False
        """Set by a caller whose write failed, to trigger a probe."""

    @property
    def is_mounted(self) -> bool:
        """Whether the original directory is still at its path. Costs one system call."""
        try:
            return _identify(self._path) == self._device_and_inode
        except OSError:
            return False

    @property
    def is_probe_due(self) -> bool:
        """Whether `fault` would try a write."""
        return self.needs_probe or bool(self._fault) or time.monotonic() - self._probed_at > PROBE_S

    def fault(self) -> str:
        """Return a short reason why the disk is unwritable, or "" if it is writable or merely full.

        Raises Unready if another data directory has taken the path, because open files still refer to the old one.
        """
        if not self.is_mounted:
            if is_data_dir(self._path):
                raise errors.Unready(f"{self._path} is on a different disk than at startup: restart the node")
            self.needs_probe = True
            return "it is not mounted any more"
        if self.is_probe_due:
            is_routine = not (self.needs_probe or self._fault) and os.access(self._path, os.W_OK)
            self.needs_probe = False
            self._fault = self._probe_write(_touch_folder if is_routine else _write_file)
            self._probed_at = time.monotonic()
        return self._fault

    def takes_writes(self) -> bool:
        """Return whether a write reaches the device now. If not, the next `fault` looks closer."""
        if self.is_mounted and not self._probe_write(_touch_folder):
            return True
        self.needs_probe = True
        return False

    def _probe_write(self, write: Callable[[str], None]) -> str:
        try:
            write(self._path)
        except OSError as error:
            return "" if error.errno in _RESOURCE_ERRNOS else (error.strerror or str(error)).lower()
        return ""


def _write_file(folder: str) -> None:
    # Several threads may probe at once, so each has a file of its own. It has no name that a crash could leave.
    with tempfile.TemporaryFile(buffering=0, suffix=TEMP_SUFFIX, dir=folder) as file:
        file.write(b"x")
        os.fsync(file.fileno())


def _touch_folder(folder: str) -> None:
    """This has to reach the disk too. On ext4 it takes a fifth of the bytes of a new file, and half of the flushes."""
    os.utime(folder)
    sync_folder(folder)


def _identify(path: str) -> tuple[int, int]:
    info = os.stat(path)
    return info.st_dev, info.st_ino
