"""Downloads a directory: one thread walks it, a few fetch its files, and the result is renamed into place.

The staging directory is private (mode 0700), so other users cannot interfere with it. TreeWriter rejects malicious
entries in the stored directory itself.
"""

from __future__ import annotations

import contextlib
import os
import queue
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator

from p2pfs import errors
from p2pfs.client import local_files
from p2pfs.client.answers import Entry, OnProgress, Progress, Stat
from p2pfs.client.download.attributes import NOTHING, Preserved, preserved
from p2pfs.client.download.dir_blocks import DirectoryBlocks
from p2pfs.client.download.dir_cache import DirectoryCache
from p2pfs.client.download.file_jobs import Batch, Job, Tree, close, fill
from p2pfs.client.download.file_writer import fetch_into, link_text, read_into
from p2pfs.client.download.hash_cache import UNTOLD, HashCache, tag_of
from p2pfs.client.download.staging_dir import TREE, part_folder
from p2pfs.client.download.tree_writer import TreeWriter
from p2pfs.client.parsing import parse
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.pool import Branch
from p2pfs.core.ipld import branch
from p2pfs.core.ipld.cid import CID, RAW
from p2pfs.core.ipld.dagpb import PBLink
from p2pfs.core.ipld.unixfs import TYPE_DIRECTORY, UnixFs
from p2pfs.core.protocol import block_batch, wire

CONCURRENT_FETCHES = 4
"""Number of concurrent fetches, each over its own connection."""
WAITING = 4
"""Maximum number of queued batches of open files."""
BATCH = 64
"""Small files per request. All files of a batch are open at the same time."""
SPOOL_BYTES = 256 * 1024
"""A listing larger than this spills from memory to a file. There is one listing per directory level."""


def get_directory(
    calls: Calls, found: Stat, target: str, deadline: Deadline, progress: OnProgress | None,
    kept: Preserved = NOTHING,
) -> int:
    """Download a directory tree, resuming any earlier attempt. Return the number of files and symbolic links."""
    return FolderGet(calls, deadline, progress, found.bytes).put(found.cid, target, str(found.cid), kept)


class FolderGet:
    """One directory download. The calling thread lists and creates entries, and worker threads fetch content."""

    def __init__(self, calls: Calls, deadline: Deadline, progress: OnProgress | None, about_bytes: int | None) -> None:
        self._calls = calls
        self._branch = Branch(calls.pool)
        self._fetching = Calls(self._branch)
        """The workers' connections, which are cut if the download is aborted."""
        self._deadline = deadline
        self._progress = progress
        self._about_bytes = about_bytes
        self._jobs: queue.Queue[Batch | None] = queue.Queue(WAITING)
        self._small: Batch = []
        """Small files waiting for their batch to fill."""
        self._small_bytes = 0
        self._guard = threading.Lock()
        self._done_bytes = 0
        self._error: BaseException | None = None
        self._target = ""
        self._told = b""
        """Tag suffix for files whose mode and time the node may not have reported."""

    def put(self, root: CID, target: str, part_key: str, kept: Preserved = NOTHING) -> int:
        """Download the directory and rename it to `target`. `part_key` identifies its staging directory.

        Returns the number of files and symbolic links.
        """
        self._target = target
        part = local_files.part_path(target, part_key)
        with part_folder(part):
            # Check again, because another get may have held the lock until now.
            local_files.check_target(target, "directory", force=False)
            local_files.check_space(part, target, self._about_bytes or 0)
            tree = os.path.join(part, TREE)
            self._known = HashCache(target)
            self._load = DirectoryCache(DirectoryBlocks(self._fetching, self._deadline), target)
            with TreeWriter(tree, 0o777 if kept.mode is None else local_files.PRIVATE) as writer:
                def make() -> None:
                    self.make(writer, root)
                    writer.check()

                self.run(make)
                self._known.save(writer.clock_ns())
                local_files.publish(tree, target, force=False)
                # Set the modes after the rename, because a read-only directory cannot be moved.
                writer.finish(kept)
                self._load.save()
                return writer.files

    def run(self, make: Callable[[], None]) -> None:
        """Call `make`, and durably fetch all files that it queues. Raises the first error from any thread."""
        threads = [threading.Thread(target=self._work, name=f"get-{i}", daemon=True) for i in range(CONCURRENT_FETCHES)]
        for thread in threads:
            thread.start()
        try:
            make()
            self._put_small()
            for _ in threads:
                self._put(None)
            for thread in threads:
                while thread.is_alive():
                    thread.join(0.1)
                    self._check()
            self._check()
        except BaseException as error:
            self._error = self._error or error
            self._abandon()
            # Wait for every worker: a straggler could write to or truncate a file that a retry has published.
            for thread in threads:
                thread.join()
            raise

    def _check(self) -> None:
        self._deadline.wait_s()
        if self._error is not None:
            raise self._error

    # --- listing -------------------------------------------------------------------------------------

    def make(self, writer: Tree, cid: CID) -> None:
        """Create a directory's entries and queue its files."""
        try:
            block = self._load(cid)
        except errors.UnknownVerb:
            self._told = UNTOLD
            self._make_listed(writer, cid)
            return
        self.make_from(writer, cid, *branch.parse(cid, block))

    def make_from(self, writer: Tree, cid: CID, links: list[PBLink], node: UnixFs) -> None:
        """Create the entries from the directory's blocks, which are verified locally and fetched only if not cached."""
        is_whole = node.type == TYPE_DIRECTORY  # a large directory is sharded
        for hash, name, tsize in self.unknown(links if is_whole else self._load.entries(cid)):
            child = branch.child(cid, hash)
            if branch.is_plain(child):
                # A link need not give the size of a leaf, in which case it is 0.
                self._want_file(writer, name, Job(-1, child, tsize or None))
                continue
            below, node = branch.parse(child, self._load(child))
            kind, kept = branch.kind(child, node), Preserved(node.mode, node.mtime)
            if kind == "directory":
                writer.enter(name, kept)
                self.make_from(writer, child, below, node)
                writer.leave()
            elif kind == "symlink":
                writer.symlink(name, node.data, kept)
            else:
                self._want_file(writer, name, Job(-1, child, branch.file_size(child, below, node), kept=kept))
        writer.sync()

    def _want_file(self, writer: Tree, name: bytes, job: Job) -> None:
        if not self.is_there(name, job):
            self.place(writer, name, job)

    def unknown(self, links: Iterable[PBLink]) -> Iterable[PBLink]:
        """Return the links that need processing. An update overrides this to skip known files."""
        return links

    def is_there(self, name: bytes, job: Job) -> bool:
        """Return whether a file is already up to date. An update overrides this."""
        return False

    def _make_listed(self, writer: Tree, cid: CID) -> None:
        """Create the entries from LIST, for older nodes that do not serve blocks."""
        for entry, kept in self._entries(cid):
            name = os.fsencode(entry.name)
            if entry.type == "directory":
                writer.enter(name, kept)
                self._make_listed(writer, entry.cid)
                writer.leave()
            elif entry.type == "symlink":
                found = parse(Stat, self._calls.object(self._deadline, "STAT", str(entry.cid)))
                writer.symlink(name, os.fsencode(link_text(found)), kept)
            else:
                self.place(writer, name, Job(-1, entry.cid, entry.size, kept=kept))
        writer.sync()

    def place(self, writer: Tree, name: bytes, job: Job) -> None:
        """Create a file and queue it for fetching."""
        assert isinstance(writer, TreeWriter)
        self.want(job._replace(fd=writer.open_file(name, 0o666 if job.kept.mode is None else 0o600)))

    def _entries(self, cid: CID) -> Iterator[tuple[Entry, Preserved]]:
        # Read the whole listing first, because the node would not wait while the files of a long one are fetched.
        with tempfile.SpooledTemporaryFile(SPOOL_BYTES) as listing:
            for part in self._calls.stream(self._deadline, "LIST", str(cid)):
                listing.write(part)
            listing.seek(0)
            for line in listing:
                row = wire.parse_json(line, dict)
                yield parse(Entry, row), preserved(row)

    def want(self, job: Job) -> None:
        """Queue a file. Small files are batched."""
        if not job.is_small:
            self._put([job])
            return
        self._small.append(job)
        self._small_bytes += job.size or 0
        if len(self._small) >= BATCH or self._small_bytes > block_batch.BYTES - wire.MAX_SMALL:
            self._put_small()

    def _put_small(self) -> None:
        if self._small:
            batch, self._small, self._small_bytes = self._small, [], 0
            self._put(batch)

    def _put(self, batch: Batch | None) -> None:
        try:
            while True:
                self._check()
                with contextlib.suppress(queue.Full):
                    return self._jobs.put(batch, timeout=1.0)
        except BaseException:
            close(batch or [])
            raise

    def tag(self, job: Job) -> bytes:
        """Return the hash cache tag for a file's content, mode and time."""
        if job.row is None:
            is_sure = job.cid.codec == RAW or job.kept != NOTHING
            return tag_of(job.cid, b"" if is_sure else self._told)
        return tag_of(job.cid, job.row.key + (b"" if job.kept == NOTHING else repr(job.kept).encode()))

    # --- fetching ------------------------------------------------------------------------------------

    def _abandon(self) -> None:
        """Drop the queued jobs, and wake the workers that are waiting for a job or for the node."""
        close(self._small)
        with contextlib.suppress(queue.Empty):
            while True:
                close(self._jobs.get_nowait() or [])
        for _ in range(CONCURRENT_FETCHES):
            self._jobs.put_nowait(None)
        self._branch.cut()

    def _work(self) -> None:
        while self._error is None:
            try:
                batch = self._jobs.get()
                if batch is None:
                    return
                try:
                    with local_files.local_errors(target=self._target):
                        self._fetch(batch)
                finally:
                    close(batch)
            except BaseException as error:  # noqa: BLE001 - raised again in the caller's thread
                self._error = self._error or error

    def _fetch(self, batch: Batch) -> None:
        found = self._ask_small(batch) if batch[0].is_small else {}
        for job in batch:
            if (data := found.get(job.cid)) is not None:
                fill(job.fd, self.content(job, data))
                self._advance(len(data))
            else:
                self.fetch_one(job)
        for job in batch:
            job.kept.set_on(job.fd)
            os.fsync(job.fd)
            self._known.add(os.fstat(job.fd), self.tag(job))

    def _ask_small(self, batch: Batch) -> dict[CID, memoryview]:
        """Fetch small files in one request. The node omits those that are larger than listed or hard to find."""
        body = block_batch.pack_cids(dict.fromkeys(job.cid for job in batch))
        return dict(block_batch.unpack(memoryview(self._fetching.body(self._deadline, "READS", body))))

    def content(self, job: Job, data: memoryview) -> memoryview:
        """Return a small file's content, given its block. Encrypted downloads override this."""
        return data

    def fetch_one(self, job: Job) -> None:
        """Fetch a file that was not returned in a batch."""
        advanced = self.advance_by_steps()
        if self._fetching.pool.is_local:
            fetch_into(self._fetching, job.fd, job.cid, self._target, self._deadline, advanced)
        else:
            read_into(self._fetching, job.fd, job.cid, job.size, self._deadline, advanced)
        advanced(Progress(os.fstat(job.fd).st_size, None))

    def advance_by_steps(self) -> OnProgress:
        """Return a progress callback for one file. It raises Interrupted once another file has failed."""
        last = 0

        def advanced(progress: Progress) -> None:
            nonlocal last
            if self._error is not None:
                raise errors.Interrupted("another file of the directory failed")
            self._advance(progress.bytes - last)
            last = progress.bytes

        return advanced

    def _advance(self, count: int) -> None:
        with self._guard:
            self._done_bytes += count
            if self._progress is not None:
                # STAT counts identical blocks once, but each occurrence is written.
                size = None if self._about_bytes is None else max(self._about_bytes, self._done_bytes)
                self._progress(Progress(self._done_bytes, size))
