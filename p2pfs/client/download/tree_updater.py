"""Compares an existing local directory with a stored one, entry by entry, and applies the differences."""

import contextlib
import errno
import itertools
import os
import stat
import unicodedata
from collections.abc import Iterable, Iterator

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.download.atomic_replace import (
    PART_NAME,
    READ_FLAGS,
    Destination,
    PathParts,
    Replacer,
    exists,
    list_folder,
    part_name,
    type_of,
)
from p2pfs.client.download.deletion_guard import Guard
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs, set_mode
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.local_caches import TAG_BYTES, HashCache, content_tag
from p2pfs.client.download.tree_writer import SAME_NAME, check_entry
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.ipld.multihash import matches
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.local.origin import Origin
from p2pfs.local.tree_walk import DIR_FLAGS, MAX_TREE_DEPTH
from p2pfs.protocol.verbs import MAX_BLOCK


class DirState:
    """A directory that is being compared."""

    def __init__(self, fd: int | None, names: PathParts, is_denied: bool = False) -> None:
        self.fd = fd
        """None if the directory does not exist or is inaccessible."""
        self.names = names
        self.is_denied = is_denied
        """Whether this user is denied access or it is a node's, in which case the contents are skipped."""
        self.existing: dict[bytes, os.stat_result] = {}
        self.unseen: set[bytes] = set()
        """Local names that have not appeared in the stored listing yet."""
        self.seen: set[bytes] = set()
        self.of_node: set[bytes] = set()
        """The names that belong to a node, and are left alone."""
        self.guard: Guard | None = None
        self.is_dirty = False
        """Whether the directory needs a sync."""

    def other_spelling(self, name: bytes) -> bytes | None:
        """Return the local-only name that a file system which ignores case would take for this one."""
        folded = _fold(name)
        return next((it for it in self.unseen if _fold(it) == folded), None)


class TreeUpdater(Replacer):
    """A context manager that takes the entries of a stored directory in order, like TreeWriter."""

    def __init__(
        self, target: str, hash_cache: HashCache, origin: Origin | None, options: GetOptions, *, may_record: bool
    ) -> None:
        """`may_record` allows adding to the hash cache, which changes the ctime of `target`. Without an `origin`, this
        only compares, and lists every local-only entry as removed. Raises Refused if `target` is a node's.
        """
        super().__init__(target, origin or Origin(), delete=options.delete, dry_run=options.dry_run)
        self._only_adds = options.only_adds
        self.hash_cache = hash_cache
        self._may_record = may_record
        self._lists_folders = origin is not None
        self._folders: list[tuple[PathParts, FileAttrs]] = []
        self.extras: list[Destination] = []
        """The local-only entries of the directories that were left."""
        self.unchanged_bytes = 0
        """The size of the files that the fast paths found up to date."""
        self._count = self._unchanged = 0
        self._stack = [DirState(None, ())]
        if self._root is not None:
            try:
                guard = Guard(origin, os.fstat(self._root).st_dev) if origin and options.delete else None
                self._stack = [self._read_folder(self._root, (), guard)]
            except BaseException:
                os.close(self._root)
                raise
            hash_cache.load(self._root, may_record)

    def _read_folder(self, fd: int, names: PathParts, guard: Guard | None) -> DirState:
        state = DirState(fd, names)
        state.existing = list_folder(fd)
        own = self.node_entries(fd, names, state.existing)
        if own is None:
            return DirState(fd, names, is_denied=True)
        state.of_node = own
        state.unseen = state.existing.keys() - state.of_node
        state.guard = guard and guard.with_ignore_file(fd, state.existing)
        return state

    @property
    def names(self) -> PathParts:
        """The path components from the target to the current directory."""
        return self._stack[-1].names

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
                self.unchanged_bytes += existing[name].st_size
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
            st = self.hash_cache.watch(fd)
            if not stat.S_ISREG(st.st_mode) or not matches(cid.multihash, os.pread(fd, size + 1, 0)):
                return False
        finally:
            os.close(fd)
        current.unseen.remove(name)
        self._unchanged += 1
        self.unchanged_bytes += size
        self.hash_cache.add_if_stable(st, content_tag(cid))
        return True

    def claim(self, name: bytes) -> Destination | None:
        """Validate the next entry's name and return its destination, or None if it cannot or may not be written."""
        current = self._stack[-1]
        is_taken = name in current.seen or (name in current.existing and name not in current.unseen)
        check_entry(self._target, self.path(current.names), name, is_taken and name not in current.of_node, self._count)
        self._count += 1
        current.seen.add(name)
        current.unseen.discard(name)
        if current.is_denied or name in current.of_node:
            return None
        dest = Destination(current.names, name, current.existing.get(name), current.guard)
        if self._only_adds and dest.old is not None and not dest.is_folder:
            return None
        with self.collect_errors(dest.names):
            if dest.old is None and current.fd is not None and exists(name, current.fd):
                return self._respell(dest, current.fd)
            return dest
        return None

    def _respell(self, dest: Destination, fd: int) -> Destination:
        """Rename the entry that the file system finds under this name. Raises FileExistsError if it must stay."""
        current = self._stack[-1]
        old_name = current.other_spelling(dest.name)
        if old_name is None or dest.name in map(os.fsencode, os.listdir(fd)):
            raise FileExistsError(errno.EEXIST, f"it was just created, or {SAME_NAME}")
        current.unseen.remove(old_name)
        dest = dest._replace(old=current.existing.pop(old_name))
        assert dest.old is not None
        self.note("renamed", dest, type_of(dest.old))
        if not self.dry_run:
            os.rename(old_name, dest.name, src_dir_fd=fd, dst_dir_fd=fd)
            current.is_dirty = True
        return dest

    def enter(self, name: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Enter a directory, creating it if necessary."""
        dest, parent = self.claim(name), self._stack[-1]
        names = (*parent.names, name)
        if len(names) > MAX_TREE_DEPTH:
            raise errors.Refused(f"{quote_name(self.path(names))}: over {MAX_TREE_DEPTH} nested directories")
        if dest is not None and parent.fd is not None and self.is_link_to_node(dest, parent.fd):
            dest = None
        if dest is not None and dest.old is None:
            self.note("added", dest, "directory")
        elif dest is not None and not dest.is_folder and self.dry_run:
            self.count_changed(dest, "directory")
        if dest is None or (self.dry_run and not dest.is_folder):
            self._stack.append(DirState(None, names, is_denied=dest is None))
            return
        assert parent.fd is not None
        fd = None
        with self.collect_errors(names):
            if not dest.is_folder:
                if dest.old is not None:
                    os.unlink(name, dir_fd=parent.fd)
                    self.count_changed(dest)
                os.mkdir(name, part_files.PRIVATE_MODE if self.is_private(dest, attrs) else 0o777, dir_fd=parent.fd)
                parent.is_dirty = True
            fd = os.open(name, DIR_FLAGS, dir_fd=parent.fd)
            self._stack.append(self._read_folder(fd, names, parent.guard and parent.guard.below(name, os.fstat(fd))))
            self.set_attributes(attrs)
            return
        if fd is not None:
            os.close(fd)
        self._stack.append(DirState(None, names, is_denied=True))

    def set_attributes(self, attrs: FileAttrs) -> None:
        """Have `finish` give the current directory its stored attributes. Until then, its owner may write to it."""
        current = self._stack[-1]
        if current.fd is None or current.is_denied or attrs == NO_ATTRS:
            return
        st = os.fstat(current.fd)
        if self.dry_run:
            if self._lists_folders and not attrs.matches(st):
                self.changes.append(Change.of("attributes", current.names, "directory"))
            return
        self._folders.append((current.names, attrs))
        if attrs.mode is not None and st.st_uid == os.geteuid():
            # What the stored mode closes is closed before private files arrive.
            with self.collect_errors(current.names):
                set_mode(current.fd, st.st_mode & attrs.mode_over(st.st_mode) | stat.S_IRWXU)

    def leave(self) -> None:
        """Return to the parent directory, or finish the root. Names that were not listed are local-only."""
        current = self._stack[-1]
        self.extras += (
            Destination(current.names, name, current.existing[name], current.guard) for name in sorted(current.unseen)
        )
        if current.is_dirty and current.fd is not None:
            self.syncs.add(current.fd)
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
        is_link = dest.old is not None and stat.S_ISLNK(dest.old.st_mode)
        is_same = False
        with contextlib.suppress(OSError):  # it may have been replaced meanwhile
            is_same = is_link and os.readlink(name, dir_fd=fd) == target
        if is_same:
            self._fix_link_time(dest, attrs)
            return
        if self.dry_run:
            self.count_changed(dest, "symlink")
            return
        assert fd is not None
        part = part_name(name, "link")
        with self.collect_errors(dest.names):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(part, dir_fd=fd)
            os.symlink(target, part, dir_fd=fd)
            if dest.old is not None and is_link and dest.old.st_uid != os.geteuid() == 0:
                os.chown(part, dest.old.st_uid, dest.old.st_gid, dir_fd=fd, follow_symlinks=False)
            attrs.apply_to_link(part, fd)
            self.replace(dest, part, fd)
            self._stack[-1].is_dirty = True

    def _fix_link_time(self, dest: Destination, attrs: FileAttrs) -> None:
        current = self._stack[-1]
        assert dest.old is not None
        if FileAttrs(mtime=attrs.mtime).matches(dest.old):
            self.count_unchanged()
        elif self.dry_run:
            self.count_changed(dest, "symlink", "attributes")
        else:
            with self.collect_errors(dest.names):
                attrs.apply_to_link(dest.name, current.fd)
                if os.stat(dest.name, dir_fd=current.fd, follow_symlinks=False).st_mtime_ns == dest.old.st_mtime_ns:
                    self.count_unchanged()  # the file system has coarser times
                else:
                    current.is_dirty = True
                    self.count_changed(dest)

    def finish(self, is_whole: bool = True) -> None:
        """After all files are in place, delete local-only entries if requested, then set directory attributes.

        Unless the stored directory `is_whole`, what seems to be local-only may be among its missing parts, and stays.
        """
        self.same += self._unchanged
        self.commit_waiting()
        self.syncs.flush()  # a moved file must have its new name before it loses the old one
        for names, extras in itertools.groupby(self.extras, lambda it: it.folder):
            with self.collect_errors(names), contextlib.suppress(FileNotFoundError), self.folder(names) as fd:
                has_removed = [self._finish_extra(it, fd, is_whole) for it in extras]
                if any(has_removed) and not self.dry_run:
                    self.syncs.add(fd)
        for names, attrs in reversed(self._folders):
            with self.collect_errors(names), self.folder(names) as fd:
                if not attrs.matches(os.fstat(fd)):
                    attrs.apply(fd)
                    self.syncs.add(fd)
        self.syncs.flush()
        if self._may_record:
            self.hash_cache.save()

    def _finish_extra(self, dest: Destination, folder: int, is_whole: bool) -> bool:
        if PART_NAME.fullmatch(dest.name) and not dest.is_folder:
            if is_whole and not self.dry_run:
                with self.collect_errors(dest.names), contextlib.suppress(FileNotFoundError):
                    os.unlink(dest.name, dir_fd=folder)
        elif self._delete and is_whole:
            return self.remove(dest, folder)
        else:
            self.keep(dest)
        return False


def _fold(name: bytes) -> str:
    return unicodedata.normalize("NFD", os.fsdecode(name)).casefold()
