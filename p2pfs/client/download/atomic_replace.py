"""Replaces individual files in a directory tree atomically, from any thread.

As in `tree_writer`, paths are resolved one component at a time from the open root, so neither a name nor an existing
symbolic link can escape it.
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
"""Errors that affect a single file and need not stop the update."""
PART = b".p2pfs-update"
"""Suffix of temporary files. Only updates create such names."""
READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_PART = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CREAT | os.O_CLOEXEC
Names = tuple[bytes, ...]
"""The path components from the target to a directory inside it."""


class Destination(NamedTuple):
    """A destination path and the stat result of whatever is currently there."""

    folder: Names
    name: bytes
    old: os.stat_result | None

    @property
    def is_file(self) -> bool:
        """Whether a regular file exists there to compare with."""
        return self.old is not None and stat.S_ISREG(self.old.st_mode)


class Replacer:
    """Applies and counts changes. Permission errors are collected and reported after everything else is done."""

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
        """Count an unchanged entry."""
        with self._guard:
            self.same += 1

    def is_other(self, place: Destination) -> None:
        """Count a new or changed entry."""
        if self.dry_run and self._delete and place.old is not None and stat.S_ISDIR(place.old.st_mode):
            self.deleted += self.inside(place)
        with self._guard:
            if place.old is None:
                self.new += 1
            else:
                self.changed += 1

    def open_old(self, place: Destination) -> int | None:
        """Open the existing file for comparison, or return None if there is no readable file."""
        if not place.is_file:
            return None
        with contextlib.suppress(OSError), self.folder(place.folder) as folder:
            fd = os.open(place.name, READ, dir_fd=folder)
            if stat.S_ISREG(os.fstat(fd).st_mode):
                return fd
            os.close(fd)
        return None

    def open_part(self, place: Destination, key: str, kept: Preserved) -> int | None:
        """Open the replacement's part file, keeping data from an earlier attempt. Return None if access is denied."""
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
        """Set the attributes of a complete part file, sync it and rename it into place."""
        if kept.mode is None and place.old is not None and place.is_file:
            kept = kept._replace(mode=place.old.st_mode)
        kept.set_on(fd)
        os.fsync(fd)
        with self.naming((*place.folder, place.name)), self.folder(place.folder) as folder:
            self.replace(place, part_name(place.name, key), folder)

    def sync_folder(self, folder: Names) -> None:
        """Sync a directory, so that its entries are durable."""
        with self.folder(folder) as fd:
            os.fsync(fd)

    def adjust(self, place: Destination, fd: int, kept: Preserved) -> None:
        """Fix the mode and time of a file whose content is already correct."""
        if not self.dry_run:
            with self.naming((*place.folder, place.name)):
                kept.set_on(fd)
                os.fsync(fd)
                self.is_other(place)
        else:
            self.is_other(place)

    def replace(self, place: Destination, part: bytes, folder: int) -> None:
        """Rename a part over the destination. A non-empty directory there is removed only with `delete`."""
        if place.old is None and exists(place.name, folder):
            raise errors.Refused(f"{show(self.path(place.folder, place.name))} was created meanwhile")
        if place.old is not None and stat.S_ISDIR(place.old.st_mode):
            if self._delete:
                self.deleted += self.inside(place)
                shutil.rmtree(place.name, dir_fd=folder)
            else:
                os.rmdir(place.name, dir_fd=folder)
        os.rename(part, place.name, src_dir_fd=folder, dst_dir_fd=folder)
        self.is_other(place)

    def remove(self, place: Destination) -> None:
        """Remove a local-only entry recursively."""
        assert place.old is not None
        with self.naming((*place.folder, place.name)), self.folder(place.folder) as folder:
            with contextlib.suppress(FileNotFoundError):
                if stat.S_ISDIR(place.old.st_mode):
                    shutil.rmtree(place.name, dir_fd=folder)
                else:
                    os.unlink(place.name, dir_fd=folder)
            os.fsync(folder)

    def inside(self, place: Destination) -> int:
        """Count the files and symbolic links at or below the destination."""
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
        """Open a directory below the target, one component at a time."""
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
        """Record NOT_OURS errors for the final report and continue. Raise other OSErrors with the path."""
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
        """Return the full path, for messages."""
        return os.path.join(self._target, *names, *more)


def part_name(name: bytes, key: str) -> bytes:
    """Return a part file name that depends only on the name and content, so an interrupted update can resume."""
    tail = b"." + key[-local_files.CID_CHARS :].encode() + PART
    return b"." + name[: local_files.MAX_NAME_BYTES - 1 - len(tail)] + tail


def _look(name: str | bytes, folder: int) -> os.stat_result:
    return os.stat(name, dir_fd=folder, follow_symlinks=False)


def exists(name: bytes, folder: int) -> bool:
    """Return whether the entry exists, without following symbolic links."""
    with contextlib.suppress(FileNotFoundError):
        _look(name, folder)
        return True
    return False
