"""Recognizes the files of a node in a local tree, so that `store` does not take them and `get` does not touch them.

A copy of a running node's files is inconsistent and holds its secrets, and writing one back destroys what the node has
stored since. This goes by what is there, and so also finds nodes that are stopped, or belong to another cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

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
