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
from p2pfs.client import part_files
from p2pfs.client.download.modes_and_times import FileAttrs
from p2pfs.client.download.tree_writer import open_below
from p2pfs.core.ipld.directory import quote_name
from p2pfs.core.ipld.tree_change import Change

PER_FILE_ERRNOS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.EBUSY, errno.ETXTBSY, errno.ENOTEMPTY)
"""Errors that affect a single file and need not stop the update."""
PART_SUFFIX = b".p2pfs-update"
"""Suffix of temporary files. Only updates create such names."""
READ_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_PART_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CREAT | os.O_CLOEXEC
PathParts = tuple[bytes, ...]
"""The path components from the target to a directory inside it."""


class Destination(NamedTuple):
    """A destination path and the stat result of whatever is currently there."""

    folder: PathParts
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
        self.changes: list[Change] = []
        """In a dry run, the changes that an update would make, in no order."""
        self._target = os.fsencode(target)
        self._delete = delete
        self._lock = threading.Lock()
        self._root: int | None = None
        if not dry_run or os.path.lexists(target):
            self._root = os.open(target, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            try:
                if not dry_run:
                    part_files.lock(self._root, target)
            except BaseException:
                os.close(self._root)
                raise

    def count_unchanged(self) -> None:
        """Count an unchanged entry."""
        with self._lock:
            self.same += 1

    def count_changed(self, dest: Destination, type: str = "file", change: str = "changed") -> None:
        """Count a new or changed entry. `type` is that of the stored entry."""
        if dest.old is None or _type_of(dest.old) != type:
            change = "added"
            if self.dry_run and dest.old is not None and (self._delete or not stat.S_ISDIR(dest.old.st_mode)):
                self.note_removed(dest)
        self.note(change, dest, type)
        if self.dry_run and self._delete and dest.old is not None and stat.S_ISDIR(dest.old.st_mode):
            self.deleted += self.count_files(dest)
        with self._lock:
            if dest.old is None:
                self.new += 1
            else:
                self.changed += 1

    def open_old(self, dest: Destination) -> int | None:
        """Open the existing file for comparison, or return None if there is no readable file."""
        if not dest.is_file:
            return None
        with contextlib.suppress(OSError), self.folder(dest.folder) as folder:
            fd = os.open(dest.name, READ_FLAGS, dir_fd=folder)
            if stat.S_ISREG(os.fstat(fd).st_mode):
                return fd
            os.close(fd)
        return None

    def open_part(self, dest: Destination, key: str, attrs: FileAttrs) -> int | None:
        """Open the replacement's part file, keeping data from an earlier attempt. Return None if access is denied."""
        with self.collect_errors((*dest.folder, dest.name)), self.folder(dest.folder) as folder:
            part = part_name(dest.name, key)
            is_private = attrs.mode is not None or dest.is_file
            for _ in range(2):
                fd = os.open(part, _PART_FLAGS, 0o600 if is_private else 0o666, dir_fd=folder)
                st = os.fstat(fd)
                if stat.S_ISREG(st.st_mode) and st.st_nlink == 1 and st.st_uid == os.geteuid():
                    return fd
                os.close(fd)
                os.unlink(part, dir_fd=folder)
            raise errors.Refused(f"{quote_name(self.path(dest.folder, part))} is in the way; remove it")
        return None

    def commit_part(self, dest: Destination, key: str, fd: int, attrs: FileAttrs) -> None:
        """Set the attributes of a complete part file, sync it and rename it into place."""
        if attrs.mode is None and dest.old is not None and dest.is_file:
            attrs = attrs._replace(mode=dest.old.st_mode)
        attrs.apply(fd)
        os.fsync(fd)
        with self.collect_errors((*dest.folder, dest.name)), self.folder(dest.folder) as folder:
            self.replace(dest, part_name(dest.name, key), folder)

    def sync_folder(self, folder: PathParts) -> None:
        """Sync a directory, so that its entries are durable."""
        with self.folder(folder) as fd:
            os.fsync(fd)

    def fix_attributes(self, dest: Destination, fd: int, attrs: FileAttrs) -> None:
        """Fix the mode and time of a file whose content is already correct."""
        if not self.dry_run:
            with self.collect_errors((*dest.folder, dest.name)):
                attrs.apply(fd)
                os.fsync(fd)
                self.count_changed(dest)
        else:
            self.count_changed(dest, change="attributes")

    def replace(self, dest: Destination, part: bytes, folder: int) -> None:
        """Rename a part over the destination. A non-empty directory there is removed only with `delete`."""
        if dest.old is None and exists(dest.name, folder):
            raise errors.Refused(f"{quote_name(self.path(dest.folder, dest.name))} was created meanwhile")
        if dest.old is not None and stat.S_ISDIR(dest.old.st_mode):
            if self._delete:
                self.deleted += self.count_files(dest)
                shutil.rmtree(dest.name, dir_fd=folder)
            else:
                os.rmdir(dest.name, dir_fd=folder)
        os.rename(part, dest.name, src_dir_fd=folder, dst_dir_fd=folder)
        self.count_changed(dest)

    def remove(self, dest: Destination) -> None:
        """Remove a local-only entry recursively."""
        assert dest.old is not None
        with self.collect_errors((*dest.folder, dest.name)), self.folder(dest.folder) as folder:
            with contextlib.suppress(FileNotFoundError):
                if stat.S_ISDIR(dest.old.st_mode):
                    shutil.rmtree(dest.name, dir_fd=folder)
                else:
                    os.unlink(dest.name, dir_fd=folder)
            os.fsync(folder)

    def count_files(self, dest: Destination) -> int:
        """Count the files and symbolic links at or below the destination."""
        return sum(type != "directory" for _, type in self._local_entries(dest))

    def note(self, change: str, dest: Destination, type: str) -> None:
        """List a change, in a dry run."""
        if self.dry_run:
            self.changes.append(Change.of(change, (*dest.folder, dest.name), type))

    def note_removed(self, dest: Destination) -> None:
        """List everything at or below the destination as removed, in a dry run."""
        if self.dry_run:
            self.changes.extend([Change.of("removed", names, type) for names, type in self._local_entries(dest)])

    def _local_entries(self, dest: Destination) -> Iterator[tuple[PathParts, str]]:
        assert dest.old is not None
        yield (*dest.folder, dest.name), _type_of(dest.old)
        if stat.S_ISDIR(dest.old.st_mode):
            with contextlib.suppress(OSError), self.folder(dest.folder) as folder:
                for path, folders, names, fd in os.fwalk(dest.name, dir_fd=folder):
                    for name in (*folders, *names):
                        with contextlib.suppress(FileNotFoundError):
                            yield (*dest.folder, path, name), _type_of(_lstat(name, fd))

    def folder(self, names: PathParts) -> contextlib.AbstractContextManager[int]:
        """Open a directory below the target, one component at a time."""
        assert self._root is not None
        return open_below(self._root, names)

    @contextlib.contextmanager
    def collect_errors(self, names: PathParts) -> Iterator[None]:
        """Record PER_FILE_ERRNOS errors for the final report and continue. Raise other OSErrors with the path."""
        path = quote_name(self.path(names))
        try:
            yield
        except OSError as error:
            if error.errno not in PER_FILE_ERRNOS:
                raise part_files.local_error(error, path) from error
            is_not_empty = error.errno == errno.ENOTEMPTY
            reason = (
                "a folder that is not empty is in its place; --delete removes it" if is_not_empty else error.strerror
            )
            self.problems.append(f"{path}: {reason}")

    def path(self, names: PathParts, *more: bytes) -> bytes:
        """Return the full path, for messages."""
        return os.path.join(self._target, *names, *more)


def part_name(name: bytes, key: str) -> bytes:
    """Return a part file name that depends only on the name and content, so an interrupted update can resume."""
    tail = b"." + key[-part_files.CID_CHARS :].encode() + PART_SUFFIX
    return b"." + name[: part_files.MAX_NAME_BYTES - 1 - len(tail)] + tail


def _type_of(st: os.stat_result) -> str:
    return {stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}.get(stat.S_IFMT(st.st_mode), "file")


def _lstat(name: str | bytes, folder: int) -> os.stat_result:
    return os.stat(name, dir_fd=folder, follow_symlinks=False)


def exists(name: bytes, folder: int) -> bool:
    """Return whether the entry exists, without following symbolic links."""
    with contextlib.suppress(FileNotFoundError):
        _lstat(name, folder)
        return True
    return False
