"""Implements `get --update` for a share link. The comparing and replacing is that of `download/tree_updater.py`."""

import contextlib
import hashlib
import os
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.answers import Updated
from p2pfs.client.download.atomic_replace import READ_FLAGS, Destination, PathParts, part_name
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.local_caches import HashCache
from p2pfs.client.download.partial_directory import listed
from p2pfs.client.download.tree_updater import TreeUpdater
from p2pfs.client.download.update_directory import should_update
from p2pfs.client.part_files import closing_fd
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.share.fetcher import Fetcher, read_whole, write_whole
from p2pfs.client.share.get import FILE_KEY, Download, choose_target
from p2pfs.client.share.http_reader import Remote, raise_if_expired
from p2pfs.client.share.listing import GONE, Folder, Listing, dated
from p2pfs.client.tally import Tally
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.multihash import HASHES, multihash
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.local.gitignore import decode_path
from p2pfs.protocol.wire import MAX_SMALL
from p2pfs.shares.share_transfer import Entry, Head, content_tag, version_of

_PRIVATE = FileAttrs(0o600)


def update(link: str, path: str | None, options: GetOptions, deadline: Deadline, tally: Tally) -> Updated:
    """Synchronize a local file or directory with what a link opens."""
    with contextlib.closing(Remote(link, deadline)) as remote:
        head, fetcher = remote.open(), Fetcher(remote, Tally(deadline) if options.dry_run else tally)
        if head.size is not None:
            return _update_file(fetcher, head, choose_target(remote.url.path, head, path), options)
        if not path:  # otherwise the server could name any directory here
            raise errors.UsageError("name the directory to update: p2pfs-cli get --update LINK DIR")
        if should_update(path, options):
            return _FolderUpdate(fetcher, Listing(remote, head, path), options).run(path)
        download, path = Download(fetcher, options), path.rstrip("/")
        left_out = download.get_folder(head, path)
        return Updated(path, download.files, 0, 0, 0, 0, left_out=left_out)


def _update_file(fetcher: Fetcher, head: Head, target: str, options: GetOptions) -> Updated:
    if options.delete:
        raise errors.UsageError("the link opens a file; --delete is for directories")
    part_files.check_target(target, "file", force=True)
    file = Entry(fetcher.remote.url.path, "file", head.size or 0)
    change, fd = "changed" if os.path.lexists(target) else "added", None
    with contextlib.suppress(OSError):  # a symbolic link is replaced, and so is a file that cannot be read
        fd = os.open(target, READ_FLAGS)
    with closing_fd(fd):
        if not options.dry_run:
            _check_growth(part_files.part_path(target, FILE_KEY), target, file, fd)
        old = None
        if fd is not None and (not options.dry_run or os.fstat(fd).st_size == file.size):
            old = fetcher.compare(file, fd)
        if old is not None and old.is_same:
            fetcher.tally.add(file.size, True)
            change = ""
        elif not options.dry_run:
            Download(fetcher, options._replace(force=change == "changed")).get_file(head, target, old)
    changes = [Change.of(change, [os.fsencode(os.path.basename(target))], "file")] if change else []
    counts = int(change == "added"), int(change == "changed"), int(not change)
    return Updated(target, *counts, 0, 0, changes if options.dry_run else None)


def _check_growth(part: str, target: str, file: Entry, *old_fds: int | None) -> None:
    """Raise NoSpace. This also bounds the digests in memory, whose number follows the size that the server claims."""
    held = max((os.fstat(it).st_size for it in old_fds if it is not None), default=0)
    with contextlib.suppress(OSError):  # the path may be too long, or not searchable
        part_files.check_space(part, target, file.size - held)


class _Job(NamedTuple):
    """A file that may differ."""

    dest: Destination
    file: Entry
    attrs: FileAttrs
    """Those of a new copy. The date of a whole version is no reason to touch a file that has not changed."""
    source: PathParts | None = None
    """Where its content was at the last download, if elsewhere."""


class _FolderUpdate:
    def __init__(self, fetcher: Fetcher, listing: Listing, options: GetOptions) -> None:
        self._fetcher, self._listing, self._options = fetcher, listing, options
        self._written: set[PathParts] = set()
        """The directories that got a file."""

    def run(self, target: str) -> Updated:
        listing, options, tally = self._listing, self._options, self._fetcher.tally
        if options.delete and not listing.root.children:  # a bucket may have been lost and created again
            raise errors.Refused(f"the shared folder is empty, so --delete would remove everything in {target}")
        if options.delete and listing.gap:
            raise errors.Refused(f"--delete needs a complete download, but {listing.gap.reason}")
        origin, tally.size = options.of_unscanned(_private_folders(listing.root, ())), listing.size
        with TreeUpdater(target, HashCache(target), origin, options, may_record=not options.dry_run) as updater:
            self._updater = updater
            try:
                jobs = list(self._walk(listing.root))
                tally.add(updater.unchanged_bytes, True)
                self._fetch(self._with_sources(jobs))
            except BaseException as error:
                if not options.dry_run:
                    error.add_note(f"{target}: each file is unchanged or fully updated; rerun the command to resume")
                    with contextlib.suppress(OSError, errors.P2pfsError):  # the first error is the one to report
                        updater.commit_waiting()
                raise
            for folder in self._written:
                updater.sync_folder(folder)
            updater.finish(is_whole=listing.gap is None)
        if not options.dry_run:
            listing.save()
        if updater.problems:
            start = "everything else is up to date, but this user may not change"
            start = "cannot compare" if options.dry_run else start
            raise errors.Refused(f"{start} {listed(updater.problems)}")
        changes = sorted(updater.changes, key=Change.sort_key) if options.dry_run else None
        counts = updater.new, updater.changed, updater.same, updater.deleted, updater.kept
        return Updated(target, *counts, changes, listing.left_out + updater.left_out)

    def _walk(self, folder: Folder) -> Iterator[_Job]:
        updater = self._updater
        for name, child in folder.children.items():
            if isinstance(child, Folder):
                updater.enter(name)
                yield from self._walk(child)
            elif any(updater.filter_stale([(self._listing.tag(child), name, 0)])) and (dest := updater.claim(name)):
                yield _Job(dest, child, dated(child.modified, folder.modified))
        updater.leave()

    def _with_sources(self, jobs: list[_Job]) -> list[_Job]:
        """New files come first, because what they were renamed from may be about to be replaced."""
        former = self._listing.former_paths() if jobs and not self._options.dry_run else {}
        return sorted(
            (job._replace(source=former.get(job.file.version)) for job in jobs), key=lambda it: it.dest.is_file
        )

    def _fetch(self, jobs: list[_Job]) -> None:
        small: list[tuple[_Job, str]] = []
        large: list[_Job] = []
        for job in jobs:
            dest, file = job.dest, job.file
            if self._options.dry_run and not (dest.old and dest.is_file and dest.old.st_size == file.size):
                self._updater.count_changed(dest)
            elif self._keep_if(job, partial(_is_leaf_of, file.version)):
                self._fetcher.tally.add(file.size, True)
            elif self._fetcher.is_batched(file) and (file.size <= MAX_SMALL or not dest.is_file):
                small.append((job, "" if (data := self._local_copy(job)) is None else content_tag(data)))
            else:
                large.append(job)
        answers = self._fetcher.small_files((job.file, [tag] if tag else []) for job, tag in small)
        for (job, tag), (head, data) in zip(small, answers, strict=True):
            if head is not None and data is None:
                data = copy if (copy := self._local_copy(job)) is not None and content_tag(copy) == tag else None
            if head is None:
                self._listing.leave_out(job.file.path, GONE)
            elif data is None:  # the local copy has just changed
                large.append(job)
            else:
                self._put_small(job, head, data)
        for job in large:
            try:
                self._put_large(job)
            except errors.NotFound as error:
                raise_if_expired(error)
                self._listing.leave_out(job.file.path, GONE)

    def _local_copy(self, job: _Job) -> bytes | None:
        for names in filter(None, (job.source, job.dest.names if job.dest.is_file else None)):
            with closing_fd(self._updater.open_file(names)) as fd:
                if fd is not None and (data := read_whole(fd, job.file)) is not None:
                    return data
        return None

    def _keep_if(self, job: _Job, is_right: Callable[[bytes], bool], is_listed: bool = True) -> bool:
        """Keep a file of one piece, if its content is right."""
        with closing_fd(self._updater.open_old(job.dest)) as fd:
            if fd is None:
                return False
            st = self._updater.hash_cache.watch(fd)
            data = read_whole(fd, job.file)
            if data is None or not is_right(data) or not _may_keep(job, st):
                return False
            self._keep(job, fd, st, is_listed)
            return True

    def _keep(self, job: _Job, fd: int, st: os.stat_result, is_listed: bool) -> None:
        """`is_listed` says that the content is known to be that of the listed version."""
        if not (attrs := dated(job.file.modified)).matches(st):
            self._updater.fix_attributes(job.dest, fd, attrs)
            return
        self._updater.count_unchanged()
        if is_listed and job.file.version:
            self._updater.hash_cache.add_if_stable(st, self._listing.tag(job.file))

    def _put_small(self, job: _Job, head: Head, data: bytes) -> None:
        if not self._keep_if(job, data.__eq__, head.version == job.file.version):
            self._replace(job, head, lambda fd: write_whole(fd, data, self._updater.syncs))

    def _put_large(self, job: _Job) -> None:
        fetcher, file, old = self._fetcher, job.file, None
        moved_fd = self._updater.open_file(job.source) if job.source and job.source != job.dest.names else None
        with closing_fd(moved_fd), closing_fd(self._updater.open_old(job.dest)) as own_fd:
            part = self._updater.path(job.dest.folder, part_name(job.dest.name, _part_key(job.dest)))
            _check_growth(os.fsdecode(part), os.fsdecode(self._updater.path(job.dest.names)), file, own_fd, moved_fd)
            if own_fd is not None:
                st = self._updater.hash_cache.watch(own_fd)
                old = fetcher.compare(file, own_fd)
                if old.is_same and _may_keep(job, st):
                    self._keep(job, own_fd, st, old.head.version == file.version)
                    fetcher.tally.add(file.size, True)
                    return
            if moved_fd is not None and (moved := fetcher.compare(file, moved_fd, old)).valid:
                old = moved if old is None or moved.is_same else old
            head = fetcher.remote.head(file.path) if old is None else old.head
            self._replace(job, head, lambda fd: fetcher.rebuild(fd, file, old) if old else fetcher.fill(fd, file))

    def _replace(self, job: _Job, head: Head, fill: Callable[[int], object]) -> None:
        updater = self._updater
        if updater.dry_run:
            updater.count_changed(job.dest)
            return
        attrs = _PRIVATE if head.is_private and not self._options.use_umask else NO_ATTRS
        key = _part_key(job.dest)
        with closing_fd(updater.open_part(job.dest, key, attrs)) as fd:
            if fd is not None:
                fill(fd)
                updater.commit_part(job.dest, key, fd, job.attrs)
                self._written.add(job.dest.folder)


def _may_keep(job: _Job, st: os.stat_result) -> bool:
    """A change of date would also reach the file's other names, which may be outside the target."""
    return st.st_nlink == 1 or dated(job.file.modified).matches(st)


def _part_key(dest: Destination) -> str:
    return hashlib.sha256(dest.name).hexdigest()  # a part is checked by its content, but its name may be cut


def _private_folders(folder: Folder, names: PathParts) -> Iterator[str]:
    if folder.is_private:
        yield decode_path(b"/".join(names))
    for name, child in folder.children.items():
        if isinstance(child, Folder):
            yield from _private_folders(child, (*names, name))


def _is_leaf_of(version: str, data: bytes) -> bool:
    """A small file that was stored with the defaults has a version that the client can compute."""
    return any(version == version_of(CID(RAW, multihash(code, data))) for code in HASHES.values())
