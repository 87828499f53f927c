"""Implements `get` for a share link: fills a hidden part, and then publishes it."""

import contextlib
import os
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.download.atomic_replace import PathParts
from p2pfs.client.download.file_attributes import FileAttrs, saving
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.local_caches import HashCache, clock_ns
from p2pfs.client.download.partial_directory import TREE, staging_folder
from p2pfs.client.download.tree_writer import TreeWriter, open_below
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.share.fetcher import Fetcher, Old, read_whole, write_whole
from p2pfs.client.share.http_reader import Remote, raise_if_expired
from p2pfs.client.share.listing import GONE, Folder, Listing, dated
from p2pfs.client.tally import Tally
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.local.tree_walk import DIR_FLAGS
from p2pfs.shares.share_transfer import Entry, Head, content_tag

FILE_KEY, FOLDER_KEY = "shared-file", "shared-directory"
"""They name the parts. A part is checked by its content, so a new link can resume what an expired one began."""
DEFAULT_NAME = "shared"


def get(
    link: str, path: str | None, options: GetOptions, deadline: Deadline, tally: Tally
) -> tuple[str, list[SkippedEntry]]:
    """Download a shared file or folder. Return its local path, and what was left out."""
    with contextlib.closing(Remote(link, deadline)) as remote:
        head = remote.open()
        target, download = choose_target(remote.url.path, head, path), Download(Fetcher(remote, tally), options)
        with part_files.local_errors(target=target):
            if head.size is None:
                return target, download.get_folder(head, target)
            part_files.check_target(target, "file", options.force)
            download.get_file(head, target)
    return target, []


def choose_target(shared_path: str, head: Head, path: str | None) -> str:
    """Return `path`, or a name inside it if it is a directory.

    Only a folder, which never replaces anything, is named by the server. No name may be hidden or an option.
    """
    if path == "":
        raise errors.UsageError("the output path is empty; omit it for the current folder")
    if path is not None and not os.path.isdir(path) and not path.endswith("/"):
        return path
    name = head.name if head.size is None else shared_path.rpartition("/")[2]
    is_plain = part_files.is_safe_name(name) and name.isprintable() and name[0] not in ".-"
    is_valid = is_plain and len(name.encode()) <= part_files.MAX_NAME_BYTES
    return os.path.join(path or "", name if is_valid else DEFAULT_NAME)


class _Job(NamedTuple):
    """A file of the hidden tree. It is empty, or from an earlier run."""

    names: PathParts
    file: Entry
    attrs: FileAttrs
    have: tuple[str, ...]


class Download:
    """Writes a new file or directory."""

    def __init__(self, fetcher: Fetcher, options: GetOptions) -> None:
        self.files = 0
        self._fetcher, self._options = fetcher, options

    def get_file(self, head: Head, target: str, old: Old | None = None) -> None:
        """Download the file that the link names, or what `old` lacks of it."""
        file = Entry(self._fetcher.remote.url.path, "file", head.size or 0)
        self._fetcher.tally.size, origin = file.size, self._options.of_unscanned([""] * head.is_private)
        with saving(target, FILE_KEY, origin, dated(head.modified), self._options.force) as fd:
            part_files.check_space(part_files.part_path(target, FILE_KEY), target, file.size)
            if old is None:
                self._fetcher.fill(fd, file)
            else:
                self._fetcher.rebuild(fd, file, old)

    def get_folder(self, head: Head, target: str) -> list[SkippedEntry]:
        """Download the folder that the link names, and return what was left out."""
        part_files.check_target(target, "directory", force=False)
        self._listing = listing = Listing(self._fetcher.remote, head, target)
        self._hash_cache = HashCache(target)
        self._fetcher.tally.size, part = listing.size, part_files.part_path(target, FOLDER_KEY)
        with staging_folder(part), TreeWriter(tree := os.path.join(part, TREE)) as writer:
            part_files.check_space(part, target, listing.size)
            self._writer = writer
            self._hash_cache.attach(writer.root_fd)
            jobs = list(self._create(listing.root))
            root = os.open(tree, DIR_FLAGS)
            try:
                self._fill_all(root, jobs)
            finally:
                os.close(root)
            self._hash_cache.save(clock_ns(writer.root_fd))
            writer.finish(dated(listing.root.modified))
            part_files.publish(tree, target, force=False)
        listing.save()
        for path, problem in writer.problems:
            listing.leave_out(os.fsdecode(path), problem)
        return listing.left_out

    def _create(self, folder: Folder) -> Iterator[_Job]:
        writer = self._writer
        if folder.is_private and not self._options.use_umask:
            writer.make_private()
        earlier = set()
        for name, is_directory in writer.existing():  # the folder may have changed since an earlier run
            if isinstance(folder.children.get(name), Folder if is_directory else Entry):
                earlier.add(name)
            else:
                writer.remove(name)
        for name, child in folder.children.items():
            if isinstance(child, Folder):
                writer.enter(name, dated(child.modified))
                yield from self._create(child)
                writer.leave()
            elif (fd := writer.open_file(name)) is not None:
                try:
                    data = read_whole(fd, child) if name in earlier else None
                finally:
                    os.close(fd)
                have = () if data is None else (content_tag(data),)
                yield _Job((*writer.names, name), child, dated(child.modified, folder.modified), have)
        writer.sync()

    def _fill_all(self, root: int, jobs: list[_Job]) -> None:
        small = [it for it in jobs if self._fetcher.is_batched(it.file)]
        large = [it for it in jobs if not self._fetcher.is_batched(it.file)]
        answers = zip(small, self._fetcher.small_files((it.file, it.have) for it in small), strict=True)
        for job, (head, data) in answers:
            if head is None:
                self._leave_out(job)
                continue
            with _opened(root, job.names) as fd:
                self._protect(fd, head)
                if data is not None:
                    write_whole(fd, data, self._writer.syncs)
                self._finish(fd, job, head)
        for job in large:
            try:
                with _opened(root, job.names) as fd:
                    self._finish(fd, job, self._fetcher.fill(fd, job.file, partial(self._protect, fd)))
            except errors.NotFound as error:
                raise_if_expired(error)
                self._leave_out(job)

    def _protect(self, fd: int, head: Head) -> None:
        if head.is_private and not self._options.use_umask:
            self._writer.make_private(fd)

    def _finish(self, fd: int, job: _Job, head: Head) -> None:
        job.attrs.apply(fd)
        self._writer.syncs.add(fd)
        self.files += 1
        if head.version == job.file.version:
            self._hash_cache.add(os.fstat(fd), self._listing.tag(job.file))

    def _leave_out(self, job: _Job) -> None:
        self._listing.leave_out(job.file.path, GONE)
        self._writer.remove_file(job.names)


@contextlib.contextmanager
def _opened(root: int, names: PathParts) -> Iterator[int]:
    with open_below(root, names[:-1]) as folder:
        fd = os.open(names[-1], os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=folder)
    with part_files.closing_fd(fd):
        yield fd
