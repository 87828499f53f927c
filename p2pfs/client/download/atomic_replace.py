"""Replaces individual files in a directory tree atomically, from any thread.

As in `tree_writer`, paths are resolved one component at a time from the open root, so neither a name nor an existing
symbolic link can escape it.
"""

import contextlib
import errno
import itertools
import os
import re
import stat
import threading
import zlib
from collections.abc import Collection, Iterator
from typing import NamedTuple

from p2pfs.client import part_files
from p2pfs.client.download.deletion_guard import Guard
from p2pfs.client.download.file_attributes import FileAttrs, take_access, take_owner
from p2pfs.client.download.tree_writer import LINK_ERRNOS, NAME_ERRNOS, NO_LINKS, open_below
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.local.node_files import leads_to_node
from p2pfs.local.origin import Origin
from p2pfs.local.shared_sync import SharedSync
from p2pfs.local.tree_walk import MAX_TREE_DEPTH, NodeDirectory, node_entries, node_entries_text

PER_FILE_ERRNOS = (
    errno.EACCES, errno.EROFS, errno.EBUSY, errno.ETXTBSY, errno.ENOTEMPTY, errno.EEXIST, *NAME_ERRNOS, *LINK_ERRNOS,
)
"""Errors that affect a single file and need not stop the update."""
PART_SUFFIX = b".p2pfs-update"
"""Suffix of temporary files. Only updates create such names."""
PART_NAME = re.compile(rb"(?s)\..+\.(?:link|[0-9A-Za-z]{8,%d})" % part_files.CID_CHARS + re.escape(PART_SUFFIX))
"""Matches what `part_name` returns for a CID or a link."""
READ_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_PART_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
MAX_WAITING, MAX_WAITING_BYTES = 2048, 64 << 20
"""So many complete part files share a sync, before they are renamed. Until then, the old files take space too."""
PathParts = tuple[bytes, ...]
"""The path components from the target to a directory inside it."""


class Destination(NamedTuple):
    """A destination path and the stat result of whatever is currently there."""

    folder: PathParts
    name: bytes
    old: os.stat_result | None
    guard: Guard | None = None
    """That of its directory, if the update deletes."""

    @property
    def names(self) -> PathParts:
        """The path components from the target to the entry."""
        return *self.folder, self.name

    @property
    def is_folder(self) -> bool:
        """Whether a directory exists there."""
        return self.old is not None and stat.S_ISDIR(self.old.st_mode)

    @property
    def is_file(self) -> bool:
        """Whether a regular file exists there to compare with."""
        return self.old is not None and stat.S_ISREG(self.old.st_mode)


class Replacer:
    """Applies and counts changes. Permission errors are collected and reported after everything else is done."""

    def __init__(self, target: str, origin: Origin, *, delete: bool, dry_run: bool) -> None:
        self.dry_run = dry_run
        self.new = self.changed = self.same = self.deleted = self.kept = 0
        self.left_out: list[SkippedEntry] = []
        """The files of nodes, and what is not deleted although that was asked for."""
        self.problems: list[str] = []
        self.changes: list[Change] = []
        """In a dry run, the changes that an update would make, in no order."""
        self._target = os.fsencode(target)
        self._origin = origin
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
        self.syncs = SharedSync(-1 if self._root is None else self._root)
        self._waiting: list[tuple[Destination, bytes]] = []
        """Complete part files that are not durable yet."""
        self._waiting_bytes = 0

    def count_unchanged(self) -> None:
        """Count an unchanged entry."""
        with self._lock:
            self.same += 1

    def count_changed(self, dest: Destination, type: str = "file", change: str = "changed") -> None:
        """Count a new or changed entry. `type` is that of the stored entry."""
        if dest.old is None or type_of(dest.old) != type:
            change = "added"
            if self.dry_run and dest.old is not None and (not dest.is_folder or self._delete):
                if dest.is_folder and not self._empty(dest):
                    return
                self.note("removed", dest, type_of(dest.old))
        self.note(change, dest, type)
        with self._lock:
            if dest.old is None:
                self.new += 1
            else:
                self.changed += 1

    def count_moved(self) -> None:
        """Count a file that has a new name instead of its old one."""
        with self._lock:
            self.new += 1
            self.deleted += 1

    def open_old(self, dest: Destination) -> int | None:
        """Open the existing file for comparison, or return None if there is no readable file."""
        return self.open_file(dest.names) if dest.is_file else None

    def open_file(self, names: PathParts) -> int | None:
        """Open a regular file below the target for reading, or return None."""
        with contextlib.suppress(OSError), self.folder(names[:-1]) as folder:
            fd = os.open(names[-1], READ_FLAGS, dir_fd=folder)
            if stat.S_ISREG(os.fstat(fd).st_mode):
                return fd
            os.close(fd)
        return None

    def open_part(self, dest: Destination, key: str, attrs: FileAttrs) -> int | None:
        """Open the replacement's part file, keeping data from an earlier attempt. Return None if access is denied."""
        with self.collect_errors(dest.names), self.folder(dest.folder) as folder:
            part, old = part_name(dest.name, key), dest.old if dest.is_file else None
            mode = 0o600 if old is not None or self.is_private(dest, attrs) else 0o666
            fd = _resume_part(part, folder, mode)
            if fd is None:
                fd = os.open(part, _PART_FLAGS | os.O_CREAT | os.O_EXCL, mode, dir_fd=folder)
            try:
                if old is not None and os.geteuid():  # find out before the transfer
                    take_owner(fd, old)
            except BaseException:
                os.close(fd)
                os.unlink(part, dir_fd=folder)
                raise
            return fd
        return None

    def is_private(self, dest: Destination, attrs: FileAttrs) -> bool:
        """Return whether a new entry is created for its owner alone. A stored mode is set later."""
        return attrs.mode is not None or self._origin.is_private(dest.names)

    def commit_part(self, dest: Destination, key: str, fd: int, attrs: FileAttrs) -> None:
        """Set the attributes of a complete part file, and rename it into place once it is durable."""
        with self.collect_errors(dest.names), self.folder(dest.folder) as folder:
            part = part_name(dest.name, key)
            take_access(fd, b"/proc/self/fd/%d/%s" % (folder, dest.name), attrs)
            if self.syncs.add(fd):
                self.replace(dest, part, folder)
                return
            with self._lock:
                self._waiting.append((dest, part))
                self._waiting_bytes += os.fstat(fd).st_size
        if len(self._waiting) >= MAX_WAITING or self._waiting_bytes >= MAX_WAITING_BYTES:
            self.commit_waiting()

    def commit_waiting(self) -> None:
        """Sync the part files that wait for it, and rename them. Raises OSError if their write-back has failed."""
        with self._lock:
            waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
        self.syncs.flush()
        for names, parts in itertools.groupby(waiting, lambda it: it[0].folder):
            with self.collect_errors(names), self.folder(names) as folder:
                for dest, part in parts:
                    with self.collect_errors(dest.names):
                        self.replace(dest, part, folder)
                self.syncs.add(folder)

    def drop_empty_part(self, dest: Destination, key: str, fd: int) -> None:
        """Remove a part file that has nothing to resume from."""
        if not os.fstat(fd).st_size:
            with self.collect_errors(dest.names), self.folder(dest.folder) as folder:
                os.unlink(part_name(dest.name, key), dir_fd=folder)

    def sync_folder(self, folder: PathParts) -> None:
        """Have the entries of a directory durable by the end of the update."""
        with self.collect_errors(folder), self.folder(folder) as fd:
            self.syncs.add(fd)

    def fix_attributes(self, dest: Destination, fd: int, attrs: FileAttrs) -> None:
        """Fix the mode and time of a file whose content is already correct."""
        if self.dry_run:
            self.count_changed(dest, change="attributes")
            return
        with self.collect_errors(dest.names):
            before = os.fstat(fd)
            attrs.apply(fd)
            after = os.fstat(fd)
            if (before.st_mode, before.st_mtime_ns) == (after.st_mode, after.st_mtime_ns):
                self.count_unchanged()  # the file system has no modes, or coarser times
            else:
                self.syncs.add(fd)
                self.count_changed(dest)

    def replace(self, dest: Destination, part: bytes, folder: int) -> None:
        """Rename a part over the destination, or remove it. A directory there is emptied only with `delete`."""
        try:
            if dest.old is None and exists(dest.name, folder):
                raise FileExistsError(errno.EEXIST, "it was created meanwhile")
            if dest.is_folder:
                if self._delete:
                    self._empty(dest)
                os.rmdir(dest.name, dir_fd=folder)
            os.rename(part, dest.name, src_dir_fd=folder, dst_dir_fd=folder)
        except OSError:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(part, dir_fd=folder)
            raise
        self.count_changed(dest)

    def remove(self, dest: Destination, folder: int) -> bool:
        """Delete a local-only entry of an open directory, as far as its guard allows. Return whether all of it goes."""
        assert dest.old is not None
        if reason := dest.guard and dest.guard.reason_to_keep(dest.name, dest.old):
            path = self.path(dest.names)
            self.left_out.append(
                SkippedEntry(os.fsdecode(path), f"{quote_name(path)} is not deleted: {reason.text}", reason.kind)
            )
            self.keep(dest)
            return False
        if self.is_link_to_node(dest, folder) or (dest.is_folder and not self._empty(dest)):
            return False
        with self.collect_errors(dest.names):
            if not self.dry_run:
                try:
                    (os.rmdir if dest.is_folder else os.unlink)(dest.name, dir_fd=folder)
                except FileNotFoundError:  # it was moved
                    return True
            self.note("removed", dest, type_of(dest.old))
            with self._lock:
                self.deleted += not dest.is_folder
            return True
        return False

    def _empty(self, dest: Destination) -> bool:
        """Delete what is in a directory, entry by entry. Return whether nothing stays."""
        assert dest.old is not None
        with self.collect_errors(dest.names), contextlib.suppress(FileNotFoundError), self.folder(dest.names) as fd:
            if len(dest.names) > MAX_TREE_DEPTH:
                raise OSError(errno.ENAMETOOLONG, f"over {MAX_TREE_DEPTH} nested directories")
            entries = list_folder(fd)
            own = self.node_entries(fd, dest.names, entries)
            if own is None:
                return False
            guard = dest.guard and dest.guard.below(dest.name, dest.old).with_ignore_file(fd, entries)
            is_empty = not own
            for name in sorted(entries.keys() - own):
                is_empty &= self.remove(Destination(dest.names, name, entries[name], guard), fd)
            return is_empty
        return False

    def node_entries(self, fd: int, names: PathParts, entries: Collection[bytes]) -> set[bytes] | None:
        """Report and return the entries of an open directory that belong to a node, or None if all of it does."""
        path = self.path(names)
        try:
            own = node_entries(fd, path, entries)
        except NodeDirectory as error:
            if not names:
                raise
            self.left_out.append(SkippedEntry(os.fsdecode(path), str(error), "node"))
            return None
        if own:
            self.left_out.append(SkippedEntry(os.fsdecode(path), node_entries_text(path, own), "node"))
        return set(own)

    def is_link_to_node(self, dest: Destination, folder: int) -> bool:
        """Report and return whether an entry is a symbolic link without which a node would not find its data."""
        if dest.old is None or not stat.S_ISLNK(dest.old.st_mode) or not leads_to_node(dest.name, folder):
            return False
        path = self.path(dest.names)
        reason = f"{quote_name(path)} is left out: it leads to the data of a p2pfs node"
        self.left_out.append(SkippedEntry(os.fsdecode(path), reason, "node"))
        return True

    def keep(self, dest: Destination) -> None:
        """Count the files and symbolic links at or below a local-only entry that stays."""
        count = int(not dest.is_folder)
        if dest.is_folder:
            with contextlib.suppress(OSError), self.folder(dest.folder) as folder:
                for _, folders, names, fd in os.fwalk(dest.name, dir_fd=folder):
                    count += len(names) + sum(_is_link(name, fd) for name in folders)
        with self._lock:
            self.kept += count

    def note(self, change: str, dest: Destination, type: str) -> None:
        """List a change, in a dry run."""
        if self.dry_run:
            self.changes.append(Change.of(change, dest.names, type))

    def folder(self, names: PathParts) -> contextlib.AbstractContextManager[int]:
        """Open a directory below the target, one component at a time."""
        assert self._root is not None
        return open_below(self._root, names)

    @contextlib.contextmanager
    def collect_errors(self, names: PathParts) -> Iterator[None]:
        """Record PER_FILE_ERRNOS errors for the final report and continue. Raise other OSErrors with the path."""
        try:
            yield
        except OSError as error:
            path = quote_name(self.path(names))
            if error.errno not in PER_FILE_ERRNOS:
                raise part_files.local_error(error, path) from error
            reason = error.strerror
            if error.errno == errno.ENOTEMPTY:
                reason = "a folder that is not empty is in its place" + "; --delete removes it" * (not self._delete)
            elif error.errno == errno.ENOSYS:
                reason = NO_LINKS
            elif error.errno == errno.ENOENT:
                reason = "its folder was removed meanwhile, or this file system does not allow the name"
            self.problems.append(f"{path}: {reason}")

    def path(self, names: PathParts, *more: bytes) -> bytes:
        """Return the full path, for messages."""
        return os.path.join(self._target, *names, *more)


def part_name(name: bytes, key: str) -> bytes:
    """Return a part file name that depends only on the name and content, so an interrupted update can resume."""
    tail = b"." + key[-part_files.CID_CHARS :].encode() + PART_SUFFIX
    if len(name) > (room := part_files.MAX_NAME_BYTES - 1 - len(tail)):
        name = name[: room - 8] + b"%08x" % zlib.crc32(name)  # long names may differ only at their ends
    return b"." + name + tail


def list_folder(fd: int) -> dict[bytes, os.stat_result]:
    """Return the entries of an open directory, which may be changing."""
    found = {}
    with os.scandir(fd) as entries:
        for entry in entries:
            try:
                found[os.fsencode(entry.name)] = entry.stat(follow_symlinks=False)
            except FileNotFoundError:
                continue
    return found


def _resume_part(part: bytes, folder: int, mode: int) -> int | None:
    """Open the part file of an earlier run. One that is not ours alone, or is more open than `mode`, is removed."""
    try:
        fd = os.open(part, _PART_FLAGS, dir_fd=folder)
    except FileNotFoundError:
        return None
    except PermissionError:  # it got a read-only mode, and then waited for its sync
        os.unlink(part, dir_fd=folder)
        return None
    st = os.fstat(fd)
    if stat.S_ISREG(st.st_mode) and st.st_nlink == 1 and st.st_uid == os.geteuid() and not st.st_mode & 0o066 & ~mode:
        return fd
    os.close(fd)
    os.unlink(part, dir_fd=folder)
    return None


def _is_link(name: str | bytes, folder: int) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return stat.S_ISLNK(_lstat(name, folder).st_mode)
    return False


def type_of(st: os.stat_result) -> str:
    """Return the type of a local entry, as a `Change` names it."""
    return {stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}.get(stat.S_IFMT(st.st_mode), "file")


def _lstat(name: str | bytes, folder: int) -> os.stat_result:
    return os.stat(name, dir_fd=folder, follow_symlinks=False)


def exists(name: bytes, folder: int) -> bool:
    """Return whether the entry exists, without following symbolic links."""
    with contextlib.suppress(FileNotFoundError):
        _lstat(name, folder)
        return True
    return False
