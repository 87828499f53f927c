"""Implements `get` for a share link: fills a hidden part, and publishes it atomically."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from functools import partial

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.answers import OnProgress, Progress
from p2pfs.client.download.access import saving
from p2pfs.client.download.get_file import write_at
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.modes_and_times import NO_ATTRS, FileAttrs
from p2pfs.client.download.staging_dir import TREE, staging_folder
from p2pfs.client.download.tree_writer import TreeWriter
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.share.listing import Folder, Listing, missing, skipped
from p2pfs.client.share.remote import Remote
from p2pfs.core.file_selection import SkippedEntry
from p2pfs.core.protocol.share_transfer import Entry, Head
from p2pfs.core.source.origin import Origin

DEFAULT_NAME = "shared"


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
