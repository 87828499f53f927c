"""The methods of fsspec that only look at names, and with them its rules for globs and for the targets of copies."""

import errno
from collections.abc import Iterable
from typing import Any

from fsspec import AbstractFileSystem

from p2pfs.client.api.pin_tree import Item, Names, RememberedNames, os_error
from p2pfs.client.client import Client


class Tree(AbstractFileSystem):  # type: ignore[misc]
    """Lists pins. Unlike fsspec's defaults, no method takes a failure of the cluster for a missing file."""

    protocol = "p2pfs"
    names: Names

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        stripped = super()._strip_protocol(path)
        return stripped if isinstance(stripped, list) else stripped.lstrip("/")

    def _item(self, path: str) -> Item | None:
        return self.names.items([path := self._strip_protocol(path)])[path]

    def info(self, path: str, **kwargs: Any) -> dict[str, Any]:
        """Return `name`, `type` and `size`, and for stored content `cid` and `mtime`."""
        return self.names.item(self._strip_protocol(path)).info()

    def exists(self, path: str, **kwargs: Any) -> bool:
        """Return whether there is anything at the path."""
        return self._item(path) is not None

    def isdir(self, path: str) -> bool:
        """Return whether it is a folder of names or a stored directory."""
        return (item := self._item(path)) is not None and item.type == "directory"

    def isfile(self, path: str) -> bool:
        """Return whether it is a file."""
        return (item := self._item(path)) is not None and item.type == "file"

    def sizes(self, paths: Iterable[str]) -> list[int]:
        """Return the size of each file."""
        paths = self._strip_protocol(list(paths))
        items = self.names.items(paths)
        return [(items[it] or self.names.item(it)).size for it in paths]

    def ls(self, path: str, detail: bool = False, **kwargs: Any) -> list[Any]:
        """Return the entries of a directory, or a file itself."""
        item = self.names.item(self._strip_protocol(path))
        items = self.names.children(item) if item.is_folder or item.type == "directory" else [item]
        return [it.info() if detail else it.path for it in items]

    def find(
        self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **kwargs: Any
    ) -> Any:
        """Return all files at or below a path, with one request for each directory."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError("maxdepth must be at least 1")
        items = [top, *self.names.below(top, maxdepth)] if (top := self._item(path)) else []
        found = {it.path: it for it in items if it.path and (withdirs or it.type != "directory")}
        return {it: found[it].info() for it in sorted(found)} if detail else sorted(found)

    def du(
        self, path: str, total: bool = True, maxdepth: int | None = None, withdirs: bool = False, **kwargs: Any
    ) -> Any:
        """Return the size of the newest versions below a path, or of each."""
        sizes = {name: it["size"] for name, it in self.find(path, maxdepth, withdirs, detail=True).items()}
        return sum(sizes.values()) if total else sizes

    def rmdir(self, path: str) -> None:
        """Do nothing, since a folder ends with its last name. Raises OSError if something is there."""
        if (item := self._item(path)) is not None:
            raise os_error(errno.ENOTEMPTY if item.type == "directory" else errno.ENOTDIR, item.path)


class Plan(Tree):
    """Runs fsspec's `get`, `put` or `copy` only to learn what goes where, so that the files can go in batches."""

    cachable = False

    def __init__(self, client: Client) -> None:
        super().__init__()
        self.names = RememberedNames(client)
        self.pairs: list[tuple[Any, Any]] = []

    def _add(self, source: Any, target: Any, **kwargs: Any) -> None:
        self.pairs.append((source, target))

    get_file = put_file = cp_file = _add

    def rm(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing, so that `mv` leaves only its pairs."""

    def expand_path(self, path: Any, recursive: bool = False, *args: Any, **kwargs: Any) -> list[str]:
        """As in fsspec, which would ask about each path of a list on its own."""
        if recursive and isinstance(path, list):
            self.names.items(self._strip_protocol(path))
        paths: list[str] = super().expand_path(path, recursive, *args, **kwargs)
        return paths
