"""Compares an existing local directory with a stored one, entry by entry, and applies the differences."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterable, Iterator

from p2pfs import errors
from p2pfs.client import local_files
from p2pfs.client.download.atomic_replace import PART, READ, Destination, Names, Replacer, exists, part_name
from p2pfs.client.download.attributes import NOTHING, Preserved
from p2pfs.client.download.hash_cache import TAG_BYTES, HashCache, tag_of
from p2pfs.client.download.tree_writer import MAX_TREE_ENTRIES
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.directory import check_name, show
from p2pfs.core.ipld.multihash import matches
from p2pfs.core.protocol.verbs import MAX_BLOCK
from p2pfs.tree import FOLDER, MAX_TREE_DEPTH

MAX_NAMED = 20


class Level:
    """A directory that is being compared."""

    def __init__(self, fd: int | None, names: Names, is_closed: bool = False) -> None:
        self.fd = fd
        """None if the directory does not exist or is inaccessible."""
        self.names = names
        self.is_closed = is_closed
        """Whether this user is denied access, in which case the contents are skipped."""
        self.there: dict[bytes, os.stat_result] = {}
        self.left: set[bytes] = set()
        """Local names that have not appeared in the stored listing yet."""
        self.came: set[bytes] = set()
        self.is_changed = False
        """Whether the directory needs a sync."""
        if fd is not None:
            with os.scandir(fd) as entries:
                self.there = {os.fsencode(entry.name): entry.stat(follow_symlinks=False) for entry in entries}
            self.left = set(self.there)


class TreeUpdater(Replacer):
    """A context manager that takes the entries of a stored directory in order, like TreeWriter."""

    def __init__(self, target: str, known: HashCache, *, delete: bool, dry_run: bool) -> None:
        super().__init__(target, delete=delete, dry_run=dry_run)
        self.known = known
        self.kept = 0
        self._folders: list[tuple[Names, Preserved]] = []
        self._extras: list[Destination] = []
        self._count = self._known = 0
        if self._root is not None:
            known.load(self._root, may_learn=not dry_run)
        self._levels = [Level(self._root, ())]

    def __enter__(self) -> TreeUpdater:
        return self

    def __exit__(self, *_: object) -> None:
        for level in self._levels:
            if level.fd is not None:
                os.close(level.fd)

    def unknown(self, tags: Iterable[tuple[bytes, bytes, int]]) -> Iterator[tuple[bytes, bytes, int]]:
        """Yield the (CID or tag, name, anything) tuples not known to be up to date. This fast path drops most files."""
        level, has = self._levels[-1], self.known.has
        there, left = level.there, level.left
        for one in tags:
            name = one[1]
            if name in left and has(there[name], one[0].ljust(TAG_BYTES, b"\0")):
                left.remove(name)
                self._known += 1
            else:
                yield one

    def holds(self, name: bytes, cid: CID, size: int) -> bool:
        """Return whether a local file matches a single block. This is the fast path for uncached small files."""
        level = self._levels[-1]
        if name not in level.left or size > MAX_BLOCK or level.there[name].st_size != size:
            return False
        try:
            fd = os.open(name, READ, dir_fd=level.fd)
        except OSError:
            return False
        try:
            found = os.fstat(fd)
            if not stat.S_ISREG(found.st_mode) or not matches(cid.multihash, os.pread(fd, size + 1, 0)):
                return False
        finally:
            os.close(fd)
        level.left.remove(name)
        self._known += 1
        self.known.learn(found, tag_of(cid))
        return True

    def is_known(self, name: bytes, tag: bytes, better: bytes) -> bool:
        """Return whether the file is cached under `tag`, and if so, cache it under `better` instead."""
        if any(self.unknown([(tag, name, 0)])):
            return False
        self.known.add(self._levels[-1].there[name], better)
        return True

    def claim(self, name: bytes) -> Destination | None:
        """Validate the next entry's name and return its destination, or None if its directory is inaccessible."""
        level = self._levels[-1]
        path = self.path(level.names, name)
        try:
            check_name(name)
        except errors.UsageError as error:
            raise errors.Refused(f"cannot create an entry in {show(self.path(level.names))}: {error}") from None
        if name in level.came or (name in level.there and name not in level.left):
            raise errors.Refused(f"{show(path)} appears twice in one directory")
        self._count += 1
        if self._count > MAX_TREE_ENTRIES:
            raise errors.Refused(f"{show(self._target)} would hold over {MAX_TREE_ENTRIES} names")
        level.came.add(name)
        level.left.discard(name)
        if level.is_closed:
            return None
        old = level.there.get(name)
        if old is None and level.fd is not None and exists(name, level.fd):
            raise errors.Refused(
                f"{show(path)} was just created, or collides with another name on this file system, which "
                "ignores case or Unicode normalization"
            )
        return Destination(level.names, name, old)

    def enter(self, name: bytes, preserved: Preserved = NOTHING) -> None:
        """Enter a directory, creating it if necessary."""
        place, above = self.claim(name), self._levels[-1]
        names = (*above.names, name)
        if len(names) > MAX_TREE_DEPTH:
            raise errors.Refused(f"{show(self.path(names))}: over {MAX_TREE_DEPTH} nested directories")
        is_there = place is not None and place.old is not None and stat.S_ISDIR(place.old.st_mode)
        if place is not None and place.old is not None and not is_there and self.dry_run:
            self.is_other(place)
        if place is None or (self.dry_run and not is_there):
            self._levels.append(Level(None, names, is_closed=place is None))
            return
        assert above.fd is not None
        fd = None
        with self.naming(names):
            if not is_there:
                if place.old is not None:
                    os.unlink(name, dir_fd=above.fd)
                    self.is_other(place)
                os.mkdir(name, 0o777 if preserved.mode is None else local_files.PRIVATE, dir_fd=above.fd)
                above.is_changed = True
            fd = os.open(name, FOLDER, dir_fd=above.fd)
            if preserved != NOTHING and not self.dry_run:
                self._folders.append((names, preserved))
            self._levels.append(Level(fd, names))
            self.open_up(preserved)
            return
        if fd is not None:
            os.close(fd)
        self._levels.append(Level(None, names, is_closed=True))

    def open_up(self, preserved: Preserved) -> None:
        """Make a directory that was stored as read-only writable for the update. `finish` restores its mode."""
        fd = self._levels[-1].fd
        if fd is not None and not self.dry_run and preserved.mode is not None and not preserved.mode & stat.S_IWUSR:
            with self.naming(self._levels[-1].names):
                os.fchmod(fd, local_files.PRIVATE)

    def leave(self) -> None:
        """Return to the parent directory, or finish the root. Names that were not listed are local-only."""
        level = self._levels[-1]
        self._extras += [Destination(level.names, name, level.there[name]) for name in sorted(level.left)]
        if level.is_changed and level.fd is not None:
            os.fsync(level.fd)
        if len(self._levels) > 1:
            self._levels.pop()
            if level.fd is not None:
                os.close(level.fd)

    def sync(self) -> None:
        """Do nothing: during an update, the code that renames an entry also syncs its directory."""

    def symlink(self, name: bytes, target: bytes, preserved: Preserved = NOTHING) -> None:
        """Create a symbolic link, unless it already exists with this target."""
        place, fd = self.claim(name), self._levels[-1].fd
        if place is None:
            return
        if place.old is not None and stat.S_ISLNK(place.old.st_mode) and os.readlink(name, dir_fd=fd) == target:
            self.is_same()
            return
        if self.dry_run:
            self.is_other(place)
            return
        assert fd is not None
        part = part_name(name, "link")
        with self.naming((*place.folder, name)):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(part, dir_fd=fd)
            os.symlink(target, part, dir_fd=fd)
            preserved.set_on_link(part, fd)
            self.replace(place, part, fd)
            self._levels[-1].is_changed = True

    def finish(self, kept: Preserved = NOTHING) -> None:
        """After all files are in place, delete local-only entries if requested, then set directory attributes.

        Raises Refused with a list of what this user could not change.
        """
        self.same += self._known
        for place in self._extras:
            is_part = place.name.startswith(b".") and place.name.endswith(PART)
            if is_part or self._delete:
                self.deleted += 0 if is_part else self.inside(place)
                if not self.dry_run:
                    self.remove(place)
            else:
                self.kept += self.inside(place)
        if not self.dry_run:
            for names, folder_kept in [*reversed(self._folders), ((), kept)]:
                if folder_kept != NOTHING:
                    with self.naming(names), self.folder(names) as fd:
                        folder_kept.set_on(fd)
                        os.fsync(fd)
            self.known.save()
        if self.problems:
            more = len(self.problems) - MAX_NAMED
            named = "; ".join(self.problems[:MAX_NAMED]) + (f"; and {more} more" if more > 0 else "")
            raise errors.Refused(f"everything else is up to date, but this user may not change {named}")
