"""The result of `tree_diff.py`. Every client imports it, and few need the parsers of trees."""

from collections.abc import Iterable
from typing import NamedTuple

ROOT = b"."
"""The path of a root that is not a directory."""


class Change(NamedTuple):
    """One difference between two trees. An entry whose type differs is removed and added."""

    change: str
    """`added`, `removed`, `changed`, `attributes` if only a mode or time differs, or `renamed` if only the case of the
    name does, on a file system that ignores it.
    """
    path: str
    type: str
    """`file`, `directory` or `symlink`."""

    @classmethod
    def of(cls, change: str, names: Iterable[bytes], type: str) -> Change:
        """Build a change from the components of its path."""
        return cls(change, (b"/".join(names) or ROOT).decode("utf-8", "surrogateescape"), type)

    def sort_key(self) -> tuple[list[bytes], bool]:
        """Order by name in each directory, with a directory before its contents."""
        return self.path.encode("utf-8", "surrogateescape").split(b"/"), self.change != "removed"
