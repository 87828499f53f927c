"""Creates a local directory tree from an untrusted listing, without writing outside the target.

Every operation is relative to an open directory (`dir_fd`, O_NOFOLLOW, O_EXCL), so neither a name nor a symbolic link
can escape.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Iterable, Iterator
from typing import Self
lazy import shutil

from p2pfs import errors
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs, close_to_others
from p2pfs.client.part_files import PRIVATE_MODE, grant_owner_access
from p2pfs.formats.ipld.directory import check_name, quote_name
from p2pfs.local.origin import Origin
from p2pfs.local.shared_sync import SharedSync
from p2pfs.local.tree_walk import DIR_FLAGS, MAX_TREE_DEPTH, TYPE_NAMES, raise_os_error

MAX_TREE_ENTRIES = 1 << 24
"""Limit on the total entries of a created tree, because a few blocks can expand to any number of files."""
NAME_ERRNOS = (errno.EINVAL, errno.EILSEQ, errno.ENAMETOOLONG, errno.ENOENT)
"""How file systems refuse a name, such as one with a colon on exFAT."""
LINK_ERRNOS = (errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP)
"""How those without symbolic links refuse one."""
NO_LINKS = "this file system has no symbolic links"
SAME_NAME = "another entry has the same name on this file system, which ignores case or Unicode normalization"
_RESUME_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_CREATE_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


class TreeWriter:
    """A context manager that creates a tree below one directory, creating that directory too if necessary.

    Directories, symbolic links and file contents from an interrupted run are reused. A name may occur only once per
    directory. An entry that the file system cannot hold is left out and listed in `problems`; this includes a name that
    it treats as equal to an earlier one (by case folding or Unicode normalization).
    All methods raise NoSpace, and Refused if a name would escape, exists with another type or causes another OS error.
    """

    def __init__(
        self, target: str | bytes | os.PathLike[str], origin: Origin | None = None, attrs: FileAttrs = NO_ATTRS
    ) -> None:
        """`origin` says which entries are for their owner alone. If there are any, so is the target."""
        path = os.fsencode(target)
        self._origin = origin or Origin(use_umask=True)
        is_private = attrs.mode is not None or self._origin.holds_private
        try:
            self._fds = [_enter(path, None, PRIVATE_MODE if is_private else 0o777)]
            self._earlier = [_listing(self._fds[0])]
            """The names that an interrupted run left in each open directory."""
        except OSError as error:
            raise_os_error("make the directory", path, error)
        self.syncs = SharedSync(self._fds[0])
        """Takes each complete file. Flush it, or call `finish`, before the tree is published."""
        self._folders: list[tuple[tuple[bytes, ...], FileAttrs]] = []
        """Directories that need a mode or time, by their path components."""
        self._paths = [path]
        self._names: list[set[bytes]] = [set()]
        self._inodes: list[dict[int, bytes]] = [{}]
        self._count = 0
        self._skipped_depth = 0
        """How many of the entered directories could not be created."""
        self.names: tuple[bytes, ...] = ()
        """The path components from the target to the current directory."""
        self.problems: list[tuple[bytes, str]] = []
        """The relative paths that were left out, and why."""
        self.files = 0
        """Number of files and symbolic links created."""

    def enter(self, name: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Create and enter a directory. If it has a stored mode, it stays private until `finish`."""
        path, fd = self._claim(name), None
        if len(self._fds) + self._skipped_depth > MAX_TREE_DEPTH:
            raise errors.Refused(f"{quote_name(path)}: over {MAX_TREE_DEPTH} nested directories")
        if not self._skipped_depth:
            with self._creating(name, "make the directory"):
                if name not in self._earlier[-1]:
                    os.mkdir(name, PRIVATE_MODE if self._is_private(name, attrs) else 0o777, dir_fd=self._fds[-1])
                fd = _open(name, DIR_FLAGS, self._fds[-1])
        if fd is None:
            self._skipped_depth += 1
            self._names.append(set())
            return
        self._claim_inode(name, path, fd)
        self.names = (*self.names, name)
        if attrs != NO_ATTRS:
            self._folders.append((self.names, attrs))
        self._fds.append(fd)
        self._earlier.append(_listing(fd) if name in self._earlier[-1] else set())
        self._paths.append(path)
        self._names.append(set())
        self._inodes.append({})

    def leave(self) -> None:
        """Check the current directory and return to its parent. Not allowed at the target itself."""
        if self._skipped_depth:
            self._skipped_depth -= 1
            self._names.pop()
            return
        if len(self._fds) == 1:
            raise ValueError("cannot leave the root directory; call close instead")
        self.check_no_extras()
        os.close(self._fds.pop())
        self.names = self.names[:-1]
        for stack in (self._earlier, self._paths, self._names, self._inodes):
            stack.pop()

    def sync(self) -> None:
        """Signal that the current directory has all its entries."""
        self.syncs.add(self._fds[-1])

    def make_private(self, fd: int | None = None) -> None:
        """Close the target to other users, and with it an open file or else the current directory."""
        for it in (self._fds[0], self._fds[-1] if fd is None else fd):
            close_to_others(it)

    def drop_unseen(self) -> None:
        """Remove what an interrupted run left in the current directory, and its listing could not confirm."""
        for name in () if self._skipped_depth else self._earlier[-1] - self._names[-1]:
            self.remove(name)

    def remove_file(self, names: tuple[bytes, ...]) -> None:
        """Remove a file whose content did not arrive. Raises OSError."""
        with open_below(self._fds[0], names[:-1]) as folder:
            os.unlink(names[-1], dir_fd=folder)
            self.syncs.add(folder)

    def check_no_extras(self) -> None:
        """Raise Refused if the directory has an entry that this writer did not create, and which is thus unverified."""
        folder = self._fds[-1]
        for name in map(os.fsencode, os.listdir(folder)):
            if name in self._names[-1]:
                continue
            # Some file systems return a name in a different spelling.
            if os.stat(name, dir_fd=folder, follow_symlinks=False).st_ino not in self._inodes[-1]:
                path = os.path.join(self._paths[-1], name)
                raise errors.Refused(f"{quote_name(path)} exists, and is not part of the download; move it away")

    def existing(self) -> list[tuple[bytes, bool]]:
        """Return the names in the current directory, each with whether it is a directory."""
        if self._skipped_depth:
            return []
        return [(os.fsencode(it.name), it.is_dir(follow_symlinks=False)) for it in os.scandir(self._fds[-1])]

    def remove(self, name: bytes) -> None:
        """Remove an entry of the current directory, with all that is in it. Raises OSError."""
        folder = self._fds[-1]
        st = os.stat(name, dir_fd=folder, follow_symlinks=False)
        self._inodes[-1].pop(st.st_ino, None)  # the next file may get this number
        self._earlier[-1].discard(name)
        if stat.S_ISDIR(st.st_mode):
            shutil.rmtree(os.fsdecode(name), dir_fd=folder)
        else:
            os.unlink(name, dir_fd=folder)

    @property
    def root_fd(self) -> int:
        """The descriptor of the target."""
        return self._fds[0]

    def finish(self, attrs: FileAttrs = NO_ATTRS) -> None:
        """Set the modes and times of the directories, innermost first and the target last. Then all is durable."""
        self._folders.insert(0, ((), attrs))
        while self._folders:
            names, attrs = self._folders.pop()
            if attrs == NO_ATTRS:
                continue
            try:
                with open_below(self._fds[0], names) as fd:
                    attrs.apply(fd)
                    self.syncs.add(fd)
            except OSError as error:
                raise_os_error("set the mode and time of", os.path.join(self._paths[0], *names), error)
        self.syncs.flush()

    def open_file(self, name: bytes, attrs: FileAttrs = NO_ATTRS) -> int | None:
        """Open a new or existing file for reading and writing, without truncating it. The caller closes it.

        Returns None if it is left out.
        """
        path, folder, fd = self._claim(name), self._fds[-1], None
        if not self._skipped_depth:
            with self._creating(name, "make"):
                mode = 0o600 if self._is_private(name, attrs) else 0o666
                is_new = name not in self._earlier[-1]
                fd = os.open(name, _CREATE_FLAGS, mode, dir_fd=folder) if is_new else _resume(name, folder, path)
        if fd is not None:
            self._claim_inode(name, path, fd)
            self.files += 1
        return fd

    def symlink(self, name: bytes, target: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Create a symbolic link. It may point anywhere, because this class never follows it."""
        path, folder = self._claim(name), self._fds[-1]
        if b"\0" in target:
            raise errors.Refused(f"cannot make the link {quote_name(path)}: a NUL in its target {quote_name(target)}")
        if self._skipped_depth:
            return
        with self._creating(name, "make the link", LINK_ERRNOS):
            existing = _read_link(name, folder, path) if name in self._earlier[-1] else None
            if existing is not None and existing != target:
                os.unlink(name, dir_fd=folder)
            if existing != target:
                os.symlink(target, name, dir_fd=folder)
            self._check_inode(name, path, os.stat(name, dir_fd=folder, follow_symlinks=False))
            attrs.apply_to_link(name, folder)
            self.files += 1

    def close(self) -> None:
        """Close all directory descriptors."""
        while self._fds:
            os.close(self._fds.pop())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _is_private(self, name: bytes, attrs: FileAttrs) -> bool:
        return attrs.mode is not None or self._origin.is_private((*self.names, name))

    @contextlib.contextmanager
    def _creating(self, name: bytes, verb: str, link_errnos: tuple[int, ...] = ()) -> Iterator[None]:
        """Record that the file system cannot hold a new entry. Raise any other OSError with its path."""
        try:
            yield
        except OSError as error:
            if error.errno == errno.EEXIST:
                problem = SAME_NAME
            elif error.errno in link_errnos:
                problem = NO_LINKS
            elif error.errno in NAME_ERRNOS and os.fstat(self._fds[-1]).st_nlink:
                problem = "this file system does not allow the name"
            else:
                raise_os_error(verb, os.path.join(self._paths[-1], name), error)
            self.problems.append((b"/".join((*self.names, name)), problem))

    def _claim(self, name: bytes) -> bytes:
        """Validate and reserve a name in the current directory, and return its path for messages."""
        check_entry(self._paths[0], self._paths[-1], name, name in self._names[-1], self._count)
        self._names[-1].add(name)
        self._count += 1
        return os.path.join(self._paths[-1], name)

    def _claim_inode(self, name: bytes, path: bytes, fd: int) -> None:
        """Like `_check_inode`, but for an open descriptor, which is closed on failure."""
        try:
            self._check_inode(name, path, os.fstat(fd))
        except BaseException:
            os.close(fd)
            raise

    def _check_inode(self, name: bytes, path: bytes, st: os.stat_result) -> None:
        """Raise Refused if two names have the same inode, which means that the file system treats them as equal."""
        other = self._inodes[-1].setdefault(st.st_ino, name)
        if other != name:
            raise errors.Refused(
                f"{quote_name(path)} and {quote_name(other)} are the same name on this file system, which ignores case "
                "or Unicode normalization; get it elsewhere, or get its entries one by one"
            )


def _enter(name: bytes, folder: int | None, mode: int) -> int:
    # An existing entry is from an earlier run. If it is not a directory, opening it fails.
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, mode, dir_fd=folder)
    return _open(name, DIR_FLAGS, folder)


def _listing(fd: int) -> set[bytes]:
    return set(map(os.fsencode, os.listdir(fd)))


def _open(name: bytes, flags: int, folder: int | None) -> int:
    with contextlib.suppress(PermissionError):
        return os.open(name, flags, dir_fd=folder)
    grant_owner_access(name, folder)
    return os.open(name, flags, dir_fd=folder)


def _resume(name: bytes, folder: int, path: bytes) -> int:
    try:
        fd = _open(name, _RESUME_FLAGS, folder)
    except OSError as error:
        raise_os_error("resume", path, error)
    st = os.fstat(fd)
    # Refuse hard links: writing here would also change a file that may be outside the target.
    if stat.S_ISREG(st.st_mode) and st.st_nlink == 1:
        return fd
    os.close(fd)
    file_type = TYPE_NAMES.get(stat.S_IFMT(st.st_mode), "a file with several hard links")
    raise errors.Refused(f"{quote_name(path)} already exists, and is {file_type}; move it away")


def _read_link(name: bytes, folder: int, path: bytes) -> bytes:
    if not stat.S_ISLNK(os.stat(name, dir_fd=folder, follow_symlinks=False).st_mode):
        raise errors.Refused(f"{quote_name(path)} already exists, and is no symbolic link; move it away")
    return os.readlink(name, dir_fd=folder)


@contextlib.contextmanager
def open_below(root: int, names: Iterable[bytes]) -> Iterator[int]:
    """Open a directory below an open one, one component at a time and without following symbolic links."""
    fd = os.dup(root)
    try:
        for name in names:
            parent, fd = fd, os.open(name, DIR_FLAGS, dir_fd=fd)
            os.close(parent)
        yield fd
    finally:
        os.close(fd)


def check_entry(root: bytes, folder: bytes, name: bytes, is_taken: bool, count: int) -> None:
    """Raise Refused if a name is unsafe or repeated in its directory, or if `count` entries fill the tree already."""
    try:
        check_name(name)
    except errors.UsageError as error:
        raise errors.Refused(f"cannot create an entry in {quote_name(folder)}: {error}") from None
    if is_taken:
        raise errors.Refused(f"{quote_name(os.path.join(folder, name))} appears twice in one directory")
    if count >= MAX_TREE_ENTRIES:
        raise errors.Refused(f"{quote_name(root)} would hold over {MAX_TREE_ENTRIES} names")
