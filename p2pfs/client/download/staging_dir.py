"""Manages the hidden staging directory next to the target, in which a directory download is assembled."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterator

from p2pfs import errors
from p2pfs.client import part_files

TREE = "tree"


@contextlib.contextmanager
def staging_folder(path: str) -> Iterator[None]:
    """Create and lock a private staging directory. Unless it is empty, it is kept for a retry.

    Raises Refused if it belongs to another user or is in use.
    """
    fd = _open_staging(path)
    with part_files.note_leftover(path):
        try:
            yield
        finally:
            for empty in (os.path.join(path, TREE), path):
                with contextlib.suppress(OSError):
                    os.rmdir(empty)
            os.close(fd)


def _open_staging(path: str) -> int:
    while True:
        with contextlib.suppress(FileExistsError):
            os.mkdir(path, 0o700)
        try:
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            continue
        except OSError as error:
            if error.errno in (errno.ENOTDIR, errno.ELOOP):
                raise errors.Refused(f"{path} is in the way and is not a folder; remove it") from None
            raise
        try:
            part_files.lock(fd, path)
            st = os.fstat(fd)
            if st.st_uid != os.geteuid() or stat.S_IMODE(st.st_mode) & 0o077:
                raise errors.Refused(f"{path} is in the way: not a private folder of yours; remove it")
            if part_files.is_same_file(fd, path):
                return fd
        except BaseException:
            os.close(fd)
            raise
        # The previous lock holder finished and removed the directory. A third process may have created a new one.
        os.close(fd)
