"""Decides who may use a downloaded file. A new one is as private as its source was, and a replacement gets the owner,
group, mode, ACL and other extended attributes of the old one.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.download.modes_and_times import FileAttrs, set_mode
from p2pfs.core.source.origin import Origin

ACL = "system.posix_acl_access"
_RULES = (ACL, "system.nfs4_acl", "security.selinux")
"""The attributes that decide about access. Capabilities and signatures belong to the old content."""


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
