"""Answers FUSE requests from a tree of nodes, and keeps the inodes that the kernel knows."""

import collections
import hashlib
import itertools
import mmap
import os
import stat
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import cast

from p2pfs import errors
from p2pfs.client.mount import abi
from p2pfs.client.mount.abi import ROOT_ID, Opcode
from p2pfs.client.mount.tree_nodes import FOREVER_S, MAX_NAME_BYTES, Chunk, Directory, File, Node, Symlink, Unreadable

MAX_READ_BYTES = 1024 * 1024
BLOCK_BYTES = 128 * 1024
"""The size of the reads that programs should make."""
MAX_BACKGROUND = 32
MAX_NUMBERED = 256
"""Later entries of a listing have ascending numbers in `d_ino`, which differ from their `st_ino`. `find` and `du` visit
a large directory in the order of `d_ino`, and in a random order each entry would cost a request."""
_ABOVE_INODES = 2**57
_NO_ATTRIBUTES = bytes(abi.ATTR.size)
_ENTRY_BYTES = abi.ENTRY_OUT.size + abi.ATTR.size + abi.DIRENT.size

Reply = Sequence[Chunk] | None

MAX_INODES = 30_000
"""The kernel keeps inodes until it needs their memory, so it is asked to drop those beyond this number."""


@dataclass(slots=True)
class Inode:
    """A node at a place in the tree."""

    node: Node
    parent: int
    name: bytes
    lookups: int = 0


class Inodes:
    """The thread-safe table of the inodes that the kernel knows.

    An inode never changes its content: a name that is stored again gets a new one. One that was dropped gets the same
    number again, since programs compare them.
    """

    def __init__(self, root: Directory) -> None:
        self._table = {ROOT_ID: Inode(root, ROOT_ID, b"", 1)}
        self._kept: dict[int, None] = {}
        """The inodes that the kernel has not been asked to drop, oldest first."""
        self._lock = threading.Lock()

    def __getitem__(self, number: int) -> Inode:
        return self._table[number]

    def remember(self, parent: int, name: bytes, node: Node) -> int:
        """Count a lookup, and return the inode's number."""
        identity = node.identity
        number = int.from_bytes(hashlib.blake2b(b"%d/%b/%b" % (parent, name, identity), digest_size=7).digest()) + 2
        with self._lock:
            while (old := self._table.get(number)) and (
                (old.parent, old.name, old.node.identity) != (parent, name, identity)
            ):
                number += 1
            self._table.setdefault(number, Inode(node, parent, name)).lookups += 1
            self._kept[number] = None
        return number

    def forget(self, number: int, lookups: int) -> None:
        """Subtract lookups, and drop an inode that has none left."""
        with self._lock:
            self._table[number].lookups -= lookups
            if self._table[number].lookups <= 0:
                del self._table[number]
                self._kept.pop(number, None)

    def surplus(self) -> dict[int, Inode]:
        """Return the inodes that the kernel should drop, by number. It keeps those that are in use."""
        with self._lock:
            numbers = list(self._kept)[:-MAX_INODES] if len(self._kept) > MAX_INODES else []
            for number in numbers:
                del self._kept[number]
            return {it: self._table[it] for it in numbers}

    def path(self, number: int) -> str:
        """Return an inode's path in the mount, for messages."""
        names = []
        while number != ROOT_ID and (inode := self._table.get(number)):
            names.append(inode.name)
            number = inode.parent
        return os.fsdecode(b"/".join(reversed(names))) or "."


class _Cursor:
    """An open directory. The kernel may take only part of a reply, and then asks for the rest again."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._rest: Iterator[tuple[bytes, Node | None]] | None = None
        self._pending: collections.deque[tuple[bytes, Node | None]] = collections.deque()
        self._offset = 0

    def read(self, offset: int, max_bytes: int) -> list[tuple[bytes, Node | None]]:
        """Return the entries from an offset that fit into a reply."""
        rest, self._rest = self._rest, None  # after an error, a generator would look like the end of the directory
        if rest is None or offset < max(1, self._offset):
            rest = itertools.chain([(b".", None), (b"..", None)], self._directory.entries())
            self._pending.clear()
            self._offset = 0
        while self._offset < offset and (self._pending.popleft() if self._pending else next(rest, None)):
            self._offset += 1
        self._pending += itertools.islice(rest, max(0, max_bytes // _ENTRY_BYTES - len(self._pending)))
        self._rest = rest
        ends = itertools.accumulate(_ENTRY_BYTES + len(_padded(name)) for name, _ in self._pending)
        return [entry for entry, end in zip(self._pending, ends, strict=True) if end <= max_bytes]


class FileSystem:
    """Each handler takes a node ID and a request's body, and raises P2pfsError."""

    def __init__(self, inodes: Inodes) -> None:
        self._inodes = inodes
        self._owner = os.getuid(), os.getgid()
        self._cursors: dict[int, _Cursor] = {}
        self._handles = itertools.count(1)
        self.handlers: dict[int, Callable[[int, bytes], Reply]] = {
            Opcode.INIT: self._init, Opcode.STATFS: self._statfs, Opcode.LOOKUP: self._lookup,
            Opcode.FORGET: self._forget, Opcode.BATCH_FORGET: self._batch_forget, Opcode.GETATTR: self._getattr,
            Opcode.READLINK: self._readlink, Opcode.READ: self._read, Opcode.OPENDIR: self._opendir,
            Opcode.READDIRPLUS: self._readdir, Opcode.RELEASEDIR: self._releasedir,
        }

    def _init(self, _: int, body: bytes) -> Reply:
        major, minor, read_ahead, offered = abi.INIT_IN.unpack_from(body)
        if (major, minor) < (7, 23):
            raise errors.Unsupported(f"the kernel has FUSE {major}.{minor}; a mount needs Linux 3.15 or newer")
        return [abi.INIT_OUT.pack(
            *abi.VERSION, read_ahead, offered & sum(abi.Capability), MAX_BACKGROUND, MAX_BACKGROUND,
            abi.MAX_WRITE_BYTES, 1, MAX_READ_BYTES // mmap.PAGESIZE,
        )]

    def _statfs(self, _: int, body: bytes) -> Reply:
        return [abi.STATFS_OUT.pack(BLOCK_BYTES, MAX_NAME_BYTES, BLOCK_BYTES)]

    def _lookup(self, parent: int, body: bytes) -> Reply:
        name = body[:-1]
        node = self._directory(parent).lookup(name)
        if isinstance(node, Unreadable):
            raise errors.Corrupt(f"{os.fsdecode(name)}: {node.reason}")
        return [self._entry(parent, name, node)[1]]

    def _entry(self, parent: int, name: bytes, node: Node | None) -> tuple[int, bytes]:
        """Return a node ID and its entry. With the ID 0, a name is absent, or in a listing has no attributes."""
        valid_s = self._directory(parent).valid_s
        if node is None or isinstance(node, Unreadable):
            return 0, abi.ENTRY_OUT.pack(0, valid_s, 0) + _NO_ATTRIBUTES
        number = self._inodes.remember(parent, name, node)
        return number, abi.ENTRY_OUT.pack(number, valid_s, FOREVER_S) + self._attributes(number)

    def _attributes(self, number: int) -> bytes:
        node = self._inodes[number].node
        seconds, nanoseconds = divmod(node.mtime_ns, 10**9)
        return abi.ATTR.pack(  # one link tells `find` not to count on the number of subdirectories
            number, node.size, -(-node.size // 512), seconds, seconds, seconds, nanoseconds, nanoseconds, nanoseconds,
            node.mode, 1, *self._owner, BLOCK_BYTES,
        )

    def _forget(self, number: int, body: bytes) -> None:
        self._inodes.forget(number, *abi.NUMBER_IN.unpack_from(body))

    def _batch_forget(self, _: int, body: bytes) -> None:
        for number, lookups in abi.FORGET_ONE.iter_unpack(body[8:]):
            self._inodes.forget(number, lookups)

    def _getattr(self, number: int, body: bytes) -> Reply:
        return [abi.ATTR_OUT.pack(FOREVER_S), self._attributes(number)]

    def _readlink(self, number: int, body: bytes) -> Reply:
        return [cast("Symlink", self._inodes[number].node).target]

    def _read(self, number: int, body: bytes) -> Reply:
        _, offset, size = abi.READ_IN.unpack_from(body)
        file = cast("File", self._inodes[number].node)
        stop = min(offset + size, file.size)
        chunks = list(file.read(offset, stop)) if offset < stop else []
        if sum(map(len, chunks)) != max(0, stop - offset):  # the kernel would take a short reply for the end
            raise errors.Corrupt(f"the content does not have the {file.size} bytes with which it is listed")
        return chunks

    def _opendir(self, number: int, body: bytes) -> Reply:
        handle = next(self._handles)
        self._cursors[handle] = _Cursor(self._directory(number))
        return [abi.OPEN_OUT.pack(handle)]

    def _readdir(self, parent: int, body: bytes) -> Reply:
        handle, offset, size = abi.READ_IN.unpack_from(body)
        chunks = []
        for following, (name, node) in enumerate(self._cursors[handle].read(offset, size), offset + 1):
            number, entry = self._entry(parent, name, node)
            if node is None:
                number = self._inodes[parent].parent if name == b".." else parent
            ino = number if number and following <= MAX_NUMBERED else _ABOVE_INODES + following
            kind = (node.mode if node else stat.S_IFDIR) >> 12
            chunks.append(entry + abi.DIRENT.pack(ino, following, len(name), kind) + _padded(name))
        return chunks

    def _releasedir(self, _: int, body: bytes) -> Reply:
        del self._cursors[abi.NUMBER_IN.unpack_from(body)[0]]
        return []

    def _directory(self, number: int) -> Directory:
        return cast("Directory", self._inodes[number].node)


def _padded(name: bytes) -> bytes:
    return name + bytes(-len(name) % 8)
