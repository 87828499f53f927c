"""Walks directory trees on the local disk safely. `client/download/tree_writer.py` creates them.

A scan follows no symbolic link except the one that the user named, opens no special files and never blocks on a FIFO. A
`FileSelection` says which entries to include and records those that were skipped.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Collection, Iterator
from typing import Literal, NamedTuple, NoReturn

from p2pfs import errors
from p2pfs.base import ini
from p2pfs.formats.ipld.directory import check_name, quote_name
from p2pfs.formats.ipld.unixfs import encode_attributes
from p2pfs.local import node_files
from p2pfs.local.file_selection import FileSelection
from p2pfs.local.gitignore import IgnoreRules, Patterns, decode_path
from p2pfs.local.pattern_check import PatternCheck

MAX_TREE_DEPTH = 256
"""Maximum nesting of directories, read or created. It is far below the limit of `formats.ipld.dag`."""
_READ_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
DIR_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_DIRECTORY | os.O_CLOEXEC
IGNORE_FILE = b".p2pfsignore"
"""A file in any directory that lists exclude patterns in .gitignore syntax."""
MAX_PATTERNS_BYTES = 1024 * 1024
MAX_MISSES = 20
STORABLE_TYPES = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
TYPE_NAMES = {
    stat.S_IFIFO: "a FIFO", stat.S_IFSOCK: "a socket", stat.S_IFBLK: "a block device",
    stat.S_IFCHR: "a character device", stat.S_IFDIR: "a directory", stat.S_IFLNK: "a symbolic link",
}


class FileAttributes(NamedTuple):
    """The mode and modification time of an entry, stored on request along with its content."""

    mode: int | None
    """The 12 permission bits, or None for a symbolic link."""
    seconds: int
    nanoseconds: int

    def encode(self) -> bytes:
        """Return them as the root of an entry holds them."""
        return encode_attributes(self.mode, (self.seconds, self.nanoseconds))


def stat_attributes(info: os.stat_result) -> FileAttributes:
    """Extract the attributes from a stat result."""
    mode = None if stat.S_ISLNK(info.st_mode) else stat.S_IMODE(info.st_mode)
    return FileAttributes(mode, *divmod(info.st_mtime_ns, 1_000_000_000))


class Event(NamedTuple):
    """One step of a scan. "enter" and "leave" enclose the contents of a directory."""

    kind: Literal["enter", "file", "symlink", "leave"]
    name: bytes
    """The entry's name. For the first event, it is the name that the user gave."""
    path: bytes
    size: int = 0
    """File size in bytes at the time of the scan."""
    target: bytes = b""
    """Target of a symbolic link."""
    info: os.stat_result | None = None
    """The entry's stat result; None for "leave"."""


class _OpenDir(NamedTuple):
    """A directory that is being scanned."""

    names: Iterator[bytes]
    name: bytes
    path: bytes
    rules: IgnoreRules
    checks: list[PatternCheck]
    shown: bytes
    """The path, starting as the user gave it."""


def scan(path: str | bytes | os.PathLike[str], selection: FileSelection | None = None) -> Iterator[Event]:
    """Yield events for a path and everything below it, with names in byte order and one listing in memory per level.

    Raises NotFound if the path does not exist, Refused for unreadable or special files, and UsageError for an invalid
    name. Every error names the path. Errors inside a directory go to `selection`, which raises them by default.

    A pattern that clearly means an entry and misses it raises UsageError before that entry is yielded.
    """
    selection = selection or FileSelection()
    given, is_checked = os.fsencode(path), False
    for event in _walk(given, selection):
        # Such a pattern may still match further on, which only a whole scan can show. That is rarely needed.
        if not is_checked and selection.has_suspects:
            _check_patterns(given, selection)
            is_checked = True
        yield event


def _check_patterns(given: bytes, selection: FileSelection) -> None:
    trial = FileSelection(selection.patterns, selection.one_file_system, is_strict=False)
    for _ in _walk(given, trial):
        pass
    if misses := [reason for check in trial.checks for reason in check.misses()]:
        error = errors.UsageError(misses[0])
        for reason in misses[1:MAX_MISSES]:
            error.add_note(reason)
        raise error


def _walk(given: bytes, selection: FileSelection) -> Iterator[Event]:
    if not given or b"\0" in given:
        raise errors.UsageError(f"{quote_name(given)} is not a valid path")
    name = base_name(given)
    root = os.path.realpath(given)
    if not os.path.exists(root) and os.path.exists(given):
        root = given  # /dev/fd/63 from a shell's <(...) has no real path
    with reading(root):
        info = os.stat(root)
    event = _event(name, root, info)
    if node_files.is_of_node(root):
        raise errors.Refused(f"{quote_name(given)} belongs to a p2pfs node, whose files are never stored")
    selection.root = root
    selection.record_mode(root, info.st_mode)
    folders = [decode_path(root), decode_path(os.path.abspath(given))]
    checks = [PatternCheck(it, folders, (decode_path(name), event.kind == "enter")) for it in selection.patterns]
    selection.checks += checks
    selection.has_suspects = any(it.has_suspects for it in checks)
    top = _OpenDir(iter(()), name, root, IgnoreRules.from_patterns(root, selection.patterns), checks, given)
    stack = [_enter(top, info, selection, info.st_dev)] if event.kind == "enter" else []
    yield event
    while stack:
        folder = stack[-1]
        child = next(folder.names, None)
        if child is None:
            stack.pop()
            yield Event("leave", folder.name, folder.path)
            continue
        inner = _scan_entry(child, folder, selection, info.st_dev)
        if inner is None:
            continue
        if inner.kind == "enter":
            try:
                if len(stack) == MAX_TREE_DEPTH:
                    raise errors.Refused(f"{quote_name(inner.path)}: over {MAX_TREE_DEPTH} nested directories")
                below = folder._replace(name=child, path=inner.path, shown=os.path.join(folder.shown, child))
                stack.append(_enter(below, inner.info, selection, info.st_dev))
            except NodeDirectory as error:
                selection.record_node(inner.path, (), str(error))
                continue
            except errors.P2pfsError as error:
                selection.skip(inner.path, error)
                continue
        yield inner


def base_name(path: bytes) -> bytes:
    """Return the last component of the absolute path, so `..` gives the parent's name. Raises NotFound."""
    try:
        return os.path.basename(os.path.abspath(path))
    except FileNotFoundError:
        raise errors.NotFound(f"{quote_name(path)}: the current folder was removed; change to another one") from None


def open_file(path: bytes) -> int:
    """Open a regular file found by a scan and return its descriptor. Raises NotFound, Refused."""
    try:
        fd = os.open(path, _READ_FLAGS)
    except OSError as error:
        raise_os_error("read", path, error)
    if stat.S_ISREG(os.fstat(fd).st_mode):
        return fd
    os.close(fd)
    raise errors.Refused(f"{quote_name(path)} is no longer a regular file")


@contextlib.contextmanager
def opened(path: bytes) -> Iterator[int]:
    """Like `open_file`, for a `with` block."""
    fd = open_file(path)
    try:
        yield fd
    finally:
        os.close(fd)


class ReadFailed(errors.Refused):
    """A file could not be read completely. Unlike other Refused errors, it concerns only that file."""


class NodeDirectory(errors.Refused):
    """A directory is a node's data directory or one of its disks."""


def node_entries(fd: int, path: bytes, names: Collection[bytes]) -> list[bytes]:
    """Return the entries of an open directory that belong to a node. Raises NodeDirectory if all of it does."""
    if (own := node_files.own_entries(fd, names)) is None:
        raise NodeDirectory(f"{quote_name(path)} is left out: a p2pfs node keeps its data there")
    return own


def node_entries_text(folder: bytes, names: list[bytes]) -> str:
    """Return the sentence that says that these entries are left out."""
    return f"in {quote_name(folder)}, the files of a p2pfs node are left out: {', '.join(map(quote_name, names))}"


def read_stable[T](fd: int, read: Callable[[int], T], reread: Callable[[int], T] | None = None) -> tuple[T, bool]:
    """Call `read(size)` on a file that may be changing. Return the result and whether it is a consistent snapshot.

    A file that was only appended to is taken at its original length. This is assumed if `reread` (by default `read`)
    gives the same result for that length. After any other change, the file is read once more.
    """
    before = os.fstat(fd)
    result = read(before.st_size)
    after = os.fstat(fd)
    if is_unchanged(before, after) or (after.st_size > before.st_size and (reread or read)(before.st_size) == result):
        return result, True
    before = os.fstat(fd)
    result = read(before.st_size)
    return result, is_unchanged(before, os.fstat(fd))


def is_unchanged(before: os.stat_result, after: os.stat_result) -> bool:
    """Return whether the file's size and mtime are unchanged between two stat calls."""
    return (before.st_size, before.st_mtime_ns) == (after.st_size, after.st_mtime_ns)


def has_unsized_content(fd: int, size: int) -> bool:
    """Return whether a regular file reports size 0 but has content (/proc, some FUSE file systems).

    `size` is the size just reported. A file that was written to since then has a size now, and does not count.
    """
    return not size and bool(os.pread(fd, 1, 0)) and not os.fstat(fd).st_size


@contextlib.contextmanager
def reading(path: bytes | str) -> Iterator[None]:
    """Convert an OSError in the block to NotFound or Refused that names the path. A str path is shown verbatim.

    Wrap only the reads: any other failure inside, such as in a callback, would be blamed on the file.
    """
    try:
        yield
    except OSError as error:
        raise_os_error("read", path, error)


def _scan_entry(name: bytes, folder: _OpenDir, selection: FileSelection, device: int) -> Event | None:
    """Return the event for a directory entry, or None if it is excluded or skipped."""
    path, kind = folder.path.rstrip(b"/") + b"/" + name, "unread"  # os.path.join takes a tenth of a scan
    try:
        info = _lstat(path)
        is_folder = stat.S_ISDIR(info.st_mode)
        is_excluded = folder.rules.excludes(path, is_folder)
        for check in folder.checks:
            selection.has_suspects |= check.see(decode_path(path), is_folder, is_excluded)
        if is_excluded or (selection.one_file_system and info.st_dev != device and not is_folder):
            if not is_excluded:
                selection.record_gap(path)
            selection.record_excluded(os.path.join(folder.shown, name) + b"/" * is_folder)
            return None
        if stat.S_IFMT(info.st_mode) not in STORABLE_TYPES:
            kind = "special"
        _check_name(name, folder.path)
        if is_folder or stat.S_ISREG(info.st_mode):
            selection.record_mode(path, info.st_mode)
        return _event(name, path, info)
    except errors.P2pfsError as error:
        selection.skip(path, error, kind)
        return None


def _lstat(path: bytes) -> os.stat_result:
    try:
        return os.lstat(path)
    except OSError as error:
        raise_os_error("read", path, error)


def _check_name(name: bytes, folder: bytes) -> None:
    try:
        check_name(name)
    except errors.UsageError as error:
        raise errors.UsageError(f"in {quote_name(folder)}: {error}") from None


def _event(name: bytes, path: bytes, info: os.stat_result) -> Event:
    if stat.S_ISLNK(info.st_mode):
        with reading(path):
            return Event("symlink", name, path, 0, os.readlink(path), info)
    if stat.S_ISDIR(info.st_mode):
        return Event("enter", name, path, 0, b"", info)
    if stat.S_ISREG(info.st_mode):
        return Event("file", name, path, info.st_size, b"", info)
    type_name = TYPE_NAMES.get(stat.S_IFMT(info.st_mode), "a special file")
    hint = "; `-` stores what comes on standard input" if stat.S_ISFIFO(info.st_mode) else ""
    raise errors.Refused(
        f"{quote_name(path)} is {type_name}; only files, directories and symbolic links can be stored{hint}"
    )


def _enter(folder: _OpenDir, info: os.stat_result | None, selection: FileSelection, device: int) -> _OpenDir:
    """List a directory, and add its ignore file to the rules. If that fails, raise instead of treating it as empty."""
    if selection.one_file_system and info is not None and info.st_dev != device:
        selection.record_excluded(os.path.join(folder.shown, b"*"))
        selection.record_gap(folder.path)
        return folder._replace(names=iter(()))  # keep the mount point as an empty directory
    with reading(folder.path):
        fd = os.open(folder.path, DIR_FLAGS)
        try:
            with os.scandir(fd) as entries:  # listdir would hold each name a second time
                names = sorted(os.fsencode(entry.name) for entry in entries)
            own = node_entries(fd, folder.path, names)
        finally:
            os.close(fd)
    if own:
        selection.record_node(folder.path, own, node_entries_text(folder.path, own))
        names = [name for name in names if name not in own]
    rules, checks = folder.rules, [it for it in folder.checks if not it.is_done]
    if IGNORE_FILE in names:
        path = os.path.join(folder.path, IGNORE_FILE)
        patterns = read_ignore_file(open_file(path), path)
        selection.record_ignore_file(folder.path, patterns)
        rules = rules.descend(folder.path, patterns)
        if not (check := PatternCheck(patterns, [decode_path(folder.path)])).is_done:
            checks.append(check)
            selection.checks.append(check)
    return folder._replace(names=iter(names), rules=rules, checks=checks)


def read_ignore_file(fd: int, path: bytes) -> Patterns:
    """Read and close an ignore file. Raises Refused if it is unreadable, since excluded files would then be stored."""
    with os.fdopen(fd, "rb") as file, reading(path):
        return Patterns(pattern_lines(file.read(MAX_PATTERNS_BYTES + 1), os.fsdecode(path)), quote_name(path))


def pattern_lines(data: bytes, path: str) -> list[str]:
    """Decode a pattern file into lines. Raises ConfigError if it is too large or not text."""
    if len(data) > MAX_PATTERNS_BYTES:
        raise errors.ConfigError(f"{path}: over {MAX_PATTERNS_BYTES} bytes; is it the right file?")
    return ini.decode(data, "file", path).split("\n")


def raise_os_error(verb: str, path: bytes | str, error: OSError) -> NoReturn:
    """Raise an OSError as NotFound (a missing file on read), NoSpace or Refused, naming the path."""
    shown = path if isinstance(path, str) else quote_name(path)
    if verb == "read" and error.errno in (errno.ENOENT, errno.ENOTDIR):
        raise errors.NotFound(f"{shown}: {error.strerror}") from error
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        raise errors.NoSpace(f"cannot {verb} {shown}: {error.strerror}") from error
    error_class = ReadFailed if verb == "read" else errors.Refused
    raise error_class(f"cannot {verb} {shown}: {error.strerror}") from error
