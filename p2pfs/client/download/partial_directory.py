"""Keeps an incomplete directory download: its hidden staging directory, and the entries that could not be fetched."""

import contextlib
import errno
import os
import stat
from collections.abc import Iterator, Sequence

from p2pfs import errors
from p2pfs.client import part_files
lazy from p2pfs.formats.ipld.directory import quote_name

TREE = "tree"
UNFINISHED = "unfinished"
"""A file in the staging directory of a tree that is in place without some of its files. It holds the tree's inode."""

MAX_SHOWN = 20
UNDELIVERED = (errors.Unavailable, errors.NotFound)
"""The errors that concern the blocks of one entry."""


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


def mark_unfinished(target: str, key: str) -> None:
    """Remember that the tree about to be published lacks files, so that the same get may complete it."""
    part = part_files.part_path(target, key)
    with open(os.path.join(part, UNFINISHED), "w", encoding="ascii") as file:
        file.write(str(os.stat(os.path.join(part, TREE)).st_ino))


def is_unfinished(target: str, key: str) -> bool:
    """Return whether a directory is what a get of the same content left unfinished."""
    target = target.rstrip("/")
    with contextlib.suppress(OSError), open(os.path.join(part_files.part_path(target, key), UNFINISHED), "rb") as file:
        st = os.lstat(target)
        return os.fstat(file.fileno()).st_uid == st.st_uid and file.read(32) == b"%d" % st.st_ino
    return False


def mark_finished(target: str, key: str) -> None:
    """Undo `mark_unfinished`, if it was called."""
    part = part_files.part_path(target.rstrip("/"), key)
    with contextlib.suppress(OSError):
        os.unlink(os.path.join(part, UNFINISHED))
        os.rmdir(part)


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
            is_private = st.st_uid == os.geteuid() and not stat.S_IMODE(st.st_mode) & 0o077
            if not is_private and part_files.keeps_rights(os.path.dirname(path)):
                raise errors.Refused(f"{path} is in the way: not a private folder of yours; remove it")
            if part_files.is_same_file(fd, path):
                return fd
        except BaseException:
            os.close(fd)
            raise
        # The previous lock holder finished and removed the directory. A third process may have created a new one.
        os.close(fd)


def listed(texts: Sequence[str]) -> str:
    """Join the first few texts, and count the rest."""
    more = len(texts) - MAX_SHOWN
    return "; ".join(texts[:MAX_SHOWN]) + (f"; and {more} more" if more > 0 else "")


class Missing:
    """The files and directories whose blocks the node could not get. Any thread may add to it."""

    def __init__(self) -> None:
        self.entries: list[tuple[tuple[bytes, ...], errors.P2pfsError]] = []
        """The components of each path, and its error."""

    def check(self, target: str, problems: Sequence[str]) -> None:
        """If anything is missing, raise an error that names it. It is NotFound only if waiting cannot help."""
        if not self.entries:
            return
        cause = min((error for _, error in self.entries), key=lambda it: not it.is_retryable)
        paths = [quote_name(b"/".join(names) or b".") for names in sorted(names for names, _ in self.entries)]
        error = type(cause)(f"{target} got everything but {listed(paths)}: {cause}")
        if problems:
            error.add_note(f"it also could not write {listed(problems)}")
        error.add_note("run the same get again to fetch the rest")
        raise error
