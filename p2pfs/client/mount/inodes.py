"""The inodes that the kernel knows. An inode never changes its content: a name that is stored anew gets another."""

from __future__ import annotations

import hashlib
import os
import threading
from dataclasses import dataclass

from p2pfs.client.mount.abi import ROOT_ID
from p2pfs.client.mount.nodes import Directory, Node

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
    """A thread-safe table. An inode that was dropped gets the same number again, since programs compare them."""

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
