"""Changing single files of a directory, each old or new at any moment, from any thread.

As in `tree_writer` each way goes name by name from the open directory, so that no name, and no symbolic link that is
there, leads elsewhere.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import threading
from collections.abc import Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import local_files
from p2pfs.client.download.attributes import Preserved
from p2pfs.core.ipld.directory import show
from p2pfs.tree import FOLDER

NOT_OURS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY, errno.ETXTBSY, errno.ENOTEMPTY)
"""What is in the way of one file, and not of the others."""
PART = b".p2pfs-update"
"""How names of files end that are on their way; nobody but an update makes such ones."""
READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_PART = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CREAT | os.O_CLOEXEC
Names = tuple[bytes, ...]
"""From the target to a directory in it."""


class Destination(NamedTuple):
    """A name in the directory, and what is there under it."""

    folder: Names
    name: bytes
    old: os.stat_result | None

    @property
    def is_file(self) -> bool:
        """Something is there that can be compared."""
        return self.old is not None and stat.S_ISREG(self.old.st_mode)


class Replacer:
    """Counts what it does. What this user may not change is kept for the end, when all else is done."""

    def __init__(self, target: str, *, delete: bool, dry_run: bool) -> None:
        self.dry_run = dry_run
        self.new = self.changed = self.same = self.deleted = 0
        self.problems: list[str] = []
        self._target = os.fsencode(target)
        self._delete = delete
        self._guard = threading.Lock()
        self._root: int | None = None
        if not dry_run or os.path.lexists(target):
            self._root = os.open(target, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                local_files.lock(self._root, target)
            except BaseException:
                os.close(self._root)
                raise

    def is_same(self) -> None:
        """One more stays as it is."""
        with self._guard:
            self.same += 1

    def is_other(self, place: Destination) -> None:
        """One more is new, or another than was there."""
        if self.dry_run and self._delete and place.old is not None and stat.S_ISDIR(place.old.st_mode):
            self.deleted += self.inside(place)
        with self._guard:
            if place.old is None:
                self.new += 1
            else:
                self.changed += 1

    def open_old(self, place: Destination) -> int | None:
        """The file that is there, for comparing; None when there is none that can be read."""
        if not place.is_file:
            return None
        with contextlib.suppress(OSError), self.folder(place.folder) as folder:
            fd = os.open(place.name, READ, dir_fd=folder)
            if stat.S_ISREG(os.fstat(fd).st_mode):
                return fd
            os.close(fd)
        return None

    def open_part(self, place: Destination, key: str, kept: Preserved) -> int | None:
        """What is to take its place, with what came of it in an earlier try. None: this user may not change it."""
        with self.naming((*place.folder, place.name)), self.folder(place.folder) as folder:
            part = part_name(place.name, key)
            is_private = kept.mode is not None or place.is_file
            for _ in range(2):
                fd = os.open(part, _PART, 0o600 if is_private else 0o666, dir_fd=folder)
                found = os.fstat(fd)
                if stat.S_ISREG(found.st_mode) and found.st_nlink == 1 and found.st_uid == os.geteuid():
                    return fd
                os.close(fd)
                os.unlink(part, dir_fd=folder)
            raise errors.Refused(f"{show(self.path(place.folder, part))} is in the way; remove it")
        return None

    def put_in_place(self, place: Destination, key: str, fd: int, kept: Preserved) -> None:
        """Give a whole file its name, durably."""
        if kept.mode is None and place.old is not None and place.is_file:
            kept = kept._replace(mode=place.old.st_mode)
        kept.set_on(fd)
        os.fsync(fd)
        with self.naming((*place.folder, place.name)), self.folder(place.folder) as folder:
            self.replace(place, part_name(place.name, key), folder)

    def sync_folder(self, folder: Names) -> None:
        """Make the names in a directory durable."""
        with self.folder(folder) as fd:
            os.fsync(fd)

    def adjust(self, place: Destination, fd: int, kept: Preserved) -> None:
        """The content is right, and mode or time are not."""
        if not self.dry_run:
            with self.naming((*place.folder, place.name)):
                kept.set_on(fd)
                os.fsync(fd)
                self.is_other(place)
        else:
            self.is_other(place)

    def replace(self, place: Destination, part: bytes, folder: int) -> None:
        """Give a part its name, whatever had it. An empty directory goes; one with something in it, with `delete`."""
        if place.old is None and exists(place.name, folder):
            raise errors.Refused(f"{show(self.path(place.folder, place.name))} came into being meanwhile")
        if place.old is not None and stat.S_ISDIR(place.old.st_mode):
            if self._delete:
                self.deleted += self.inside(place)
                shutil.rmtree(place.name, dir_fd=folder)
            else:
                os.rmdir(place.name, dir_fd=folder)
        os.rename(part, place.name, src_dir_fd=folder, dst_dir_fd=folder)
        self.is_other(place)

    def remove(self, place: Destination) -> None:
        """Remove what is only here, with all that is in it."""
        assert place.old is not None
        with self.naming((*place.folder, place.name)), self.folder(place.folder) as folder:
            with contextlib.suppress(FileNotFoundError):
                if stat.S_ISDIR(place.old.st_mode):
                    shutil.rmtree(place.name, dir_fd=folder)
                else:
                    os.unlink(place.name, dir_fd=folder)
            os.fsync(folder)

    def inside(self, place: Destination) -> int:
        """How many files and links it is."""
        assert place.old is not None
        if not stat.S_ISDIR(place.old.st_mode):
            return 1
        with contextlib.suppress(OSError), self.folder(place.folder) as folder:
            return sum(
                len(names) + sum(stat.S_ISLNK(_look(name, fd).st_mode) for name in folders)
                for _, folders, names, fd in os.fwalk(place.name, dir_fd=folder)
            )
        return 0

    @contextlib.contextmanager
    def folder(self, names: Names) -> Iterator[int]:
        """A directory below the target, opened name by name."""
        assert self._root is not None
        fd = os.dup(self._root)
        try:
            for name in names:
                above, fd = fd, os.open(name, FOLDER, dir_fd=fd)
                os.close(above)
            yield fd
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def naming(self, names: Names) -> Iterator[None]:
        """What this user may not do is no reason to leave the rest as it is; it is told at the end."""
        path = show(self.path(names))
        try:
            yield
        except OSError as error:
            if error.errno not in NOT_OURS:
                raise local_files.local_error(error, path) from error
            is_full = error.errno == errno.ENOTEMPTY
            why = "a folder that is not empty is in its place; --delete removes it" if is_full else error.strerror
            self.problems.append(f"{path}: {why}")

    def path(self, names: Names, *more: bytes) -> bytes:
        """For messages."""
        return os.path.join(self._target, *names, *more)


def part_name(name: bytes, key: str) -> bytes:
    """The same name each time for the same content, so that an interrupted update is gone on with."""
    tail = b"." + key[-local_files.CID_CHARS :].encode() + PART
    return b"." + name[: local_files.MAX_NAME_BYTES - 1 - len(tail)] + tail


def _look(name: str | bytes, folder: int) -> os.stat_result:
    return os.stat(name, dir_fd=folder, follow_symlinks=False)


def exists(name: bytes, folder: int) -> bool:
    """Is there anything of this name? A link is something."""
    with contextlib.suppress(FileNotFoundError):
        _look(name, folder)
        return True
    return False
