"""Shows the pins as one tree: names with slashes are folders, and a stored directory goes on below its name."""

import errno
import functools
import os
from collections.abc import Iterable, Iterator
from itertools import batched
from typing import Any, NamedTuple

from p2pfs import errors
from p2pfs.base.batched import batched_by_weight
from p2pfs.client import encrypted_names
from p2pfs.client.api.client_base import ClientBase
from p2pfs.formats.crypt import is_link
from p2pfs.formats.ipld.cid import CID, begins_with_cid
from p2pfs.local.tree_walk import MAX_TREE_DEPTH
from p2pfs.pins.batch_verbs import LOOKUP, MAX_PATHS, Found, Paths
from p2pfs.pins.verbs import FOLDER, LIST, ByRef, FolderRequest
from p2pfs.protocol.verbs import MAX_MESSAGE

MAX_PATH_CHARS = 4096
MAX_UNLISTED = 100
_MAX_JSON_CHAR_BYTES = 12
_SHA256 = "sha256:"


class Source(NamedTuple):
    """Stored content, with the way that has led to it."""

    cid: CID
    root: CID
    """That of its version."""
    inside: str = ""
    """The path from the root."""

    @property
    def ref(self) -> str:
        """A REF whose meaning cannot change. Every request about the content takes this."""
        return f"{self.root}/{self.inside}" if self.inside else str(self.root)


class Item(NamedTuple):
    """A file, directory or symbolic link. A folder of names has no source, unless it is a pin as well."""

    path: str
    type: str = "directory"
    size: int = 0
    source: Source | None = None
    created: float | None = None
    is_folder: bool = False
    """Whether there are names below it."""
    is_pin: bool = False
    """Whether the path is a name."""
    files_bytes: int | None = None
    """The size of all files in a pinned directory, if it was listed in its folder."""
    is_encrypted: bool = False
    """Whether a client has encrypted the pin. Its type is then `file`, so that no walk enters the ciphertext."""

    @classmethod
    def of(cls, path: str, found: Found) -> Item | None:
        """Return what LOOKUP has found. Raises Encrypted for a path that only a key could follow."""
        if found.is_encrypted and found.inside:
            if found.is_folder:
                return cls(path, is_folder=True)
            raise errors.Encrypted.by_client(path)
        if found.cid is None or found.root is None:
            return cls(path, is_folder=True) if found.is_folder else None
        source, is_pin = Source(found.cid, found.root, found.inside), found.is_name and not found.inside
        item = cls(path, found.type, found.size, source, found.created, found.is_folder, is_pin)
        return item._replace(type="file", is_encrypted=True) if found.is_encrypted else item

    def info(self) -> dict[str, Any]:
        """Describe it for fsspec. With the CID, the tokens that Dask and caches derive from this follow the content."""
        info = {"name": self.path, "type": "link" if self.type == "symlink" else self.type, "size": self.size}
        if self.source is not None:
            info |= {"cid": str(self.source.cid), "mtime": self.created}
        if self.is_encrypted:
            info["encrypted"] = True
        return info


def os_error(code: int, path: str, reason: str | None = None) -> OSError:
    """Return the subclass of OSError for a code."""
    return OSError(code, reason or os.strerror(code), path)


class Names:
    """Looks paths up and lists them. It caches nothing, so nothing can be stale."""

    def __init__(self, client: ClientBase) -> None:
        self._client = client
        self.unlisted: list[str] = []
        """The first names and folders that listings have left out, since no path leads to them."""

    def lookup(self, paths: Iterable[str], is_certain: bool = True) -> dict[str, Found]:
        """Ask the node about many paths at once."""
        found: dict[str, Found] = {}
        distinct = dict.fromkeys(map(_checked, paths))
        for part in batched_by_weight(distinct, lambda it: _MAX_JSON_CHAR_BYTES * (len(it) + 1), MAX_MESSAGE):
            for batch in map(list, batched(part, MAX_PATHS)):
                found.update(zip(batch, self._client._rows(LOOKUP, Paths(batch, is_certain)), strict=True))
        return self._with_encryption(found)

    def _with_encryption(self, found: dict[str, Found]) -> dict[str, Found]:
        """A node of 0.10.0 does not say what is encrypted. It calls that private, or finds nothing in it."""
        calls, deadline = self._client._calls, self._client._deadline()
        is_encrypted = functools.cache(lambda root: encrypted_names.is_encrypted(calls, root, deadline))
        for path, row in found.items():
            if row.is_encrypted is None and row.root is not None and (row.is_private or row.cid is None):
                found[path] = row._replace(is_encrypted=is_encrypted(row.root))
        return found

    def items(self, paths: Iterable[str]) -> dict[str, Item | None]:
        """Return what is at each path."""
        paths = list(paths)
        found = self.lookup(filter(None, paths))
        return {it: Item.of(it, found[it]) if it else Item("", is_folder=True) for it in paths}

    def item(self, path: str) -> Item:
        """Raises FileNotFoundError."""
        if (item := self.items([path])[path]) is None:
            raise os_error(errno.ENOENT, path)
        return item

    def children(self, parent: Item) -> list[Item]:
        """Return the entries, sorted. Raises UsageError if a name and a stored directory differ about one."""
        children = {it.path: it for it in self._entries(parent)}
        for item in self._named(parent.path) if parent.is_folder else ():
            known = children.get(item.path)
            if known and known.source and item.source and known.source.cid != item.source.cid:
                self.lookup([item.path])  # the node's refusal names both contents, and the way out
            children[item.path] = known._replace(is_folder=True) if known and not item.is_pin else item
        return sorted(children.values(), key=lambda it: it.path)

    def below(self, parent: Item, max_depth: int | None = None, only_names: bool = False) -> Iterator[Item]:
        """Yield all below an item. What comes from one stored directory is of one version."""
        stack = [(parent, 1)]
        while stack:
            parent, depth = stack.pop()
            if depth > MAX_TREE_DEPTH:
                raise errors.Refused(f"{parent.path[:200]!r}: over {MAX_TREE_DEPTH} nested directories")
            yield from (children := self.children(parent._replace(source=None) if only_names else parent))
            if max_depth is None or depth < max_depth:
                stack += ((it, depth + 1) for it in children if it.is_folder or it.type == "directory")

    def _entries(self, parent: Item) -> Iterator[Item]:
        if parent.type == "directory" and (above := parent.source) is not None:
            for entry in self._client._rows(LIST, ByRef(above.ref)):
                if not _is_segment(entry.name):  # another program's directory; `get` must not follow such a name
                    raise errors.Malformed(f"{parent.path!r} has an entry called {entry.name[:200]!r}")
                source = Source(entry.cid, above.root, f"{above.inside}/{entry.name}".removeprefix("/"))
                yield Item(f"{parent.path}/{entry.name}", entry.type, entry.size or 0, source, parent.created)

    def _named(self, folder: str) -> Iterator[Item]:
        prefix = f"{folder}/" if folder else ""
        start: str | None = ""
        while start is not None:
            entries, start = self._client._call(FOLDER, FolderRequest(folder=prefix, start=start))
            pathless = {it.name for it in entries if not _has_path(it.name, prefix)}
            self.unlisted += sorted(pathless)[: MAX_UNLISTED - len(self.unlisted)]
            entries = [it for it in entries if it.name not in pathless]
            # Only the node knows whether a root with links is a file.
            described = self.lookup((it.name for it in entries if it.cid and not it.cid.is_leaf), is_certain=False)
            for name, cid, size, created, _, has_folder, is_encrypted, *_ in entries:
                if cid is None:
                    yield Item(name.removesuffix("/"), is_folder=True)
                elif name not in described:
                    source = Source(cid, cid)
                    yield Item(name, "file", size, source, created, has_folder, is_pin=True, is_encrypted=is_encrypted)
                elif item := Item.of(name, described[name]):
                    yield item._replace(files_bytes=size) if described[name].type == "directory" else item


class RememberedNames(Names):
    """For one operation on many paths, which then reads the versions that it has listed."""

    def __init__(self, client: ClientBase) -> None:
        super().__init__(client)
        self._known: dict[str, Item | None] = {}

    def items(self, paths: Iterable[str]) -> dict[str, Item | None]:
        """See `Names.items`."""
        paths = list(paths)
        self._known |= super().items(it for it in paths if it not in self._known)
        return {it: self._known[it] for it in paths}

    def children(self, parent: Item) -> list[Item]:
        """See `Names.children`."""
        children = super().children(parent)
        self._known.update((it.path, it) for it in children)
        return children


def _has_path(name: str, folder: str) -> bool:
    """No path leads to a name such as `a//b` or `../a`, or to one that a REF takes for content."""
    is_content = begins_with_cid(name) or name.startswith(_SHA256)
    return not is_content and _is_segment(name[len(folder) :].removesuffix("/"))


def _is_segment(name: str) -> bool:
    return name not in ("", ".", "..") and "/" not in name and "\0" not in name


def _checked(path: str) -> str:
    if is_link(path) or path.startswith(_SHA256):  # a node must not see a link's key
        raise errors.Unsupported("p2pfs:// opens neither sha256:HEX nor links to encrypted content; use Client.open")
    if len(path) > MAX_PATH_CHARS or not all(map(_is_segment, path.split("/"))):
        raise errors.UsageError(f"{path[:200]!r} is too long, or has a part that is empty, . or ..")
    return path
