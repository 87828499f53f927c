"""Is a data directory still on the disk that the node began with, and does that disk take anything?"""

from __future__ import annotations

import errno
import os
import time

from p2pfs import errors
from p2pfs.store.datadir import TEMP_ENDING, is_data_dir

PROBE_S = 30.0
"""After so long without a doubt something is written all the same: a disk may fail while nobody stores."""
_NOT_ITS_FAULT = {errno.ENOSPC, errno.EDQUOT, errno.EMFILE, errno.ENFILE, errno.ENOMEM}


class MountCheck:
    """A data directory, told from what else may come to be at its path: an empty mount point, another disk."""

    def __init__(self, path: str) -> None:
        """What is there now is the right one. Raises OSError."""
        self._path = path
        self._probe = os.path.join(path, f"probe{TEMP_ENDING}")
        self._device_and_inode = _identify(path)
        self._probed_at = time.monotonic()
        self._fault = ""
        self.is_in_doubt = False
        """Set by whoever could not write."""

    @property
    def is_there(self) -> bool:
        """One system call."""
        try:
            return _identify(self._path) == self._device_and_inode
        except OSError:
            return False

    def fault(self) -> str:
        """Why nothing can be written, in some words; empty when it can, or when only room lacks.

        Raises Unready when another data directory is there now: what is open here is of the one before.
        """
        if not self.is_there:
            if is_data_dir(self._path):
                raise errors.Unready(f"{self._path} is on another disk than when the node started: start it again")
            self.is_in_doubt = True
            return "it is not mounted any more"
        if self.is_in_doubt or self._fault or time.monotonic() - self._probed_at > PROBE_S:
            self.is_in_doubt = False
            self._fault = self._try()
            self._probed_at = time.monotonic()
        return self._fault

    def _try(self) -> str:
        try:
            fd = os.open(self._probe, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.write(fd, b"x")
                os.fsync(fd)
            finally:
                os.close(fd)
                os.unlink(self._probe)
        except OSError as error:
            return "" if error.errno in _NOT_ITS_FAULT else (error.strerror or str(error)).lower()
        return ""


def _identify(path: str) -> tuple[int, int]:
    found = os.stat(path)
    return found.st_dev, found.st_ino
