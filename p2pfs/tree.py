"""Walking trees on the local disk without being led elsewhere. Making them is the client's (`client/download/tree_writer.py`).

Reading never follows a symbolic link (but the one that the user named), never opens anything that is no regular file,
and never waits for a FIFO. What is wanted of a tree, and what was missed of it, is in a `FileSelection`.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator
from typing import Literal, NamedTuple, NoReturn, TypeVar

from p2pfs import errors, ini
from p2pfs.core.file_selection import FileSelection
from p2pfs.core.gitignore import Patterns, Rules
from p2pfs.core.ipld.directory import check_name, show

T = TypeVar("T")

MAX_TREE_DEPTH = 256
"""Directories in each other, read or made. What is read stays far below what core.dag walks."""
_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
FOLDER = os.O_RDONLY | os.O_NOFOLLOW | os.O_DIRECTORY | os.O_CLOEXEC
IGNORE = b".p2pfsignore"
"""In any directory: what to leave out of it, as a .gitignore says it."""
MAX_PATTERNS_BYTES = 1024 * 1024
STORED = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK)
SPECIAL = {
    stat.S_IFIFO: "a FIFO", stat.S_IFSOCK: "a socket", stat.S_IFBLK: "a block device",
    stat.S_IFCHR: "a character device", stat.S_IFDIR: "a directory", stat.S_IFLNK: "a symbolic link",
}


class Attributes(NamedTuple):
    """What a store keeps of an entry beside its content, when it is asked to."""

    mode: int | None
    """The 12 bits of the rights; None for a symbolic link, which has none."""
    seconds: int
    nanoseconds: int


def attributes_of(found: os.stat_result) -> Attributes:
    """Of what the system says."""
    mode = None if stat.S_ISLNK(found.st_mode) else stat.S_IMODE(found.st_mode)
    return Attributes(mode, *divmod(found.st_mtime_ns, 1_000_000_000))


class Event(NamedTuple):
    """What a scan comes to: "enter" and "leave" stand around what is in a directory."""

    kind: Literal["enter", "file", "symlink", "leave"]
    name: bytes
    """The entry's own name; of the first event, the name under which the user gave it."""
    path: bytes
    """Where it is."""
    size: int = 0
    """Bytes of a file at the time of the scan."""
    target: bytes = b""
    """Of a symbolic link."""
    found: os.stat_result | None = None
    """What the system said of it; not of "leave"."""


class _Level(NamedTuple):
    """A directory that a scan is in."""

    names: Iterator[bytes]
    name: bytes
    path: bytes
    rules: Rules


def scan(path: str | bytes | os.PathLike[str], choice: FileSelection | None = None) -> Iterator[Event]:
    """A file, symbolic link or directory and all that is in it, names sorted as bytes, one directory in memory a level.

    Raises NotFound when the path is not there, Refused for what cannot be read or is neither file, directory nor
    symbolic link, UsageError for a name that no directory may hold. All of them name the path. What is wrong below a
    directory goes to `choice`, which raises it unless told otherwise.
    """
    choice = choice or FileSelection()
    given = os.fsencode(path)
    if not given or b"\0" in given:
        raise errors.UsageError(f"{show(given)} is no path")
    name = own_name(given)
    top = os.path.realpath(given)
    if not os.path.exists(top) and os.path.exists(given):
        top = given  # /dev/fd/63, which a shell makes of <(...): what it leads to has no name
    with reading(top):
        found = os.stat(top)
    event = _event(name, top, found)
    if event.kind == "file":
        choice.see(found.st_mode)
    rules = Rules.given_at(top, choice.patterns)
    stack = [_enter(event, rules, choice, found.st_dev)] if event.kind == "enter" else []
    yield event
    while stack:
        folder = stack[-1]
        child = next(folder.names, None)
        if child is None:
            stack.pop()
            yield Event("leave", folder.name, folder.path)
            continue
        inner = _look(child, folder, choice, found.st_dev)
        if inner is None:
            continue
        if inner.kind == "enter":
            try:
                if len(stack) == MAX_TREE_DEPTH:
                    raise errors.Refused(f"{show(inner.path)}: over {MAX_TREE_DEPTH} directories in each other")
                stack.append(_enter(inner, folder.rules, choice, found.st_dev))
            except errors.P2pfsError as error:
                choice.miss(inner.path, error)
                continue
        yield inner


def own_name(path: bytes) -> bytes:
    """What the thing that a path leads to is called: of `..`, the folder above. Raises NotFound."""
    try:
        return os.path.basename(os.path.abspath(path))
    except FileNotFoundError:
        raise errors.NotFound(f"{show(path)}: the current folder was removed; change to another one") from None


def open_file(path: bytes) -> int:
    """An open descriptor of a regular file that a scan named. Raises NotFound, Refused."""
    try:
        fd = os.open(path, _READ)
    except OSError as error:
        cannot("read", path, error)
    if stat.S_ISREG(os.fstat(fd).st_mode):
        return fd
    os.close(fd)
    raise errors.Refused(f"{show(path)} was a file and is none any more")


class Unread(errors.Refused):
    """A file could not be read to the end that it had: it is about the file, where others of its kind are not."""


def read_steadily(fd: int, read: Callable[[int], T], again: Callable[[int], T] | None = None) -> tuple[T, bool]:
    """What `read` makes of the bytes that a file has, while others may write to it; and whether these were there at
    one time.

    What only grew is as long as it was: that is so when `again`, or `read`, makes the same of the same length. What
    changed otherwise is read once more.
    """
    before = os.fstat(fd)
    found = read(before.st_size)
    after = os.fstat(fd)
    if is_same(before, after) or (after.st_size > before.st_size and (again or read)(before.st_size) == found):
        return found, True
    before = os.fstat(fd)
    found = read(before.st_size)
    return found, is_same(before, os.fstat(fd))


def is_same(before: os.stat_result, after: os.stat_result) -> bool:
    """Was nothing written to a file between the two?"""
    return (before.st_size, before.st_mtime_ns) == (after.st_size, after.st_mtime_ns)


def hides_bytes(fd: int, size: int) -> bool:
    """True for a regular file of which the system says that it is empty, and it is not (/proc, some of FUSE).

    `size` is what it said just now. What was written to since then has a size: it hides nothing, it changed.
    """
    return not size and bool(os.pread(fd, 1, 0)) and not os.fstat(fd).st_size


@contextlib.contextmanager
def reading(path: bytes | str) -> Iterator[None]:
    """What the system refuses inside the block is raised as NotFound or Refused that names the path (text: as it is).

    For reading alone: whatever else failed inside, in a callback say, would be blamed on the file.
    """
    try:
        yield
    except OSError as error:
        cannot("read", path, error)


def _look(name: bytes, folder: _Level, choice: FileSelection, device: int) -> Event | None:
    """An entry of a directory; None when it is not wanted, or missed."""
    path, kind = os.path.join(folder.path, name), "unread"
    try:
        found = _lstat(path)
        if folder.rules.leave_out(path, stat.S_ISDIR(found.st_mode)):
            return None
        if choice.one_file_system and found.st_dev != device and not stat.S_ISDIR(found.st_mode):
            return None
        if stat.S_IFMT(found.st_mode) not in STORED:
            kind = "special"
        _check_name(name, folder.path)
        if stat.S_ISREG(found.st_mode):
            choice.see(found.st_mode)
        return _event(name, path, found)
    except errors.P2pfsError as error:
        choice.miss(path, error, kind)
        return None


def _lstat(path: bytes) -> os.stat_result:
    try:
        return os.lstat(path)
    except OSError as error:
        cannot("read", path, error)


def _check_name(name: bytes, folder: bytes) -> None:
    try:
        check_name(name)
    except errors.UsageError as error:
        raise errors.UsageError(f"in {show(folder)}: {error}") from None


def _event(name: bytes, path: bytes, found: os.stat_result) -> Event:
    if stat.S_ISLNK(found.st_mode):
        with reading(path):
            return Event("symlink", name, path, 0, os.readlink(path), found)
    if stat.S_ISDIR(found.st_mode):
        return Event("enter", name, path, 0, b"", found)
    if stat.S_ISREG(found.st_mode):
        return Event("file", name, path, found.st_size, b"", found)
    what = SPECIAL.get(stat.S_IFMT(found.st_mode), "a special file")
    hint = "; `-` stores what comes on standard input" if stat.S_ISFIFO(found.st_mode) else ""
    raise errors.Refused(f"{show(path)} is {what}; only files, directories and symbolic links can be stored{hint}")


def _enter(event: Event, rules: Rules, choice: FileSelection, device: int) -> _Level:
    """A directory with its names: one that does not tell them is not there for a scan, rather than empty."""
    if choice.one_file_system and event.found is not None and event.found.st_dev != device:
        return _Level(iter(()), event.name, event.path, rules)  # where something can be mounted again
    with reading(event.path):
        fd = os.open(event.path, FOLDER)
        try:
            names = sorted(os.fsencode(name) for name in os.listdir(fd))
        finally:
            os.close(fd)
    if IGNORE in names:
        path = os.path.join(event.path, IGNORE)
        rules = rules.inside(event.path, Patterns(_pattern_lines(path), show(path)))
    return _Level(iter(names), event.name, event.path, rules)


def _pattern_lines(path: bytes) -> list[str]:
    """Of a file in the tree. Raises Refused: without it, what was to stay here would be stored."""
    with os.fdopen(open_file(path), "rb") as file, reading(path):
        return pattern_lines(file.read(MAX_PATTERNS_BYTES + 1), os.fsdecode(path))


def pattern_lines(data: bytes, path: str) -> list[str]:
    """Lines of a text file as any editor saves it. Raises ConfigError for what is no text."""
    if len(data) > MAX_PATTERNS_BYTES:
        raise errors.ConfigError(f"{path}: over {MAX_PATTERNS_BYTES} bytes; is it the right file?")
    return ini.decode(data, "file", path).split("\n")


def cannot(verb: str, path: bytes | str, error: OSError) -> NoReturn:
    """Raise what the system refused as NotFound (there is nothing to read), NoSpace or Refused that names the path."""
    shown = path if isinstance(path, str) else show(path)
    if verb == "read" and error.errno in (errno.ENOENT, errno.ENOTDIR):
        raise errors.NotFound(f"{shown}: {error.strerror}") from error
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        raise errors.NoSpace(f"cannot {verb} {shown}: {error.strerror}") from error
    refusal = Unread if verb == "read" else errors.Refused
    raise refusal(f"cannot {verb} {shown}: {error.strerror}") from error
