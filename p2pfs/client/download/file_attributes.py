"""Gives downloaded files their owner, rights and times, also those that were stored with --preserve.

A new file is as private as its source was. A replacement gets the owner, group, mode, ACL and other extended attributes
of the old one.
"""

import contextlib
import errno
import os
import stat
import time
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.part_files import keeps_rights
from p2pfs.local.origin import Origin

PERMISSIONS = 0o777 | stat.S_ISVTX
"""The setuid and setgid bits are unsafe on untrusted files, so a download never adds them."""
SET_ID = stat.S_ISUID | stat.S_ISGID
MAX_SECONDS = 1 << 62
"""The limit of the system call. File systems clamp a time to their own range."""

ACL = "system.posix_acl_access"
_RULES = (ACL, "system.nfs4_acl", "security.selinux")
"""The attributes that decide about access. Capabilities and signatures belong to the old content."""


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


@contextlib.contextmanager
def saving(target: str, key: str, origin: Origin, attrs: FileAttrs, force: bool) -> Iterator[int]:
    """Yield the part file for a single file. Once the block has filled it, make it durable and rename it into place."""
    part, replaces = part_files.part_path(target, key), os.path.isfile(target) and not os.path.islink(target)
    with part_files.part_file(part, replaces or attrs.mode is not None or origin.holds_private) as fd:
        if replaces and os.geteuid():  # find out before the transfer
            try:
                take_owner(fd, os.lstat(target))
            except PermissionError as error:
                raise errors.Refused(f"{target} is not replaced: {error.strerror}; remove it first") from None
        yield fd
        take_access(fd, target, attrs)
        os.fsync(fd)
        part_files.publish(part, target, force)


def take_owner(fd: int, old: os.stat_result) -> None:
    """Give a new file the owner and group of the old one. Raises PermissionError if this user may not."""
    new = os.fstat(fd)
    if (new.st_uid, new.st_gid) != (old.st_uid, old.st_gid):
        try:
            os.fchown(fd, old.st_uid, old.st_gid)
        except PermissionError:
            raise PermissionError(errno.EPERM, "a new file would not have its owner and group") from None


def take_access(fd: int, old_path: str | bytes, attrs: FileAttrs) -> None:
    """Make a complete new file ready to replace `old_path`, and apply the stored attributes. Raises OSError."""
    try:
        old = os.lstat(old_path)
    except FileNotFoundError:
        old = None
    if old is not None and stat.S_ISREG(old.st_mode):
        take_owner(fd, old)
        _copy_extended_attributes(old_path, fd)
        set_mode(fd, attrs.mode_over(old.st_mode))
    attrs.apply(fd)


def _copy_extended_attributes(old_path: str | bytes, fd: int) -> None:
    try:
        names = os.listxattr(old_path, follow_symlinks=False)
    except OSError as error:
        if error.errno == errno.EOPNOTSUPP:
            return
        raise
    if ACL not in names and ACL in os.listxattr(fd):  # from the directory's default
        os.removexattr(fd, ACL)
    for name in sorted(names, key=_RULES.__contains__):  # an ACL may end our own right to write the others
        if name in _RULES:
            os.setxattr(fd, name, os.getxattr(old_path, name, follow_symlinks=False))
        elif name.startswith("user."):
            with contextlib.suppress(PermissionError):  # they are as unreadable as the file
                os.setxattr(fd, name, os.getxattr(old_path, name, follow_symlinks=False))
