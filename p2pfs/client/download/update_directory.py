"""Implements `get --update`, which synchronizes a local directory with a stored one, fetching only differences."""

import contextlib
import os
from collections.abc import Iterable, Iterator
from functools import partial

from p2pfs import errors
from p2pfs.client.answers import Updated
from p2pfs.client.download import matching_ranges
from p2pfs.client.download.atomic_replace import Destination
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs
from p2pfs.client.download.get_directory import Batch, Content, DirDownload, FileJob, TreeBuilder, read_verified
from p2pfs.client.download.get_options import GetOptions
from p2pfs.client.download.matching_ranges import BlockRange
from p2pfs.client.download.partial_directory import UNDELIVERED, listed, mark_finished
from p2pfs.client.download.reuse import old_version
from p2pfs.client.download.reuse.move import Mover
from p2pfs.client.download.reuse.old_version import OldVersion, Part
from p2pfs.client.download.tree_updater import TreeUpdater
from p2pfs.client.part_files import closing_fd
from p2pfs.formats.ipld import branch
from p2pfs.formats.ipld.cid import CID
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.tree_change import Change
from p2pfs.local.node_files import check_not_of_node
from p2pfs.local.origin import Origin
lazy from p2pfs.client.download.reuse.moved_files import MovedFiles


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
        self.open_caches(target)
        self._rebuilder = old_version.Rebuilder(self._worker_calls, self._deadline, self._load)
        self._moved: MovedFiles | None = None
        self._queued_bytes = 0
        with TreeUpdater(target, self._hash_cache, origin, options, may_record=may_record) as updater:
            self._updater, self._syncs = updater, updater.syncs
            try:
                self._synchronize(root, may_record)
            except BaseException as error:
                if not dry_run:
                    error.add_note(f"{target}: each file is unchanged or fully updated; rerun the command to resume")
                    with contextlib.suppress(OSError, errors.P2pfsError):  # the first error is the one to report
                        updater.commit_waiting()
                        updater.syncs.flush()
                raise
            finally:
                if self._moved is not None:
                    self._moved.close()
            updater.finish(is_whole=not self._missing.entries)
        self._missing.check(target, updater.problems)
        if updater.problems:
            start = "cannot compare" if dry_run else "everything else is up to date, but this user may not change"
            raise errors.Refused(f"{start} {listed(updater.problems)}")
        return Updated(
            target, updater.new, updater.changed, updater.same, updater.deleted, updater.kept
        )._replace(changes=sorted(updater.changes, key=Change.sort_key) if dry_run else None, left_out=updater.left_out)

    def _synchronize(self, root: CID, may_record: bool) -> None:
        def walk() -> None:
            self.walk(self._updater, root)
            self._updater.leave()

        def queue(jobs: Iterable[FileJob]) -> None:
            for job in jobs:
                self._raise_if_failed()
                self.queue_file(job)

        self.run(walk)
        if not self._updater.dry_run:
            self.count(self._updater.unchanged_bytes, True)
        try:
            if self._moved is not None:
                self._tally.size = self._updater.unchanged_bytes + self._queued_bytes
                self._moved.scan(self._updater.extras)
                self.run(partial(queue, self._moved.jobs("new")))
                self.run(partial(queue, self._moved.jobs("replacing")))
                self.run(partial(queue, self._move(self._moved.held("movable"))))
        finally:
            if may_record:
                self._load.save()

    def _move(self, jobs: Iterable[FileJob]) -> Iterator[FileJob]:
        """Move files, and yield those to copy instead. A move takes a name away, so it waits like a deletion."""
        if self._missing.entries:
            yield from jobs
            return
        self._updater.commit_waiting()  # which also makes the new directories durable, and the files to move
        for job, is_moved in Mover(self._updater, self._has_content).move(jobs):
            if is_moved:
                self.count(job.size or 0, True)
            else:
                yield job

    def _has_content(self, job: FileJob, fd: int, st: os.stat_result) -> bool:
        if self._hash_cache.tag_of(st) == self.tag(job):
            return True
        with contextlib.suppress(*UNDELIVERED):  # fetching it reports that
            return old_version.compare(fd, self.block_ranges(job, fd), self._raise_if_failed, stops_early=True).is_same
        return False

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
        """Queue a file that may differ for a worker thread, or hold it back to look for it under other names."""
        dest = self._updater.claim(name)
        if dest is None:
            return
        size = job.size if job.row is None else job.row.size
        differs = dest.old is None or not dest.is_file or (size is not None and dest.old.st_size != size)
        if differs and self._updater.dry_run:
            self._updater.count_changed(dest)
            return
        # Only a directory that is in the way is deleted under its guard.
        job = job._replace(dest=dest if dest.is_folder else Destination(*dest[:3]), names=dest.names)
        self._queued_bytes += size or 0
        # A local node writes a file as fast as it is copied and verified.
        if self._calls.pool.is_local or self._updater.dry_run or job.is_encrypted or not job.size or dest.is_folder:
            self.queue_file(job)
            return
        if self._moved is None:
            self._moved = MovedFiles(self._updater, self._load)
        self._moved.hold(job)

    # --- fetching ------------------------------------------------------------------------------------

    def _fetch(self, batch: Batch) -> None:
        needs_content = not self._updater.dry_run or any(job.is_encrypted for job in batch)
        contents = self.small_contents(batch) if needs_content else [None] * len(batch)
        unfilled, parts = [], []
        with contextlib.ExitStack() as old_files:
            for number, content in enumerate(contents):
                try:
                    old = self._prepare(batch, number, content, old_files)
                except UNDELIVERED as error:
                    self._missing.entries.append((batch[number].names, error))
                    continue
                if (job := batch[number]).fd < 0 or content is not None:
                    continue
                unfilled.append(job)
                if old is not None and not job.is_encrypted:
                    parts.append(Part(job.fd, job.cid, job.size, old))
                elif old is not None and not os.fstat(job.fd).st_size:
                    old_version.copy_ranges(old.fd, job.fd, old.valid)
            gaps = {}
            with contextlib.suppress(*UNDELIVERED):  # fetching them shows which ones
                gaps = self._rebuilder.rebuild(parts, self.count)
        lost, folders = self.fetch_files(unfilled, gaps), set()
        for job in batch:
            assert job.dest is not None
            if job.fd in lost:
                self._updater.drop_empty_part(job.dest, str(job.cid), job.fd)
            elif job.fd >= 0:
                self._updater.commit_part(job.dest, str(job.cid), job.fd, job.attrs)
                folders.add(job.dest.folder)
        for folder in folders:
            self._updater.sync_folder(folder)

    def find_small(self, job: FileJob) -> bytes | None:
        """Return a small file's verified content, if it has only moved or got another mode or time."""
        assert job.dest is not None
        may_be_same = job.only_leaf is not None and job.dest.is_file
        for names in filter(None, (job.names if may_be_same else None, job.source)):
            with closing_fd(self._updater.open_file(names)) as fd, contextlib.suppress(OSError):
                if fd is not None and (data := read_verified(fd, job)) is not None:
                    return data
        return None

    def _prepare(
        self, batch: Batch, number: int, content: Content | None, old_files: contextlib.ExitStack
    ) -> OldVersion | None:
        """Unless a file is up to date, put the descriptor of its part file in the batch, and write `content` to it.

        Without content, return the old version to build it from, which stays open with `old_files`.
        """
        job, updater, old = batch[number], self._updater, None
        assert job.dest is not None
        # The source of a large file is a better old version than the file that it replaces.
        moved_fd = updater.open_file(job.source) if job.source and content is None else None
        old_fd = old_files.enter_context(closing_fd(updater.open_old(job.dest) if moved_fd is None else moved_fd))
        if old_fd is not None:
            st = updater.hash_cache.watch(old_fd)
            if content is None:
                old = self._compare(job, old_fd)
                is_same = old.is_same and moved_fd is None
            else:
                is_same = os.pread(old_fd, len(content.data) + 1, 0) == content.data
            # A change of mode or time would also reach the file's other names, which may be outside the target.
            if is_same and (st.st_nlink == 1 or job.attrs.matches(st)):
                self._keep_file(job, old_fd, st)
                if not updater.dry_run:
                    self.count(st.st_size, content is None or content.is_reused)
                return None
        if updater.dry_run:
            updater.count_changed(job.dest)
        elif (fd := updater.open_part(job.dest, str(job.cid), job.attrs)) is not None:
            batch[number] = job._replace(fd=fd)
            if content is not None:
                self.write_small(fd, content)
        return old

    def _compare(self, job: FileJob, fd: int) -> OldVersion:
        return old_version.compare(fd, self.block_ranges(job, fd), self._raise_if_failed, self._updater.dry_run)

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
