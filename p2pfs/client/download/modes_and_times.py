"""Applies the modes and times stored with --preserve to downloaded files."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
import time
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.part_files import keeps_rights

PERMISSIONS = 0o777 | stat.S_ISVTX
"""The setuid and setgid bits are unsafe on untrusted files, so a download never adds them."""
SET_ID = stat.S_ISUID | stat.S_ISGID
MAX_SECONDS = 1 << 62
"""The limit of the system call. File systems clamp a time to their own range."""


class FileAttrs(NamedTuple):
    """Mode and time from LIST, STAT or an encrypted directory's index. A field is None if it was not stored."""

    mode: int | None = None
    mtime: tuple[int, int] | None = None
    """Seconds and nanoseconds."""

    def mode_over(self, local: int) -> int:
        """Return the mode for an entry that has the `st_mode` `local` now. A directory keeps its special bits."""
        if self.mode is None:
            return stat.S_IMODE(local)
        kept = SET_ID | stat.S_ISVTX if stat.S_ISDIR(local) else SET_ID & self.mode
        return self.mode & PERMISSIONS | local & kept

    def apply(self, fd: int) -> None:
        """Apply the attributes to an open file or directory, ignoring the umask. The next sync makes them durable."""
        if self.mode is not None:
            set_mode(fd, self.mode_over(os.fstat(fd).st_mode))
        if self.mtime is not None:
            with _unless_mount_decides(fd):
                os.utime(fd, ns=self.times)

    def apply_to_link(self, name: bytes, folder: int | None) -> None:
        """Set the time of a symbolic link, which has no mode."""
        if self.mtime is not None:
            os.utime(name, ns=self.times, dir_fd=folder, follow_symlinks=False)

    def matches(self, st: os.stat_result) -> bool:
        """Return whether an entry already has these attributes."""
        return stat.S_IMODE(st.st_mode) == self.mode_over(st.st_mode) and (
            self.mtime is None or st.st_mtime_ns == self.times[1]
        )

    @property
    def times(self) -> tuple[int, int]:
        """The access time (now) and modification time, for `os.utime`."""
        assert self.mtime is not None
        return time.time_ns(), self.mtime[0] * 10**9 + self.mtime[1]


NO_ATTRS = FileAttrs()


def close_to_others(fd: int) -> None:
    """Leave an open file or directory to its owner alone."""
    set_mode(fd, stat.S_IMODE(os.fstat(fd).st_mode) & ~0o077)


def set_mode(fd: int, mode: int) -> None:
    """Change a mode, if it differs and the file system has modes."""
    if stat.S_IMODE(os.fstat(fd).st_mode) != mode:
        with _unless_mount_decides(fd):
            os.fchmod(fd, mode)


@contextlib.contextmanager
def _unless_mount_decides(fd: int) -> Iterator[None]:
    """Ignore a refusal by a file system such as exFAT, where all files have the owner and mode of the mount."""
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS):
            raise
        path = os.readlink(f"/proc/self/fd/{fd}")
        with contextlib.suppress(OSError):
            if not keeps_rights(path if os.path.ismount(path) else os.path.dirname(path)):
                return
        raise


def parse_attrs(row: object) -> FileAttrs:
    """Read `mode` and `mtime` from a JSON object or any object with those fields. Raises Malformed."""
    mode, mtime = (
        row.get(name) if isinstance(row, Mapping) else getattr(row, name, None) for name in ("mode", "mtime")
    )
    if mode is None and mtime is None:
        return NO_ATTRS
    if mode is not None and (type(mode) is not int or mode < 0):
        raise errors.Malformed(f"{str(mode)[:40]!r} is not a valid file mode")
    if mtime is not None:
        if not isinstance(mtime, (list, tuple)) or [type(part) for part in mtime] != [int, int]:
            raise errors.Malformed(f"{str(mtime)[:40]!r} is not a valid time: expected seconds and nanoseconds")
        if abs(mtime[0]) > MAX_SECONDS or not 0 <= mtime[1] < 10**9:
            raise errors.Malformed(f"{str(mtime)[:40]!r} is out of range for a file time")
        mtime = (mtime[0], mtime[1])
    return FileAttrs(mode, mtime)
