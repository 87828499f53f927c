"""Implements `get --update`, which synchronizes a local directory with a stored one, fetching only differences."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from p2pfs import errors
from p2pfs.client.answers import Entry
from p2pfs.client.download import decrypt, resume
from p2pfs.client.download.attributes import NOTHING, Preserved
from p2pfs.client.download.dir_blocks import DirectoryBlocks
from p2pfs.client.download.dir_cache import DirectoryCache
from p2pfs.client.download.directory import FolderGet
from p2pfs.client.download.encrypted_dir import SealedFolderGet
from p2pfs.client.download.file_jobs import Batch, Job, Tree, fill
from p2pfs.client.download.hash_cache import UNTOLD, HashCache, tag_of
from p2pfs.client.download.resume import Part
from p2pfs.client.download.tree_updater import TreeUpdater
from p2pfs.core.ipld import branch, dag
from p2pfs.core.ipld.cid import CID
from p2pfs.core.ipld.dagpb import PBLink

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


def is_there(target: str, delete: bool, dry_run: bool) -> bool:
    """Return whether to update, because the target exists or this is a dry run. Otherwise a plain get suffices.

    Raises Refused if the target is not a directory, and for `delete` on the home or root directory, where one mistake
    would erase everything else.
    """
    if delete and os.path.realpath(target) in ("/", os.path.realpath(os.path.expanduser("~"))):
        raise errors.Refused(f"{target}: --delete would remove everything else there; name a subdirectory")
    if os.path.lexists(target) and not os.path.isdir(target):
        raise errors.Refused(f"{target} is not a directory, but the source is; move it away")
    return dry_run or os.path.lexists(target)


class FolderUpdate(FolderGet):
    """Updates an existing directory: compares it with the listing and fetches differing files into part files."""

    def update(self, root: CID, target: str, delete: bool, dry_run: bool, kept: Preserved = NOTHING) -> Updated:
        """Run the update. At the end, raise Refused if there is anything that this user may not change."""
        self._kept = kept
        self._target = target
        self._load = DirectoryCache(DirectoryBlocks(self._fetching, self._deadline), target)
        with TreeUpdater(target, HashCache(target), delete=delete, dry_run=dry_run) as updater:
            self._updater = updater

            def make() -> None:
                self.make(updater, root)
                updater.leave()

            try:
                self.run(make)
            except BaseException as error:
                if not dry_run:
                    error.add_note(f"{target}: each file is unchanged or fully updated; rerun the command to resume")
                raise
            if not dry_run:
                self._load.save()
            updater.finish(self._kept)
            return Updated(target, updater.new, updater.changed, updater.same, updater.deleted, updater.kept)

    # --- listing: from locally verified blocks, which are fetched only if they are not cached ---------

    def make(self, writer: Tree, cid: CID) -> None:
        """Compare a directory's entries, and queue the files that differ or are slow to compare."""
        links, node = branch.parse(cid, self._load(cid))
        self._kept = Preserved(node.mode, node.mtime)
        self._updater.open_up(self._kept)
        self.make_from(writer, cid, links, node)

    def unknown(self, links: Iterable[PBLink]) -> Iterable[PBLink]:
        """Filter out the links that are known to be up to date."""
        return self._updater.unknown(links)

    def is_there(self, name: bytes, job: Job) -> bool:
        """Compare a single-block file immediately. For other files, accept a tag cached by an earlier `get`."""
        if branch.is_plain(job.cid):
            return self._updater.holds(name, job.cid, job.size or 0)
        return job.kept == NOTHING and self._updater.is_known(name, tag_of(job.cid, UNTOLD), tag_of(job.cid))

    def place(self, writer: Tree, name: bytes, job: Job) -> None:
        """Queue a file that may differ for a worker thread."""
        place = self._updater.claim(name)
        if place is None:
            return
        size = job.size if job.row is None else job.row.size
        is_other = place.old is None or not place.is_file or (size is not None and place.old.st_size != size)
        if is_other and self._updater.dry_run:
            self._updater.is_other(place)
        else:
            self.want(job._replace(place=place))

    # --- fetching ------------------------------------------------------------------------------------

    def _fetch(self, batch: Batch) -> None:
        found = self._ask_small(batch) if batch[0].is_small else {}
        for number, job in enumerate(batch):
            data = found.get(job.cid)
            self._prepare(batch, number, None if data is None else self.content(job, data))
        folders = set()
        for job in batch:
            if job.fd >= 0 and job.place is not None:
                self._updater.put_in_place(job.place, str(job.cid), job.fd, job.kept)
                folders.add(job.place.folder)
        for folder in folders:
            self._updater.sync_folder(folder)

    def _prepare(self, batch: Batch, number: int, data: memoryview | None) -> None:
        """Write the new content to a part file and put its descriptor in the batch, unless the file is up to date."""
        job, updater = batch[number], self._updater
        assert job.place is not None
        old = updater.open_old(job.place)
        try:
            right: Ranges = []
            if old is not None:
                found = os.fstat(old)
                if data is None:
                    right, size = self._compare(job, old)
                    is_same = sum(stop - start for start, stop in right) == size == found.st_size
                else:
                    is_same = read_all(old, len(data)) == data
                if is_same:
                    self._stays(job, old, found)
                    return
            if updater.dry_run:
                updater.is_other(job.place)
                return
            fd = updater.open_part(job.place, str(job.cid), job.kept)
            if fd is None:
                return
            job = batch[number] = job._replace(fd=fd)
            if data is not None:
                fill(fd, data)
                self._advance(len(data))
                return
            if old is not None and not os.fstat(fd).st_size:
                copy(old, fd, right)
            self.fetch_one(job)
        finally:
            if old is not None:
                os.close(old)

    def _compare(self, job: Job, old: int) -> tuple[Ranges, int]:
        """Return the correct ranges of the old file, and the size of the new one."""
        right: Ranges = []
        size = 0
        for part in self.parts(job, old):
            self._check()
            end = part.start + part.length
            if part.is_in(old):
                first = right.pop()[0] if right and right[-1][1] == part.start else part.start
                right.append((first, end))
            size = end
        return right, size

    def parts(self, job: Job, old: int) -> Iterator[Part]:
        """Return the ranges by which a file can be compared."""
        size = os.fstat(old).st_size if job.size is None else job.size
        return resume.parts(self._load, job.cid, size)

    def _stays(self, job: Job, fd: int, found: os.stat_result) -> None:
        assert job.place is not None
        if job.kept.is_on(found):
            self._updater.is_same()
            self._updater.known.learn(found, self.tag(job))
        else:
            self._updater.adjust(job.place, fd, job.kept)


class SealedFolderUpdate(FolderUpdate, SealedFolderGet):
    """Updates from an encrypted directory. Each store re-encrypts files, so small ones are fetched to be compared."""

    def make(self, writer: Tree, cid: CID) -> None:
        """Compare the entries in the encrypted index."""
        self._updater.open_up(self._kept)
        SealedFolderGet.make(self, writer, cid)

    def place(self, writer: Tree, name: bytes, job: Job) -> None:
        """Queue a file unless it is known to be up to date."""
        for _ in self._updater.unknown([(self.tag(job), name, 0)]):
            super().place(writer, name, job)

    def held(self, root: CID, folder: str) -> Iterator[Entry]:
        """List one group directory of the stored root from its blocks."""
        for name, cid, tsize in dag.entries(self._load, dag.resolve(self._load, root, [folder.encode()])):
            yield Entry(os.fsdecode(name), cid, "file", tsize if branch.is_plain(cid) else None)

    def parts(self, job: Job, old: int) -> Iterator[Part]:
        """Return the plaintext ranges by which an encrypted file can be compared."""
        assert job.row is not None
        file = decrypt.find_file(self._fetching, str(job.cid), job.row.key, self._deadline, job.row.size)
        return resume.sealed_parts(self._load, file.cid, file.size, file.cipher)


def copy(old: int, new: int, ranges: Ranges) -> None:
    """Copy the correct ranges, as reflinks where supported. Ranges that fail to copy are fetched later."""
    with contextlib.suppress(OSError):
        for start, stop in ranges:
            while start < stop and (count := os.copy_file_range(old, new, stop - start, start, start)):
                start += count


def read_all(fd: int, size: int) -> bytes:
    """Read a small file, plus one byte to detect that it is longer than `size`."""
    return os.pread(fd, size + 1, 0)
