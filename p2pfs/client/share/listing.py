"""Lists a shared folder level by level, and checks the untrusted entries.

The pages are kept in the user's cache, so that the next update receives only those that have changed.
"""

import contextlib
import hashlib
import io
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import user_cache
from p2pfs.client.download.atomic_replace import PathParts
from p2pfs.client.download.file_attributes import FileAttrs
from p2pfs.client.download.local_caches import MAX_BLOCKS_BYTES, TAG_BYTES
from p2pfs.client.share import batches
from p2pfs.client.share.http_reader import Remote
from p2pfs.formats.ipld.directory import check_name
from p2pfs.formats.json_records import encode
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.local.tree_walk import MAX_TREE_DEPTH
from p2pfs.protocol import wire
from p2pfs.shares import share_links, share_transfer
from p2pfs.shares.share_transfer import Entry, Head

MAX_LISTING_BYTES = 1 << 30
"""Roughly bounds the memory of the tree, and ends an endless listing. It allows about two million files."""
ITEM_BYTES = 400
"""Counted for each page, entry and folder, in addition to its text."""
GONE = "it is listed, but was removed meanwhile or cannot be opened"
_SYMLINK = "it is a symbolic link"
_OBSTACLES = {"file": "", "folder": "", "symlink": _SYMLINK, "encrypted": "it is encrypted with SSE-C, or by a client"}


@dataclass(slots=True)
class Folder:
    """A directory to create. The paths of its files are relative to the link."""

    children: dict[bytes, Folder | Entry]
    modified: int | None
    """Also the date of its files that have none."""
    is_private: bool = False


def dated(*times: int | None) -> FileAttrs:
    """Return the attributes with the first of these times that is known."""
    return FileAttrs(mtime=next(((it, 0) for it in times if it is not None), None))


class _Unlisted(NamedTuple):
    folder: Folder
    version: str


class _Listed(NamedTuple):
    version: str
    pages: list[Head]


class _Cache(NamedTuple):
    folders: dict[str, _Listed]
    """By the path below the target."""


class Listing:
    """Everything below the link's path, given its head and the directory that it is for."""

    def __init__(self, remote: Remote, head: Head, target: str) -> None:
        self.root = Folder({}, head.modified)
        self.size = 0
        self.left_out: list[SkippedEntry] = []
        self.gap: SkippedEntry | None = None
        """Something that is left out, and of which the target may have a copy."""
        self._remote, self._target = remote, os.path.realpath(target)
        self._base = _with_slash(remote.url.path)
        self._held_bytes = 0
        # Only the server vouches for its versions, so another one must not inherit what is known about them.
        self._server = hashlib.sha256(f"{remote.url.host}:{remote.url.port}".encode()).digest()
        self._cache_path = user_cache.path_for(target, f"shared-{self._server[:8].hex()}")
        self._known = self._read_cache()
        self._listed: dict[str, _Listed] = {}
        self._next_level = {remote.url.path: _Unlisted(self.root, head.version)}
        by_version = {it.version: it for it in self._known.values() if it.version}
        while self._next_level:
            level, self._next_level = self._next_level, {}
            self._list(level, by_version)

    def tag(self, file: Entry) -> bytes:
        """Return what the hash cache remembers of a file with this version and date."""
        text = f"{file.version!a} {file.modified}".encode()
        return hashlib.blake2b(text, digest_size=TAG_BYTES, key=self._server).digest()

    def former_paths(self) -> dict[str, PathParts]:
        """Return where below the target the last download put each version of a file."""
        found = {}
        for path, listed in self._known.items():
            for entry in (it for page in listed.pages for it in page.entries if it.type == "file" and it.version):
                names = tuple((_with_slash(path) + entry.path).encode("utf-8", "surrogateescape").split(b"/"))
                with contextlib.suppress(errors.UsageError):  # it was left out, and must not lead out of the target
                    for name in names:
                        check_name(name)
                    found[entry.version] = names
        return found

    def leave_out(self, path: str, problem: str) -> None:
        """Report an entry that is not downloaded."""
        self.left_out.append(entry := SkippedEntry(path, f"{path[:1024]!r} is left out: {problem}", "unread"))
        self.gap = self.gap or (None if problem == _SYMLINK else entry)

    def save(self) -> None:
        """Keep the pages for the next update."""
        if self._remote.has_batches and self._listed != self._known:
            data = wire.dump_json(encode(_Cache(self._listed), is_sparse=True))
            if len(data) <= MAX_BLOCKS_BYTES:
                user_cache.replace(self._cache_path, lambda part: Path(part).write_bytes(share_transfer.frame(data)))

    def _read_cache(self) -> dict[str, _Listed]:
        with contextlib.suppress(OSError, errors.Corrupt, errors.ProtocolError):
            read = io.BytesIO(Path(self._cache_path).read_bytes()).read
            return wire.decode_body(_Cache, share_transfer.read_frame(read, MAX_BLOCKS_BYTES)).folders
        return {}

    def _local(self, path: str) -> str:
        return _with_slash(path).removeprefix(self._base).removesuffix("/")

    def _list(self, level: dict[str, _Unlisted], by_version: dict[str, _Listed]) -> None:
        cursors = set()
        for path, page in self._pages(level, by_version):
            if page is None and path == self._remote.url.path:
                raise share_links.no_such_file()
            if page is None:
                self._listed.pop(self._local(path), None)
                self.leave_out(f"{path}/", GONE)
                continue
            if (path, page.next) in cursors:
                raise errors.ProtocolError("the listing of the shared folder repeats itself")
            cursors.add((path, page.next))
            (folder, version), base = level[path], _with_slash(path)
            # The folder may have got another version since its parent was listed.
            listed = self._listed.setdefault(self._local(path), _Listed(version, []))
            if page.version != version and listed.version:
                listed = self._listed[self._local(path)] = listed._replace(version="")
            listed.pages.append(page)
            folder.is_private |= page.is_private
            self._count()
            for entry in page.entries:
                self._count(base + entry.path)  # a page from the cache was not received, and can recur
                if problem := self._add(folder, base, entry):
                    self.leave_out(base + entry.path, problem)

    def _pages(self, level: dict[str, _Unlisted], by_version: dict[str, _Listed]) -> Iterator[tuple[str, Head | None]]:
        asked: dict[str, list[Head]] = {}
        for path, (_, version) in level.items():
            old = self._known.get(local := self._local(path))
            # A version does not say whether the folder is private, which matters only when that is created.
            if old and version and old.version == version and self._has_folder(local):
                yield from ((path, page) for page in old.pages)
            else:
                asked[path] = like.pages if (like := by_version.get(version, old)) else []
        yield from batches.pages(self._remote, asked)

    def _has_folder(self, local: str) -> bool:
        """A symbolic link on the way does not count, since the update replaces it."""
        path = os.path.normpath(os.path.join(self._target, local))
        return os.path.isdir(path) and os.path.realpath(path) == path

    def _add(self, folder: Folder, base: str, entry: Entry) -> str:
        """Add an entry, or return why it is left out. A subfolder is listed with the next level."""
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
            if old is None:  # as in a REF, the longer pin name wins, which is listed at an earlier level
                self.size += entry.size
                folder.children[name] = entry._replace(path=path)
        elif entry.type == "folder":
            # With its slash, the path would mean the pins whose names begin with it.
            self._next_level.setdefault(path[:-1], _Unlisted(folder, entry.version))
        return ""

    def _enter(self, folder: Folder, name: bytes, modified: int | None) -> Folder:
        child = folder.children.get(name)
        if isinstance(child, Entry):
            self.leave_out(child.path, "it is also a folder")
            self.size -= child.size
        if not isinstance(child, Folder):
            self._count()
            child = folder.children[name] = Folder({}, modified)
        return child

    def _count(self, text: str = "") -> None:
        self._held_bytes += ITEM_BYTES + len(text)
        if self._held_bytes + self._remote.received_bytes > MAX_LISTING_BYTES:
            raise errors.Refused("the shared folder has too many files; get its subfolders one by one")


def _with_slash(path: str) -> str:
    return path and path.removesuffix("/") + "/"
