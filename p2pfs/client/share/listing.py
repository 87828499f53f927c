"""Turns the untrusted listings of a shared folder into a tree of valid names."""

from __future__ import annotations

from dataclasses import dataclass

from p2pfs import errors
from p2pfs.client.share.remote import Remote, is_expired
from p2pfs.core.file_selection import SkippedEntry
from p2pfs.core.ipld.directory import check_name
from p2pfs.core.protocol.share_transfer import Entry, Head
from p2pfs.local_tree import MAX_TREE_DEPTH

MAX_LISTING_BYTES = 1 << 30
"""Roughly bounds the memory of the tree, and ends an endless listing. It allows about two million files."""
ITEM_BYTES = 400
"""Counted for each page, entry and folder, in addition to its text."""
_OBSTACLES = {"file": "", "folder": "", "symlink": "it is a symbolic link", "encrypted": "it is encrypted with SSE-C"}


@dataclass(slots=True)
class Folder:
    """A directory to create. The paths of its files are relative to the link."""

    children: dict[bytes, Folder | Entry]
    modified: int | None
    is_private: bool = False


class Listing:
    """Everything below the link's path, given its first page."""

    def __init__(self, remote: Remote, first: Head, left_out: list[SkippedEntry]) -> None:
        self.root = Folder({}, first.modified)
        self.size = 0
        self._remote = remote
        self._left_out = left_out
        self._held_bytes = 0
        self._add_pages(self.root, remote.url.path, first)

    def _add_pages(self, folder: Folder, path: str, page: Head) -> None:
        base, cursors = path and path.removesuffix("/") + "/", set()
        folder.is_private |= page.is_private
        while True:
            self._count()
            for entry in page.entries:
                self._count(base)
                if problem := self._add(folder, base, entry):
                    self._left_out.append(skipped(base + entry.path, problem))
            if not page.next:
                return
            if page.next in cursors:
                raise errors.ProtocolError("the listing of the shared folder repeats itself")
            cursors.add(page.next)
            page = self._remote.head(path, page.next)

    def _add(self, folder: Folder, base: str, entry: Entry) -> str:
        """Add an entry, or return why it is left out."""
        path, modified = base + entry.path, folder.modified if entry.modified is None else entry.modified
        *parents, name = entry.path.encode("utf-8", "surrogateescape").split(b"/")
        if problem := _OBSTACLES.get(entry.type, "its type is unknown"):
            return problem
        if path.count("/") > MAX_TREE_DEPTH:
            return f"it would be in over {MAX_TREE_DEPTH} nested directories"
        # An empty object whose key ends with a slash marks a folder.
        is_file = entry.type == "file" and bool(name or entry.size)
        try:
            for it in [*parents, name] if is_file else parents:
                check_name(it)
        except errors.UsageError as error:
            return f"it is no safe path: {error}"
        if entry.type == "folder" and (name or not parents):
            return "it is no valid name for a folder"
        for parent in parents:
            folder = self._enter(folder, parent, modified)
        if is_file:
            if isinstance(old := folder.children.get(name), Folder):
                return "it is also a folder"
            self.size += entry.size - (old.size if old else 0)  # as in a REF, a later and longer pin name wins
            folder.children[name] = entry._replace(path=path, modified=modified)
        elif entry.type == "folder":
            try:  # with its slash, the path would mean the pins whose names begin with it
                self._add_pages(folder, path[:-1], self._remote.head(path[:-1]))
            except errors.NotFound as error:
                return missing(error)
        return ""

    def _enter(self, folder: Folder, name: bytes, modified: int | None) -> Folder:
        child = folder.children.get(name)
        if isinstance(child, Entry):
            self._left_out.append(skipped(child.path, "it is also a folder"))
            self.size -= child.size
        if not isinstance(child, Folder):
            self._count()
            child = folder.children[name] = Folder({}, modified)
        return child

    def _count(self, text: str = "") -> None:
        self._held_bytes += ITEM_BYTES + len(text)
        if self._held_bytes + self._remote.received_bytes > MAX_LISTING_BYTES:
            raise errors.Refused("the shared folder has too many files; get its subfolders one by one")


def skipped(path: str, problem: str) -> SkippedEntry:
    """Describe an entry that is left out."""
    return SkippedEntry(path, f"{path[:1024]!r} is left out: {problem}", "unread")


def missing(error: errors.NotFound) -> str:
    """Return why a listed path is left out. Raises the error if the link itself has ended."""
    if is_expired(error):
        raise error
    return "it is listed, but was removed meanwhile or cannot be opened"
