"""What a mount shows: files, directories and symbolic links, and their names."""

import abc
import hashlib
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

FOREVER_S = 365 * 24 * 3600
FRESH_S = 2
"""How long the kernel keeps a name that can change. This process may have kept it for as long before."""

Chunk = bytes | memoryview

MAX_NAME_BYTES = 255
_KEPT_BYTES = 200
_ALIAS = re.compile(rb"~p2pfs-[0-9a-f]{16}\Z")
_FORBIDDEN = re.compile(rb"[/\0]")


class Attributes(NamedTuple):
    """A time, and the permissions if any were stored."""

    mtime_ns: int
    permissions: int | None = None

    @classmethod
    def stored(cls, mode: int | None, mtime: Iterable[int] | None, default_ns: int) -> Attributes:
        """Convert UnixFS's fields."""
        seconds, nanoseconds = mtime or (0, default_ns)
        return cls(seconds * 10**9 + nanoseconds, mode)


class Node:
    """An entry of a directory. Its methods are thread-safe and raise P2pfsError."""

    __slots__ = ("_content", "mode", "mtime_ns", "size")
    DEFAULT_MODE = 0

    def __init__(self, attributes: Attributes, content: bytes = b"", size: int = 0) -> None:
        """`content` identifies what cannot change, such as a hash."""
        self.mtime_ns, permissions = attributes
        self.mode = self.DEFAULT_MODE if permissions is None else stat.S_IFMT(self.DEFAULT_MODE) | permissions & 0o7777
        self.size = size
        self._content = content

    @property
    def identity(self) -> bytes:
        """Of two nodes with one path, this is equal only if either can stand for the other."""
        return b"%d %d %d %b" % (self.mode, self.mtime_ns, self.size, self._content)


class Unreadable(Node):
    """An entry that is listed, but cannot be opened. It must not hide the others."""

    def __init__(self, reason: object) -> None:
        super().__init__(Attributes(0))
        self.reason = str(reason)


class Symlink(Node):
    """A symbolic link."""

    __slots__ = ("target",)
    DEFAULT_MODE = stat.S_IFLNK | 0o777

    def __init__(self, attributes: Attributes, target: bytes) -> None:
        super().__init__(attributes, target, len(target))
        self.target = target


class File(Node, abc.ABC):
    """A file, whose content never changes."""

    __slots__ = ()
    DEFAULT_MODE = stat.S_IFREG | 0o644

    @abc.abstractmethod
    def read(self, start: int, stop: int) -> Iterator[Chunk]:
        """Yield the verified bytes of a range within the file."""


class Directory(Node, abc.ABC):
    """A directory. Its names are as `mounted_name` returns them."""

    DEFAULT_MODE = stat.S_IFDIR | 0o755
    valid_s = FOREVER_S
    """How long the kernel may keep the result of a lookup."""

    @abc.abstractmethod
    def entries(self) -> Iterator[tuple[bytes, Node]]:
        """Yield the entries. No request stays open between them, since the caller may take any time."""

    @abc.abstractmethod
    def lookup(self, name: bytes) -> Node | None:
        """Return an entry, or None if there is none."""


class FixedDirectory(Directory):
    """A directory whose entries are in memory."""

    def __init__(self, attributes: Attributes, children: Mapping[bytes, Node]) -> None:
        super().__init__(attributes)
        self._children = children

    def entries(self) -> Iterator[tuple[bytes, Node]]:
        """Yield the entries."""
        return iter(self._children.items())

    def lookup(self, name: bytes) -> Node | None:
        """Return an entry, or None."""
        return self._children.get(name)


def mounted_name(name: bytes, rival: bytes = b"") -> bytes:
    """Return the name in the mount. One that a file system cannot show as it is gets a suffix with its hash.

    If another entry has the same name, `rival` tells this one from it.
    """
    is_valid = name not in (b"", b".", b"..") and len(name) <= MAX_NAME_BYTES and not _FORBIDDEN.search(name)
    if is_valid and not rival and not is_alias(name):
        return name
    kept = _FORBIDDEN.sub(b"_", name[:_KEPT_BYTES]).decode(errors="ignore").encode()
    return b"%b~p2pfs-%b" % (kept, hashlib.sha256(b"%b/%b" % (rival, name)).hexdigest()[:16].encode())


def is_alias(name: bytes) -> bool:
    """Return whether a name has that suffix."""
    return _ALIAS.search(name) is not None


def alias_stem(alias: bytes) -> bytes:
    """Return a beginning of the UTF-8 name that an alias stands for."""
    return _ALIAS.sub(b"", alias).partition(b"_")[0]
