"""Implements `get --update`, which synchronizes a local directory with a stored one, fetching only differences."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base import linux
from p2pfs.client.answers import Entry
from p2pfs.client.download import decrypt, matching_ranges
from p2pfs.client.download.dir_blocks import DirectoryBlocks
from p2pfs.client.download.encrypted_dir import EncryptedDirDownload
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs
from p2pfs.client.download.get_directory import Batch, DirDownload, FileJob, TreeBuilder, write_small
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.local_caches import DirectoryCache, HashCache
from p2pfs.client.download.matching_ranges import BlockRange
from p2pfs.client.download.partial_directory import UNDELIVERED, listed, mark_finished
from p2pfs.client.download.update.tree_updater import TreeUpdater
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.local.file_selection import SkippedEntry
from p2pfs.local.node_files import check_not_of_node
from p2pfs.local.origin import Origin

Ranges = list[tuple[int, int]]
"""(start, stop) byte ranges of a file."""


class Updated(NamedTuple):
    """Counts of the files and symbolic links that an update handled, or would handle in a dry run."""

    path: str
    new: int
    changed: int
    same: int
    deleted: int
    kept: int
    """Local-only entries that were left alone."""
    changes: list[Change] | None = None
    """In a dry run, what would be written and deleted, sorted by path."""
    left_out: list[SkippedEntry] = []  # noqa: RUF012 - never changed in place
    """The files of nodes, which were not touched, and what `delete` kept because it is not known to be deleted."""


def should_update(target: str, options: GetOptions) -> bool:
    """Return whether to update, because the target exists or this is a dry run. Otherwise a plain get suffices.

    Raises Refused if the target is not a directory or is a node's, and for `delete` on the home or root directory,
    where one mistake would erase everything else.
    """
    if options.delete and os.path.realpath(target) in ("/", os.path.realpath(os.path.expanduser("~"))):
        raise errors.Refused(f"{target}: --delete would remove everything else there; name a subdirectory")
    if os.path.lexists(target) and not os.path.isdir(target):
        raise errors.Refused(f"{target} is not a directory, but the source is; move it away")
    if os.path.lexists(target):
        check_not_of_node(target)
    return options.dry_run or os.path.lexists(target)


class DirUpdate(DirDownload):
    """Updates an existing directory: compares it with the listing and fetches differing files into part files."""

    def update(
        self, root: CID, target: str, part_key: str, origin: Origin, options: GetOptions, attrs: FileAttrs = NO_ATTRS
    ) -> Updated:
        """Run the update. At the end, raise an error for anything that could not be fetched or changed.

        `part_key` is that of a `download` of the same content, which this may complete.
        """
        result = self._update(root, target, origin, options, attrs, may_record=not options.dry_run)
        if not options.dry_run:
            mark_finished(target, part_key)
        return result

    def compare(self, root: CID, target: str) -> list[Change]:
        """Return the differences. Unlike a dry run, cache what was read for the next time."""
        options = GetOptions(delete=True, dry_run=True)
        return self._update(root, target, None, options, NO_ATTRS, may_record=True).changes or []

    def _update(
        self, root: CID, target: str, origin: Origin | None, options: GetOptions, attrs: FileAttrs, may_record: bool
    ) -> Updated:
        self._target, self._root_attrs, dry_run = target, attrs, options.dry_run
        self._load = DirectoryCache(DirectoryBlocks(self._worker_calls, self._deadline), target)
        with TreeUpdater(target, HashCache(target), origin, options, may_record=may_record) as updater:
            self._updater = updater

            def walk() -> None:
                self.walk(updater, root)
                updater.leave()

            try:
                self.run(walk)
            except BaseException as error:
                if not dry_run:
                    error.add_note(f"{target}: each file is unchanged or fully updated; rerun the command to resume")
                raise
            if may_record:
                self._load.save()
            updater.finish(is_whole=not self._missing.entries)
        self._missing.check(target, updater.problems)
        if updater.problems:
            start = "cannot compare" if dry_run else "everything else is up to date, but this user may not change"
            raise errors.Refused(f"{start} {listed(updater.problems)}")
        return Updated(
            target, updater.new, updater.changed, updater.same, updater.deleted, updater.kept
        )._replace(changes=sorted(updater.changes, key=Change.sort_key) if dry_run else None, left_out=updater.left_out)

    # --- listing: from locally verified blocks, which are fetched only if they are not cached ---------

    def walk(self, writer: TreeBuilder, cid: CID) -> None:
        """Compare a directory's entries, and queue the files that differ or are slow to compare."""
        links, node = branch.parse(cid, self._load(cid))
        self._updater.set_attributes(FileAttrs(node.mode, node.mtime))
        self.walk_links(writer, cid, links, node)

    def filter_stale(self, links: Iterable[PBLink]) -> Iterable[PBLink]:
        """Filter out the links that are known to be up to date."""
        return self._updater.filter_stale(links)

    def is_up_to_date(self, name: bytes, job: FileJob) -> bool:
        """Compare a single-block file immediately."""
        return branch.is_plain(job.cid) and self._updater.matches_block(name, job.cid, job.size or 0)

    def add_file(self, writer: TreeBuilder, name: bytes, job: FileJob) -> None:
        """Queue a file that may differ for a worker thread."""
        dest = self._updater.claim(name)
        if dest is None:
            return
        size = job.size if job.row is None else job.row.size
        differs = dest.old is None or not dest.is_file or (size is not None and dest.old.st_size != size)
        if differs and self._updater.dry_run:
            self._updater.count_changed(dest)
        else:
            self.queue_file(job._replace(dest=dest, names=dest.names))

    # --- fetching ------------------------------------------------------------------------------------

    def _fetch(self, batch: Batch) -> None:
        blocks = self._fetch_small(batch) if batch[0].is_small else {}
        for number, job in enumerate(batch):
            data = blocks.get(job.cid)
            try:
                self._prepare(batch, number, None if data is None else self.decode(job, data))
            except UNDELIVERED as error:
                self._missing.entries.append((job.names, error))
                if (fd := batch[number].fd) >= 0 and job.dest is not None:
                    self._updater.drop_empty_part(job.dest, str(job.cid), fd)
                    batch[number] = job
                    os.close(fd)
        folders = set()
        for job in batch:
            if job.fd >= 0 and job.dest is not None:
                self._updater.commit_part(job.dest, str(job.cid), job.fd, job.attrs)
                folders.add(job.dest.folder)
        for folder in folders:
            self._updater.sync_folder(folder)

    def _prepare(self, batch: Batch, number: int, data: memoryview | None) -> None:
        """Write the new content to a part file and put its descriptor in the batch, unless the file is up to date."""
        job, updater = batch[number], self._updater
        assert job.dest is not None
        old_fd = updater.open_old(job.dest)
        try:
            valid: Ranges = []
            if old_fd is not None:
                st = os.fstat(old_fd)
                if data is None:
                    valid, size = self._compare(job, old_fd)
                    is_same = sum(stop - start for start, stop in valid) == size == st.st_size
                else:
                    is_same = read_small(old_fd, len(data)) == data
                # A change of mode would also reach the file's other names, which may be outside the target.
                if is_same and (st.st_nlink == 1 or FileAttrs(job.attrs.mode).matches(st)):
                    self._keep_file(job, old_fd, st)
                    return
            if updater.dry_run:
                updater.count_changed(job.dest)
                return
            fd = updater.open_part(job.dest, str(job.cid), job.attrs)
            if fd is None:
                return
            job = batch[number] = job._replace(fd=fd)
            if data is not None:
                write_small(fd, data)
                self._advance(len(data))
                return
            if old_fd is not None and not os.fstat(fd).st_size:
                copy_ranges(old_fd, fd, valid)
            self.fetch_one(job)
        finally:
            if old_fd is not None:
                os.close(old_fd)

    def _compare(self, job: FileJob, old_fd: int) -> tuple[Ranges, int]:
        """Return the correct ranges of the old file, and the size of the new one."""
        valid: Ranges = []
        size = 0
        for part in self.block_ranges(job, old_fd):
            self._raise_if_failed()
            end = part.start + part.length
            if part.is_valid_in(old_fd):
                first = valid.pop()[0] if valid and valid[-1][1] == part.start else part.start
                valid.append((first, end))
            elif self._updater.dry_run:
                return [], end
            size = end
        return valid, size

    def block_ranges(self, job: FileJob, old_fd: int) -> Iterator[BlockRange]:
        """Return the ranges by which a file can be compared."""
        size = os.fstat(old_fd).st_size if job.size is None else job.size
        return matching_ranges.block_ranges(self._load, job.cid, size)

    def _keep_file(self, job: FileJob, fd: int, st: os.stat_result) -> None:
        assert job.dest is not None
        if job.attrs.matches(st):
            self._updater.count_unchanged()
            self._updater.hash_cache.add_if_stable(st, self.tag(job))
        else:
            self._updater.fix_attributes(job.dest, fd, job.attrs)


class EncryptedDirUpdate(DirUpdate, EncryptedDirDownload):
    """Updates from an encrypted directory. Each store re-encrypts files, so small ones are fetched to be compared."""

    def walk(self, writer: TreeBuilder, cid: CID) -> None:
        """Compare the entries in the encrypted index."""
        self._updater.set_attributes(self._root_attrs)
        EncryptedDirDownload.walk(self, writer, cid)

    def add_file(self, writer: TreeBuilder, name: bytes, job: FileJob) -> None:
        """Queue a file unless it is known to be up to date."""
        for _ in self._updater.filter_stale([(self.tag(job), name, 0)]):
            super().add_file(writer, name, job)

    def list_group(self, root: CID, folder: str) -> Iterator[Entry]:
        """List one group directory of the stored root from its blocks."""
        for name, cid, tsize in dag.entries(self._load, dag.resolve(self._load, root, [folder.encode()])):
            yield Entry(os.fsdecode(name), cid, "file", tsize if branch.is_plain(cid) else None)

    def block_ranges(self, job: FileJob, old_fd: int) -> Iterator[BlockRange]:
        """Return the plaintext ranges by which an encrypted file can be compared."""
        assert job.row is not None
        file = decrypt.find_file(self._worker_calls, str(job.cid), job.row.key, self._deadline, job.row.size)
        return decrypt.block_ranges(self._worker_calls, file, self._load, self._deadline)


def copy_ranges(old_fd: int, new_fd: int, ranges: Ranges) -> None:
    """Copy the correct ranges, as reflinks where supported. Ranges that fail to copy are fetched later."""
    with contextlib.suppress(OSError):
        for start, stop in ranges:
            while start < stop and (count := linux.copy_file_range(old_fd, new_fd, stop - start, start)):
                start += count


def read_small(fd: int, size: int) -> bytes:
    """Read a small file, plus one byte to detect that it is longer than `size`."""
    return os.pread(fd, size + 1, 0)
