"""Finds the files of nodes on the local disk, so that `store` does not take them and `get` does not touch them.

Every overwriting `get` asks, so this module must be quick to load.

A copy of a running node's files is inconsistent and holds its secrets, and writing one back destroys what the node has
stored since. This goes by what is there, and so also finds nodes that are stopped, or belong to another cluster.
"""

import contextlib
import os
import stat
from collections.abc import Callable, Collection, Iterator
from functools import partial

from p2pfs import errors

_FLAGS = os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC
_BELOW_LINK = (b"", b"/p2pfs", b"/share/p2pfs")
"""Where a data directory is if it, or a part of the default `~/.local/share/p2pfs`, was moved and linked."""
ReadStart = Callable[[bytes], bytes]
"""Returns the first bytes of a file in the directory, or nothing if it cannot be read."""

SUBFOLDERS = frozenset(b"blocks packs temp incoming index quarantine recent metadata superseded tls client".split())
"""The folders in a data directory or on a disk in which a node keeps what it needs."""
_SECRETS = (b"secret", b"keys")
_KEY_FILES = (b"master-keys", b"master-keys.copy")


def is_node_directory(names: Collection[bytes], read_start: ReadStart) -> bool:
    """Return whether a directory with these entries is a node's data directory or one of its disks."""
    if b"format" in names and (b"catalog.sqlite" in names or b"\np2pfs data directory" in read_start(b"format")):
        return True
    return sum(name in names for name in (b"disk.json", b"disk.copy", b"blocks")) >= 2


def node_entries(names: Collection[bytes], read_start: ReadStart) -> list[bytes]:
    """Return those entries of an ordinary directory that are a node's: its configuration, secret and master keys."""
    found = list(_KEY_FILES) if all(name in names for name in _KEY_FILES) else []
    found += [b"recovery-secret"] * bool(found and b"recovery-secret" in names)
    if secrets := [name for name in _SECRETS if name in names]:
        # `init` and `join` make both, beside a configuration of any name.
        candidates = (it for it in names if len(secrets) == len(_SECRETS) or it.endswith((b".ini", b".conf", b".cfg")))
        if configs := [name for name in candidates if read_start(name).startswith(b"# p2pfs node configuration")]:
            found += configs + secrets
    return sorted(found)


def own_entries(fd: int, names: Collection[bytes]) -> list[bytes] | None:
    """Return the entries of an open directory that belong to a node, or None if all of it does."""
    read_start = partial(_read_start, fd)
    return None if is_node_directory(names, read_start) else node_entries(names, read_start)


def is_of_node(path: bytes) -> bool:
    """Return whether an entry is among a node's files, or inside them. A link in place of a file is not followed."""
    is_folder = os.path.isdir(path)
    folder, name = (path, b".") if is_folder else os.path.split(path)
    path = os.path.normpath(os.path.join(os.path.realpath(folder), name))
    while path != b"/":
        path, name = os.path.split(path)
        own = own_entries_at(path)
        # A disk may also have folders of its user.
        if (not is_folder or name in SUBFOLDERS) if own is None else name in own:
            return True
        is_folder = True
    return False


def check_not_of_node(target: str) -> None:
    """Raise Refused if a file or directory that is to be overwritten is a node's."""
    if is_of_node(os.fsencode(target)):
        raise errors.Refused(f"{target} belongs to a p2pfs node, which could lose its data; give another name")


def leads_to_node(link: bytes, folder: int) -> bool:
    """Return whether a symbolic link in an open directory is the way to a node's data."""
    return any(own_entries_at(link + it, folder) is None for it in _BELOW_LINK)


def own_entries_at(path: bytes, folder: int | None = None) -> list[bytes] | None:
    """Like `own_entries`, for a directory that is not listed yet. One that cannot be opened has none."""
    try:
        fd = os.open(path, _FLAGS | os.O_DIRECTORY, dir_fd=folder)
    except OSError:
        return []
    try:
        return own_entries(fd, _Names(fd))
    finally:
        os.close(fd)


def _read_start(folder: int, name: bytes) -> bytes:
    with contextlib.suppress(OSError):
        if stat.S_ISREG(os.stat(name, dir_fd=folder, follow_symlinks=False).st_mode):
            with os.fdopen(os.open(name, _FLAGS | os.O_NOFOLLOW, dir_fd=folder), "rb", buffering=0) as file:
                return file.read(64)
    return b""


class _Names(Collection[bytes]):
    """The names in an open directory, which may be huge. Looking for one does not list it."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def __contains__(self, name: object) -> bool:
        return isinstance(name, bytes) and os.access(name, os.F_OK, dir_fd=self._fd, effective_ids=True)

    def __iter__(self) -> Iterator[bytes]:
        return map(os.fsencode, os.listdir(self._fd))

    def __len__(self) -> int:
        return len(os.listdir(self._fd))
