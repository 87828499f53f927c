"""Compares an existing local directory with a stored one, entry by entry, and applies the differences."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable, Iterator

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.download.atomic_replace import (
    PART_SUFFIX,
    READ_FLAGS,
    Destination,
    PathParts,
    Replacer,
    exists,
    part_name,
)
from p2pfs.client.download.hash_cache import TAG_BYTES, HashCache, content_tag
from p2pfs.client.download.modes_and_times import NO_ATTRS, FileAttrs
from p2pfs.client.download.tree_writer import check_entry
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.directory import quote_name
from p2pfs.core.ipld.multihash import matches
from p2pfs.core.protocol.verbs import MAX_BLOCK
from p2pfs.local_tree import DIR_FLAGS, MAX_TREE_DEPTH

MAX_ERRORS_SHOWN = 20


class DirState:
    """A directory that is being compared."""

    def __init__(self, fd: int | None, names: PathParts, is_denied: bool = False) -> None:
        self.fd = fd
        """None if the directory does not exist or is inaccessible."""
        self.names = names
        self.is_denied = is_denied
        """Whether this user is denied access, in which case the contents are skipped."""
        self.existing: dict[bytes, os.stat_result] = {}
        self.unseen: set[bytes] = set()
        """Local names that have not appeared in the stored listing yet."""
        self.seen: set[bytes] = set()
        self.is_dirty = False
        """Whether the directory needs a sync."""
        if fd is not None:
            with os.scandir(fd) as entries:
                self.existing = {os.fsencode(entry.name): entry.stat(follow_symlinks=False) for entry in entries}
            self.unseen = set(self.existing)


class TreeUpdater(Replacer):
    """A context manager that takes the entries of a stored directory in order, like TreeWriter."""

    def __init__(self, target: str, hash_cache: HashCache, *, delete: bool, dry_run: bool, may_record: bool) -> None:
        """`may_record` allows adding to the hash cache, which changes the ctime of `target`."""
        super().__init__(target, delete=delete, dry_run=dry_run)
        self.hash_cache = hash_cache
        self._may_record = may_record
        self.kept = 0
        self._folders: list[tuple[PathParts, FileAttrs]] = []
        self._extras: list[Destination] = []
        self._count = self._unchanged = 0
        if self._root is not None:
            hash_cache.load(self._root, may_record)
        self._stack = [DirState(self._root, ())]

    def __enter__(self) -> TreeUpdater:
        return self

    def __exit__(self, *_: object) -> None:
        for current in self._stack:
            if current.fd is not None:
                os.close(current.fd)

    def filter_stale(self, tags: Iterable[tuple[bytes, bytes, int]]) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield the (CID or tag, name, anything) tuples not known to be up to date. This fast path drops most files."""
        current, has = self._stack[-1], self.hash_cache.has
        existing, unseen = current.existing, current.unseen
        for entry in tags:
            name = entry[1]
            if name in unseen and has(existing[name], entry[0].ljust(TAG_BYTES, b"\0")):
                unseen.remove(name)
                self._unchanged += 1
            else:
                yield entry

    def matches_block(self, name: bytes, cid: CID, size: int) -> bool:
        """Return whether a local file matches a single block. This is the fast path for uncached small files."""
        current = self._stack[-1]
        if name not in current.unseen or size > MAX_BLOCK or current.existing[name].st_size != size:
            return False
        try:
            fd = os.open(name, READ_FLAGS, dir_fd=current.fd)
        except OSError:
            return False
        try:
            st = os.fstat(fd)
            if not stat.S_ISREG(st.st_mode) or not matches(cid.multihash, os.pread(fd, size + 1, 0)):
                return False
        finally:
            os.close(fd)
        current.unseen.remove(name)
        self._unchanged += 1
        self.hash_cache.add_if_stable(st, content_tag(cid))
        return True

    def retag(self, name: bytes, tag: bytes, new_tag: bytes) -> bool:
        """Return whether the file is cached under `tag`, and if so, cache it under `new_tag` instead."""
        if any(self.filter_stale([(tag, name, 0)])):
            return False
        self.hash_cache.add(self._stack[-1].existing[name], new_tag)
        return True

    def claim(self, name: bytes) -> Destination | None:
        """Validate the next entry's name and return its destination, or None if its directory is inaccessible."""
        current = self._stack[-1]
        is_taken = name in current.seen or (name in current.existing and name not in current.unseen)
        check_entry(self._target, folder := self.path(current.names), name, is_taken, self._count)
        self._count += 1
        current.seen.add(name)
        current.unseen.discard(name)
        if current.is_denied:
            return None
        old = current.existing.get(name)
        if old is None and current.fd is not None and exists(name, current.fd):
            raise errors.Refused(
                f"{quote_name(os.path.join(folder, name))} was just created, or collides with another name on this "
                "file system, which ignores case or Unicode normalization"
            )
        return Destination(current.names, name, old)

    def enter(self, name: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Enter a directory, creating it if necessary."""
        dest, parent = self.claim(name), self._stack[-1]
        names = (*parent.names, name)
        if len(names) > MAX_TREE_DEPTH:
            raise errors.Refused(f"{quote_name(self.path(names))}: over {MAX_TREE_DEPTH} nested directories")
        is_dir = dest is not None and dest.old is not None and stat.S_ISDIR(dest.old.st_mode)
        if dest is not None and dest.old is None:
            self.note("added", dest, "directory")
        elif dest is not None and not is_dir and self.dry_run:
            self.count_changed(dest, "directory")
        if dest is None or (self.dry_run and not is_dir):
            self._stack.append(DirState(None, names, is_denied=dest is None))
            return
        assert parent.fd is not None
        fd = None
        with self.collect_errors(names):
            if not is_dir:
                if dest.old is not None:
                    os.unlink(name, dir_fd=parent.fd)
                    self.count_changed(dest)
                os.mkdir(name, 0o777 if attrs.mode is None else part_files.PRIVATE_MODE, dir_fd=parent.fd)
                parent.is_dirty = True
            fd = os.open(name, DIR_FLAGS, dir_fd=parent.fd)
            if attrs != NO_ATTRS and not self.dry_run:
                self._folders.append((names, attrs))
            self._stack.append(DirState(fd, names))
            self.make_writable(attrs)
            return
        if fd is not None:
            os.close(fd)
        self._stack.append(DirState(None, names, is_denied=True))

    def make_writable(self, attrs: FileAttrs) -> None:
        """Make a directory that was stored as read-only writable for the update. `finish` restores its mode."""
        fd = self._stack[-1].fd
        if fd is not None and not self.dry_run and attrs.mode is not None and not attrs.mode & stat.S_IWUSR:
            with self.collect_errors(self._stack[-1].names):
                os.fchmod(fd, part_files.PRIVATE_MODE)

    def leave(self) -> None:
        """Return to the parent directory, or finish the root. Names that were not listed are local-only."""
        current = self._stack[-1]
        self._extras += [Destination(current.names, name, current.existing[name]) for name in sorted(current.unseen)]
        if current.is_dirty and current.fd is not None:
            os.fsync(current.fd)
        if len(self._stack) > 1:
            self._stack.pop()
            if current.fd is not None:
                os.close(current.fd)

    def sync(self) -> None:
        """Do nothing: during an update, the code that renames an entry also syncs its directory."""

    def symlink(self, name: bytes, target: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Create a symbolic link, unless it already exists with this target."""
        dest, fd = self.claim(name), self._stack[-1].fd
        if dest is None:
            return
        if dest.old is not None and stat.S_ISLNK(dest.old.st_mode) and os.readlink(name, dir_fd=fd) == target:
            self.count_unchanged()
            return
        if self.dry_run:
            self.count_changed(dest, "symlink")
            return
        assert fd is not None
        part = part_name(name, "link")
        with self.collect_errors((*dest.folder, name)):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(part, dir_fd=fd)
            os.symlink(target, part, dir_fd=fd)
            attrs.apply_to_link(part, fd)
            self.replace(dest, part, fd)
            self._stack[-1].is_dirty = True

    def finish(self, attrs: FileAttrs = NO_ATTRS) -> None:
        """After all files are in place, delete local-only entries if requested, then set directory attributes.

        Raises Refused with a list of what this user could not change.
        """
        self.same += self._unchanged
        for dest in self._extras:
            is_part = dest.name.startswith(b".") and dest.name.endswith(PART_SUFFIX)
            if is_part or self._delete:
                self.deleted += 0 if is_part else self.count_files(dest)
                if not self.dry_run:
                    self.remove(dest)
                elif not is_part:
                    self.note_removed(dest)
            else:
                self.kept += self.count_files(dest)
        if not self.dry_run:
            for names, dir_attrs in [*reversed(self._folders), ((), attrs)]:
                if dir_attrs != NO_ATTRS:
                    with self.collect_errors(names), self.folder(names) as fd:
                        dir_attrs.apply(fd)
                        os.fsync(fd)
        if self._may_record:
            self.hash_cache.save()
        if self.problems:
            more = len(self.problems) - MAX_ERRORS_SHOWN
            listed = "; ".join(self.problems[:MAX_ERRORS_SHOWN]) + (f"; and {more} more" if more > 0 else "")
            if self.dry_run:
                raise errors.Refused(f"cannot compare {listed}")
            raise errors.Refused(f"everything else is up to date, but this user may not change {listed}")
