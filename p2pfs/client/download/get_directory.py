"""Downloads a directory: one thread walks it, a few fetch its files, and the result is renamed into place.

The staging directory is private (mode 0700), so other users cannot interfere with it. TreeWriter rejects malicious
entries in the stored directory itself.
"""

from __future__ import annotations

import contextlib
import os
import queue
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple, Protocol

from p2pfs import errors
from p2pfs.catalog.pins import MAX_COUNT
from p2pfs.client import part_files
from p2pfs.client.answers import OnProgress, Progress
from p2pfs.client.download.dir_blocks import DirectoryBlocks
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs
from p2pfs.client.download.get_file import fetch_into, read_into
from p2pfs.client.download.local_caches import DirectoryCache, HashCache, content_tag
from p2pfs.client.download.partial_directory import (
    TREE,
    UNDELIVERED,
    Missing,
    listed,
    mark_finished,
    mark_unfinished,
    staging_folder,
)
from p2pfs.client.download.tree_writer import TreeWriter
from p2pfs.client.rpc.calls import Calls
from p2pfs.client.rpc.connection_pool import AbortablePool
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.formats.ipld import branch
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.ipld.unixfs import TYPE_DIRECTORY, UnixFs
from p2pfs.local.origin import Origin
from p2pfs.protocol import block_batch, wire

if TYPE_CHECKING:
    from p2pfs.client.download.update.atomic_replace import Destination
    from p2pfs.formats.crypt.directory_index import IndexRow
    from p2pfs.formats.crypt.encrypted_content import EncryptedContent

CONCURRENT_FETCHES = 4
"""Number of concurrent fetches, each over its own connection."""
MAX_QUEUED_BATCHES = 4
"""Maximum number of queued batches of open files."""
BATCH_SIZE = 64
"""Small files per request. All files of a batch are open at the same time."""


class TreeBuilder(Protocol):
    """Creates local entries as a directory listing is walked."""

    @property
    def names(self) -> tuple[bytes, ...]:
        """The path components from the target to the current directory."""

    def enter(self, name: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Enter a directory, creating it if necessary."""

    def leave(self) -> None:
        """Return to the parent directory."""

    def symlink(self, name: bytes, target: bytes, attrs: FileAttrs = NO_ATTRS) -> None:
        """Create a symbolic link."""

    def sync(self) -> None:
        """Signal that all entries of the current directory have been created."""


class FileJob(NamedTuple):
    """A file that is still to be fetched."""

    fd: int
    cid: CID
    size: int | None
    """The size according to the directory."""
    row: IndexRow | None = None
    """The file's index row, if the directory is encrypted."""
    attrs: FileAttrs = NO_ATTRS
    dest: Destination | None = None
    """The destination in an update. `fd` is then opened only if the file differs."""
    encrypted: EncryptedContent | None = None
    """Set for an encrypted object. `size` is then that of the plaintext."""
    names: tuple[bytes, ...] = ()
    """The path components from the target to the file."""

    @property
    def is_small(self) -> bool:
        """Whether the file is a single leaf that is small enough to fetch in a batch."""
        return self.cid.codec == RAW and self.size is not None and self.size <= wire.MAX_SMALL


Batch = list[FileJob]
"""Several small files, or a single file of any size."""


class DirDownload:
    """One directory download. The calling thread lists and creates entries, and worker threads fetch content."""

    def __init__(self, calls: Calls, deadline: Deadline, progress: OnProgress | None, approx_bytes: int | None) -> None:
        self._calls = calls
        self._worker_pool = AbortablePool(calls.pool)
        self._worker_calls = Calls(self._worker_pool)
        """The workers' connections, which are cut if the download is aborted."""
        self._deadline = deadline
        self._progress = progress
        self._approx_bytes = approx_bytes
        """The size of the distinct blocks. Holes take no space, so the download may need no more."""
        self._total_bytes: int | None = None
        self._jobs: queue.Queue[Batch | None] = queue.Queue(MAX_QUEUED_BATCHES)
        self._small: Batch = []
        """Small files waiting for their batch to fill."""
        self._small_bytes = 0
        self._lock = threading.Lock()
        self._done_bytes = 0
        self._error: BaseException | None = None
        self._missing = Missing()
        self._unfilled: list[tuple[bytes, ...]] = []
        """The files that were created, and whose content is missing."""
        self._target = ""

    def download(
        self, root: CID, target: str, part_key: str, origin: Origin, attrs: FileAttrs = NO_ATTRS,
        total_bytes: int | None = None,
    ) -> int:
        """Download the directory and rename it to `target`. `part_key` identifies its staging directory.

        `total_bytes` is the size of all files, if known. Returns the number of files and symbolic links. Entries that
        cannot be fetched or written raise their error once the others are in place.
        """
        self._target, self._total_bytes = target, total_bytes
        part = part_files.part_path(target, part_key)
        with staging_folder(part):
            # Check again, because another get may have held the lock until now.
            part_files.check_target(target, "directory", force=False)
            part_files.check_space(part, target, min(self._approx_bytes or 0, total_bytes or MAX_COUNT))
            tree = os.path.join(part, TREE)
            self._hash_cache = HashCache(target)
            self._load = DirectoryCache(DirectoryBlocks(self._worker_calls, self._deadline), target)
            with TreeWriter(tree, origin, attrs) as writer:
                def walk() -> None:
                    self.walk(writer, root)
                    writer.check_no_extras()

                self.run(walk)
                for names in self._unfilled:
                    writer.remove_file(names)
                if self._missing.entries:
                    mark_unfinished(target, part_key)
                else:
                    mark_finished(target, part_key)
                self._hash_cache.save(writer.clock_ns())
                part_files.publish(tree, target, force=False)
                # Set the modes after the rename, because a read-only directory cannot be moved.
                writer.finish(attrs)
                self._load.save()
        problems = [f"{quote_name(path)}: {problem}" for path, problem in writer.problems]
        self._missing.check(target, problems)
        if problems:
            raise errors.Refused(f"{target} got everything but {listed(problems)}")
        return writer.files

    def run(self, walk: Callable[[], None]) -> None:
        """Call `walk`, and durably fetch all files that it queues. Raises the first error from any thread."""
        threads = [
            threading.Thread(target=self._worker, name=f"get-{i}", daemon=True) for i in range(CONCURRENT_FETCHES)
        ]
        for thread in threads:
            thread.start()
        try:
            walk()
            self._flush_small()
            for _ in threads:
                self._enqueue(None)
            for thread in threads:
                while thread.is_alive():
                    thread.join(0.1)
                    self._raise_if_failed()
            self._raise_if_failed()
        except BaseException as error:
            self._error = self._error or error
            self._abort()
            # Wait for every worker: a straggler could write to or truncate a file that a retry has published.
            for thread in threads:
                thread.join()
            raise

    def _raise_if_failed(self) -> None:
        self._deadline.wait_s()
        if self._error is not None:
            raise self._error

    # --- listing -------------------------------------------------------------------------------------

    def walk(self, writer: TreeBuilder, cid: CID) -> None:
        """Create a directory's entries and queue its files."""
        self.walk_links(writer, cid, *branch.parse(cid, self._load(cid)))

    def walk_links(self, writer: TreeBuilder, cid: CID, links: list[PBLink], node: UnixFs) -> None:
        """Create the entries from the directory's blocks, which are verified locally and fetched only if not cached."""
        try:
            self._walk_entries(writer, cid, links if node.type == TYPE_DIRECTORY else self._load.entries(cid))
        except UNDELIVERED as error:  # a shard of a large directory
            self._missing.entries.append((writer.names, error))
        self.end_listing(writer)

    def end_listing(self, writer: TreeBuilder) -> None:
        """Signal that all entries of the current directory that could be listed have been created."""
        if self._missing.entries and isinstance(writer, TreeWriter):
            writer.drop_unseen()
        writer.sync()

    def _walk_entries(self, writer: TreeBuilder, cid: CID, links: Iterable[PBLink]) -> None:
        for hash, name, tsize in self.filter_stale(links):
            child = branch.child(cid, hash)
            if branch.is_plain(child):
                # A link need not give the size of a leaf, in which case it is 0.
                self._sync_file(writer, name, FileJob(-1, child, tsize or None))
                continue
            try:
                child_links, node = branch.parse(child, self._load(child))
            except UNDELIVERED as error:
                self._missing.entries.append(((*writer.names, name), error))
                continue
            kind, attrs = branch.kind(child, node), FileAttrs(node.mode, node.mtime)
            if kind == "directory":
                writer.enter(name, attrs)
                self.walk_links(writer, child, child_links, node)
                writer.leave()
            elif kind == "symlink":
                writer.symlink(name, node.data, attrs)
            else:
                self._sync_file(
                    writer, name, FileJob(-1, child, branch.file_size(child, child_links, node), attrs=attrs)
                )

    def _sync_file(self, writer: TreeBuilder, name: bytes, job: FileJob) -> None:
        if not self.is_up_to_date(name, job):
            self.add_file(writer, name, job)

    def filter_stale(self, links: Iterable[PBLink]) -> Iterable[PBLink]:
        """Return the links that need processing. An update overrides this to skip known files."""
        return links

    def is_up_to_date(self, name: bytes, job: FileJob) -> bool:
        """Return whether a file is already up to date. An update overrides this."""
        return False

    def add_file(self, writer: TreeBuilder, name: bytes, job: FileJob) -> None:
        """Create a file and queue it for fetching."""
        assert isinstance(writer, TreeWriter)
        if (fd := writer.open_file(name, job.attrs)) is not None:
            self.queue_file(job._replace(fd=fd, names=(*writer.names, name)))

    def queue_file(self, job: FileJob) -> None:
        """Queue a file. Small files are batched."""
        if not job.is_small:
            self._enqueue([job])
            return
        self._small.append(job)
        self._small_bytes += job.size or 0
        if len(self._small) >= BATCH_SIZE or self._small_bytes > block_batch.BATCH_BYTES - wire.MAX_SMALL:
            self._flush_small()

    def _flush_small(self) -> None:
        if self._small:
            batch, self._small, self._small_bytes = self._small, [], 0
            self._enqueue(batch)

    def _enqueue(self, batch: Batch | None) -> None:
        try:
            while True:
                self._raise_if_failed()
                with contextlib.suppress(queue.Full):
                    return self._jobs.put(batch, timeout=1.0)
        except BaseException:
            close_batch(batch or [])
            raise

    def tag(self, job: FileJob) -> bytes:
        """Return the hash cache tag for a file's content, mode and time."""
        if job.row is None:
            return content_tag(job.cid)
        # Existing hash caches contain tags of exactly this text.
        attrs = "" if job.attrs == NO_ATTRS else f"Preserved(mode={job.attrs.mode}, mtime={job.attrs.mtime})"
        return content_tag(job.cid, job.row.key + attrs.encode())

    # --- fetching ------------------------------------------------------------------------------------

    def _abort(self) -> None:
        """Drop the queued jobs, and wake the workers that are waiting for a job or for the node."""
        close_batch(self._small)
        with contextlib.suppress(queue.Empty):
            while True:
                close_batch(self._jobs.get_nowait() or [])
        for _ in range(CONCURRENT_FETCHES):
            self._jobs.put_nowait(None)
        self._worker_pool.abort()

    def _worker(self) -> None:
        while self._error is None:
            try:
                batch = self._jobs.get()
                if batch is None:
                    return
                try:
                    with part_files.local_errors(target=self._target):
                        self._fetch(batch)
                finally:
                    close_batch(batch)
            except BaseException as error:  # noqa: BLE001 - raised again in the caller's thread
                self._error = self._error or error

    def _fetch(self, batch: Batch) -> None:
        blocks = self._fetch_small(batch) if batch[0].is_small else {}
        filled = []
        for job in batch:
            if (data := blocks.get(job.cid)) is not None:
                content = self.decode(job, data)
                write_small(job.fd, content)
                self._advance(len(content))
            else:
                try:
                    self.fetch_one(job)
                except UNDELIVERED as error:
                    self._missing.entries.append((job.names, error))
                    self._unfilled.append(job.names)
                    continue
            filled.append(job)
        for job in filled:
            job.attrs.apply(job.fd)
            os.fsync(job.fd)
            self._hash_cache.add(os.fstat(job.fd), self.tag(job))

    def _fetch_small(self, batch: Batch) -> dict[CID, memoryview]:
        """Fetch small files in one request. The node omits those that are larger than listed or hard to find."""
        body = block_batch.pack_cids(dict.fromkeys(job.cid for job in batch))
        try:
            return dict(block_batch.unpack(memoryview(self._worker_calls.request(self._deadline, "READS", body=body))))
        except UNDELIVERED:  # fetching them singly shows which ones
            return {}

    def decode(self, job: FileJob, data: memoryview) -> memoryview:
        """Return a small file's content, given its block. Encrypted downloads override this."""
        return data

    def fetch_one(self, job: FileJob) -> None:
        """Fetch a file that was not returned in a batch."""
        on_progress = self.file_progress()
        if self._worker_calls.pool.is_local:
            fetch_into(self._worker_calls, job.fd, job.cid, self._target, self._deadline, on_progress)
        else:
            read_into(self._worker_calls, job.fd, job.cid, job.size, self._deadline, on_progress)
        on_progress(Progress(os.fstat(job.fd).st_size, None))

    def file_progress(self) -> OnProgress:
        """Return a progress callback for one file. It raises Interrupted once another file has failed."""
        last = 0

        def on_progress(progress: Progress) -> None:
            nonlocal last
            if self._error is not None:
                raise errors.Interrupted("cancelled, because another file of the directory failed")
            self._advance(progress.bytes - last)
            last = progress.bytes

        return on_progress

    def _advance(self, count: int) -> None:
        with self._lock:
            self._done_bytes += count
            if self._progress is not None:
                size = None if self._total_bytes is None else max(self._total_bytes, self._done_bytes)
                self._progress(Progress(self._done_bytes, size))


def write_small(fd: int, data: memoryview) -> None:
    """Write a small file's content, unless the file already has it."""
    size = os.fstat(fd).st_size
    if size:
        if os.pread(fd, len(data) + 1, 0) == data:
            return
        os.ftruncate(fd, 0)
    done = 0
    while done < len(data):
        done += os.pwrite(fd, data[done:], done)
    # Start writeback now, together with the rest of the batch, instead of at the sync.
    with contextlib.suppress(OSError):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def close_batch(batch: Batch) -> None:
    """Close the open descriptors of a batch."""
    for job in batch:
        if job.fd >= 0:
            os.close(job.fd)
