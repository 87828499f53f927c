"""Applies the modes and times stored with --preserve to downloaded files."""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Mapping
from typing import NamedTuple

from p2pfs import errors

PERMISSIONS = 0o777
"""Like tar for ordinary users, drop the setuid, setgid and sticky bits, which are unsafe on untrusted files."""
MAX_SECONDS = 1 << 62
"""The limit of the system call. File systems clamp a time to their own range."""


class FileAttrs(NamedTuple):
    """Mode and time from LIST, STAT or an encrypted directory's index. A field is None if it was not stored."""

    mode: int | None = None
    mtime: tuple[int, int] | None = None
    """Seconds and nanoseconds."""

    def apply(self, fd: int) -> None:
        """Apply the attributes to an open file or directory, ignoring the umask. The next sync makes them durable."""
        if self.mode is not None:
            os.fchmod(fd, self.mode & PERMISSIONS)
        if self.mtime is not None:
            os.utime(fd, ns=self.times)

    def apply_to_link(self, name: bytes, folder: int | None) -> None:
        """Set the time of a symbolic link, which has no mode."""
        if self.mtime is not None:
            os.utime(name, ns=self.times, dir_fd=folder, follow_symlinks=False)

    def matches(self, st: os.stat_result) -> bool:
        """Return whether a file already has these attributes."""
        return (self.mode is None or stat.S_IMODE(st.st_mode) == self.mode & PERMISSIONS) and (
            self.mtime is None or st.st_mtime_ns == self.times[1]
        )

    @property
    def times(self) -> tuple[int, int]:
        """The access time (now) and modification time, for `os.utime`."""
        assert self.mtime is not None
        return time.time_ns(), self.mtime[0] * 10**9 + self.mtime[1]


NO_ATTRS = FileAttrs()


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
