"""The hidden folder beside a target in which a directory comes to be."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.client import local_files

TREE = "tree"


@contextlib.contextmanager
def part_folder(path: str) -> Iterator[None]:
    """A folder that only we can enter, locked. It stays for the next try unless nothing was put into it.

    Raises Refused when it is somebody else's, or in use.
    """
    fd = _open_part(path)
    with local_files.named_if_left(path):
        try:
            yield
        finally:
            for empty in (os.path.join(path, TREE), path):
                with contextlib.suppress(OSError):
                    os.rmdir(empty)
            os.close(fd)


def _open_part(path: str) -> int:
    while True:
        with contextlib.suppress(FileExistsError):
            os.mkdir(path, 0o700)
        try:
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            continue
        except OSError as error:
            if error.errno in (errno.ENOTDIR, errno.ELOOP):
                raise errors.Refused(f"{path} is in the way and no folder; remove it") from None
            raise
        try:
            local_files.lock(fd, path)
            what = os.fstat(fd)
            if what.st_uid != os.geteuid() or stat.S_IMODE(what.st_mode) & 0o077:
                raise errors.Refused(f"{path} is in the way: not a private folder of yours; remove it")
            if local_files.is_at(fd, path):
                return fd
        except BaseException:
            os.close(fd)
            raise
        # Whoever had the lock before us was done and took it away; at its place may be that of a third.
        os.close(fd)
