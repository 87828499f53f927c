"""What of a directory a store wants, and what it missed of that."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from p2pfs import errors
from p2pfs.core.gitignore import Patterns


class LeftOut(NamedTuple):
    """Something of a directory that is not stored, or not for sure as it was at any one time."""

    path: str
    reason: str
    kind: str
    """`special`: a socket, FIFO or device; `unread`: it cannot be read, or not be named in a directory; `changed`: it
    was written to all the time, and is stored as it was read."""


class FileSelection:
    """What of a directory is wanted, and what of that was missed."""

    def __init__(
        self, patterns: Sequence[Patterns] = (), one_file_system: bool = False, is_strict: bool = True,
        keeps_attributes: bool = False,
    ) -> None:
        """`patterns` outrank those in the tree, the first of them all. `is_strict`: what would be missed is raised."""
        self.keeps_attributes = keeps_attributes
        self.patterns = patterns
        self.one_file_system = one_file_system
        self.is_strict = is_strict
        self.left_out: list[LeftOut] = []
        self._lost = {"executable": False, "private": False}

    @property
    def lost(self) -> list[str]:
        """What files were that were seen, and will not be when they are fetched."""
        return [] if self.keeps_attributes else [what for what, is_seen in self._lost.items() if is_seen]

    def see(self, mode: int) -> None:
        """A regular file of these rights is stored."""
        if mode & 0o111:
            self._lost["executable"] = True
        if not mode & 0o077:
            self._lost["private"] = True

    def miss(self, path: bytes, error: errors.P2pfsError, kind: str = "unread") -> None:
        """Note what cannot be stored. Raises the error when nothing may be missed."""
        if self.is_strict:
            raise error
        self.left_out.append(LeftOut(path.decode("utf-8", "surrogateescape"), str(error), kind))

    def again(self) -> FileSelection:
        """The same for another scan."""
        return FileSelection(self.patterns, self.one_file_system, self.is_strict, self.keeps_attributes)
