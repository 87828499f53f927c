"""Creates a local directory tree from an untrusted listing, without writing outside the target.

Every operation is relative to an open directory (`dir_fd`, O_NOFOLLOW, O_EXCL), so neither a name nor a symbolic link
can escape.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Iterable, Iterator
from typing import Self

from p2pfs import errors
from p2pfs.client.download.hash_cache import clock_ns
from p2pfs.client.download.modes_and_times import NO_ATTRS, FileAttrs
from p2pfs.client.part_files import PRIVATE_MODE, grant_owner_access
from p2pfs.core.ipld.directory import check_name, quote_name
from p2pfs.local_tree import DIR_FLAGS, MAX_TREE_DEPTH, TYPE_NAMES, raise_os_error

MAX_TREE_ENTRIES = 1 << 24
"""Limit on the total entries of a created tree, because a few blocks can expand to any number of files."""
_RESUME_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_CREATE_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


class TreeWriter:
    """A context manager that creates a tree below one directory, creating that directory too if necessary.

    Directories, symbolic links and file contents from an interrupted run are reused. A name may occur only once per
    directory, and this includes names that the file system treats as equal (by case folding or Unicode normalization).
    All methods raise NoSpace, and Refused if a name would escape, exists with another type or causes another OS error.
    """

    def __init__(self, target: str | bytes | os.PathLike[str], mode: int = 0o777) -> None:
        """`mode` is used, less the umask, if the directory has to be created."""
        path = os.fsencode(target)
        try:
            self._fds = [_enter(path, None, mode)]
        except OSError as error:
            raise_os_error("make the directory", path, error)
        self._folders: list[tuple[list[bytes], FileAttrs]] = []
        """Directories that need a mode or time, by their path components."""
        self._paths = [path]
        self._names: list[set[bytes]] = [set()]
        self._inodes: list[dict[int, bytes]] = [{}]
        self._count = 0
        self.files = 0
        """Number of files and symbolic links created."""

    def enter(self, name: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Create and enter a directory. If it has a stored mode, it stays private until `finish`."""
        path = self._claim(name)
        if len(self._fds) > MAX_TREE_DEPTH:
            raise errors.Refused(f"{quote_name(path)}: over {MAX_TREE_DEPTH} nested directories")
        try:
            fd = _enter(name, self._fds[-1], PRIVATE_MODE if attrs.mode is not None else 0o777)
        except OSError as error:
            raise_os_error("make the directory", path, error)
        self._claim_inode(name, path, fd)
        if attrs != NO_ATTRS:
            self._folders.append((path[len(self._paths[0]) :].strip(b"/").split(b"/"), attrs))
        self._fds.append(fd)
        self._paths.append(path)
        self._names.append(set())
        self._inodes.append({})

    def leave(self) -> None:
        """Check the current directory and return to its parent. Not allowed at the target itself."""
        if len(self._fds) == 1:
            raise ValueError("cannot leave the root directory; call close instead")
        self.check_no_extras()
        os.close(self._fds.pop())
        self._paths.pop()
        self._names.pop()
        self._inodes.pop()

    def sync(self) -> None:
        """Sync the current directory by its descriptor, since its path may exceed the system's limit."""
        os.fsync(self._fds[-1])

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
        return [(os.fsencode(it.name), it.is_dir(follow_symlinks=False)) for it in os.scandir(self._fds[-1])]

    def remove(self, name: bytes) -> None:
        """Remove an entry of the current directory, with all that is in it. Raises OSError."""
        import shutil  # slow to load, and rarely needed

        folder = self._fds[-1]
        st = os.stat(name, dir_fd=folder, follow_symlinks=False)
        self._inodes[-1].pop(st.st_ino, None)  # the next file may get this number
        if stat.S_ISDIR(st.st_mode):
            shutil.rmtree(os.fsdecode(name), dir_fd=folder)
        else:
            os.unlink(name, dir_fd=folder)

    def clock_ns(self) -> int:
        """Return the current time according to the target's file system."""
        return clock_ns(self._fds[0])

    def finish(self, attrs: FileAttrs = NO_ATTRS) -> None:
        """Set the modes and times of the completed directories, innermost first and the target last."""
        self._folders.insert(0, ([], attrs))
        while self._folders:
            names, attrs = self._folders.pop()
            if attrs == NO_ATTRS:
                continue
            try:
                with open_below(self._fds[0], names) as fd:
                    attrs.apply(fd)
                    os.fsync(fd)
            except OSError as error:
                raise_os_error("set the mode and time of", os.path.join(self._paths[0], *names), error)

    def open_file(self, name: bytes, mode: int = 0o666) -> int:
        """Open a new or existing file for reading and writing, without truncating it. The caller closes it.

        `mode` is used, less the umask, for a new file.
        """
        path = self._claim(name)
        folder = self._fds[-1]
        try:
            fd = os.open(name, _CREATE_FLAGS, mode, dir_fd=folder)
        except FileExistsError:
            fd = _resume(name, folder, path)
        except OSError as error:
            raise_os_error("make", path, error)
        self._claim_inode(name, path, fd)
        self.files += 1
        return fd

    def symlink(self, name: bytes, target: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Create a symbolic link. It may point anywhere, because this class never follows it."""
        path = self._claim(name)
        folder = self._fds[-1]
        try:
            existing = _read_link(name, folder)
            if existing is not None:
                self._check_inode(name, path, os.stat(name, dir_fd=folder, follow_symlinks=False))
            if existing is not None and existing != target:
                os.unlink(name, dir_fd=folder)
            if existing != target:
                os.symlink(target, name, dir_fd=folder)
            self._check_inode(name, path, os.stat(name, dir_fd=folder, follow_symlinks=False))
            attrs.apply_to_link(name, folder)
            self.files += 1
        except OSError as error:
            raise_os_error("make the link", path, error)
        except ValueError:
            raise errors.Refused(
                f"cannot make the link {quote_name(path)}: a NUL in its target {quote_name(target)}"
            ) from None

    def close(self) -> None:
        """Close all directory descriptors."""
        while self._fds:
            os.close(self._fds.pop())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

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


def _read_link(name: bytes, folder: int) -> bytes | None:
    """Return a symbolic link's target, or None if the name does not exist. Raises OSError for other file types."""
    try:
        return os.readlink(name, dir_fd=folder)
    except FileNotFoundError:
        return None
    except OSError as error:
        if error.errno == errno.EINVAL:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST)) from None
        raise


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
