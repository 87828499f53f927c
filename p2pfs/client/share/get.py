"""Implements `get` for a share link: checks its untrusted listings, fills a hidden part, and then publishes it."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.answers import OnProgress, Progress
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs, saving
from p2pfs.client.download.get_file import write_at
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.partial_directory import TREE, staging_folder
from p2pfs.client.download.tree_writer import TreeWriter
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.share.http_reader import Remote, is_expired
from p2pfs.formats.ipld.directory import check_name
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.local.origin import Origin
from p2pfs.local.tree_walk import MAX_TREE_DEPTH
from p2pfs.shares.share_transfer import Entry, Head

DEFAULT_NAME = "shared"

MAX_LISTING_BYTES = 1 << 30
"""Roughly bounds the memory of the tree, and ends an endless listing. It allows about two million files."""
ITEM_BYTES = 400
"""Counted for each page, entry and folder, in addition to its text."""
_OBSTACLES = {"file": "", "folder": "", "symlink": "it is a symbolic link", "encrypted": "it is encrypted with SSE-C"}


def get(
    link: str, path: str | None, options: GetOptions, deadline: Deadline, progress: OnProgress | None
) -> tuple[str, list[SkippedEntry]]:
    """Download a shared file or folder. Return its local path, and what was left out."""
    if path == "":
        raise errors.UsageError("the output path is empty; omit it for the current folder")
    with contextlib.closing(Remote(link, deadline)) as remote:
        head = remote.head(remote.url.path)
        if path is None or os.path.isdir(path) or path.endswith("/"):
            path = os.path.join(path or "", _local_name(remote.url.path, head))
        kind = "directory" if head.size is None else "file"
        # The part is checked by its content, so a new link can resume what an expired one began.
        key = f"shared-{kind}"
        download = _Download(remote, options.use_umask, progress)
        with part_files.local_errors(target=path):
            if head.size is None and os.path.lexists(path):  # `check_target` would suggest --update
                raise errors.Refused(f"{path} exists; give another name")
            part_files.check_target(path, kind, options.force)
            if head.size is None:
                download.get_folder(head, part_files.part_path(path, key), path)
            else:
                file = Entry(remote.url.path, kind, head.size, head.modified)
                download.get_file(file, key, path, options.of_unscanned([""] * head.is_private), options.force)
    return path, download.left_out


def _local_name(path: str, head: Head) -> str:
    """Only a folder, which never replaces anything, is named by the server. No name may be hidden or an option."""
    name = head.name if head.size is None else path.rpartition("/")[2]
    is_plain = part_files.is_safe_name(name) and name.isprintable() and name[0] not in ".-"
    return name if is_plain and len(name.encode()) <= part_files.MAX_NAME_BYTES else DEFAULT_NAME


def _attrs(item: Folder | Entry) -> FileAttrs:
    return FileAttrs(mtime=None if item.modified is None else (item.modified, 0))


class _Download:
    def __init__(self, remote: Remote, use_umask: bool, progress: OnProgress | None) -> None:
        self.left_out: list[SkippedEntry] = []
        self._remote = remote
        self._use_umask = use_umask
        self._progress = progress
        self._done = self._total = 0

    def get_file(self, file: Entry, key: str, target: str, origin: Origin, force: bool) -> None:
        self._total = file.size
        with saving(target, key, origin, NO_ATTRS, force) as fd:
            part_files.check_space(part_files.part_path(target, key), target, file.size)
            self._fill(fd, file)

    def get_folder(self, first: Head, part: str, target: str) -> None:
        listing = Listing(self._remote, first, self.left_out)
        self._total, tree = listing.size, os.path.join(part, TREE)
        with staging_folder(part), TreeWriter(tree) as writer:
            part_files.check_space(part, target, listing.size)
            self._write(writer, listing.root)
            writer.finish(_attrs(listing.root))
            part_files.publish(tree, target, force=False)
        self.left_out += (skipped(os.fsdecode(path), problem) for path, problem in writer.problems)

    def _write(self, writer: TreeWriter, folder: Folder) -> None:
        if folder.is_private and not self._use_umask:
            writer.make_private()
        for name, is_directory in writer.existing():  # the folder may have changed since an earlier run
            if not isinstance(folder.children.get(name), Folder if is_directory else Entry):
                writer.remove(name)
        for name, child in folder.children.items():
            if isinstance(child, Folder):
                writer.enter(name, _attrs(child))
                self._write(writer, child)
                writer.leave()
                continue
            if (fd := writer.open_file(name)) is None:
                continue
            try:
                self._fill(fd, child, None if self._use_umask else partial(writer.make_private, fd))
            except errors.NotFound as error:
                self.left_out.append(skipped(child.path, missing(error)))
                writer.remove(name)
            finally:
                os.close(fd)
        writer.sync()

    def _fill(self, fd: int, file: Entry, on_private: Callable[[], object] | None = None) -> None:
        offset = 0
        for data in self._remote.pieces(file.path, part=fd, on_private=on_private):
            if offset + len(data) > file.size:  # only that much was checked against the free space
                raise errors.Refused(f"{file.path!r} grew during the download; get it again")
            if os.pread(fd, len(data), offset) != data:  # a resumed part is not written again
                write_at(fd, memoryview(data), offset)
            offset += len(data)
            self._done += len(data)
            if self._progress is not None:
                self._progress(Progress(self._done, self._total))
        os.ftruncate(fd, offset)
        _attrs(file).apply(fd)
        os.fsync(fd)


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
