"""Downloads a directory: one thread walks it, a few fetch its files, and the result is renamed into place.

The staging directory is private (mode 0700), so other users cannot interfere with it. TreeWriter rejects malicious
entries in the stored directory itself.
"""

import contextlib
import itertools
import os
import queue
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import batched
from typing import NamedTuple, Protocol

from p2pfs import errors
from p2pfs.client import part_files
from p2pfs.client.download.dir_blocks import DirectoryBlocks
from p2pfs.client.download.file_attributes import NO_ATTRS, FileAttrs
from p2pfs.client.download.get_file import Gaps, fetch_into, fill_gaps, find_gaps
from p2pfs.client.download.local_caches import DirectoryCache, HashCache, clock_ns, content_tag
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
from p2pfs.client.tally import Tally
from p2pfs.formats.ipld import branch
from p2pfs.formats.ipld.cid import CID, RAW
from p2pfs.formats.ipld.dagpb import PBLink
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.ipld.multihash import SHA2_256, matches, multihash
from p2pfs.formats.ipld.unixfs import TYPE_DIRECTORY, UnixFs
from p2pfs.local.origin import Origin
from p2pfs.pins.verbs import READS
from p2pfs.protocol import block_batch, wire
lazy from p2pfs.catalog.pins import MAX_COUNT
lazy from p2pfs.client.download.atomic_replace import Destination
lazy from p2pfs.formats.crypt.directory_index import IndexRow
lazy from p2pfs.formats.crypt.encrypted_content import EncryptedContent

CONCURRENT_FETCHES = 4
"""Number of concurrent fetches, each over its own connection."""
MAX_QUEUED_BATCHES = 4
"""Maximum number of queued batches of open files."""
BATCH_SIZE = 64
"""Files that share their round trips. All files of a batch are open at the same time."""
MAX_LARGE_BATCH_BYTES = 16 << 20
"""The size of a batch of files that are not small. Beyond it, the bytes take longer than the round trips."""
MAX_LISTED = 1024
"""The entries of a directory whose blocks are fetched together."""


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
    """A file that is still to be fetched. The quoted types would otherwise be imported with this class."""

    fd: int
    cid: CID
    size: int | None
    """The size according to the directory."""
    row: "IndexRow | None" = None  # noqa: UP037
    """The file's index row, if the directory is encrypted."""
    attrs: FileAttrs = NO_ATTRS
    dest: "Destination | None" = None  # noqa: UP037
    """The destination in an update. `fd` is then opened only if the file differs."""
    encrypted: "EncryptedContent | None" = None  # noqa: UP037
    """Set for an encrypted object. `size` is then that of the plaintext."""
    names: tuple[bytes, ...] = ()
    """The path components from the target to the file."""
    only_leaf: CID | None = None
    """The block with all its content, if the file has a root above it for its mode and time."""
    inline: bytes | None = None
    """That content, if the listing has shown it."""
    source: tuple[bytes, ...] | None = None
    """In an update, the path of a local file that seems to have its content, or much of it."""

    @property
    def leaf(self) -> CID:
        """The block to fetch for a small file."""
        return self.only_leaf or self.cid

    @property
    def is_small(self) -> bool:
        """Whether the file is a single leaf that is small enough to fetch in a batch."""
        return self.leaf.codec == RAW and self.size is not None and self.size <= wire.MAX_SMALL

    @property
    def is_encrypted(self) -> bool:
        """Whether its blocks differ from its content."""
        return self.row is not None or self.encrypted is not None


class Content(NamedTuple):
    """The bytes of a small file."""

    data: memoryview
    is_reused: bool


Batch = list[FileJob]
"""Files that are all small, or all not."""


class DirDownload:
    """One directory download. The calling thread lists and creates entries, and worker threads fetch content."""

    def __init__(self, calls: Calls, deadline: Deadline, tally: Tally, approx_bytes: int | None) -> None:
        self._calls = calls
        self._worker_pool = AbortablePool(calls.pool)
        self._worker_calls = Calls(self._worker_pool)
        """The workers' connections, which are cut if the download is aborted."""
        self._deadline = deadline
        self._tally = tally
        self._approx_bytes = approx_bytes
        """The size of the distinct blocks. Holes take no space, so the download may need no more."""
        self._jobs: queue.Queue[Batch | None] = queue.Queue(MAX_QUEUED_BATCHES)
        self._filling: dict[bool, tuple[Batch, int]] = {}
        """The batches that are not full yet and their sizes, by whether their files are small."""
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
        self._target, self._tally.size = target, total_bytes
        part = part_files.part_path(target, part_key)
        with staging_folder(part):
            # Check again, because another get may have held the lock until now.
            part_files.check_target(target, "directory", force=False)
            part_files.check_space(part, target, min(self._approx_bytes or 0, total_bytes or MAX_COUNT))
            tree = os.path.join(part, TREE)
            self.open_caches(target)
            with TreeWriter(tree, origin, attrs) as writer:
                self._syncs = writer.syncs
                self._hash_cache.attach(writer.root_fd)

                def walk() -> None:
                    self.walk(writer, root)
                    writer.check_no_extras()

                try:
                    self.run(walk)
                finally:  # a retry needs the listing too
                    self._load.save()
                for names in self._unfilled:
                    writer.remove_file(names)
                if self._missing.entries:
                    mark_unfinished(target, part_key)
                else:
                    mark_finished(target, part_key)
                self._syncs.flush()
                self._hash_cache.save(clock_ns(writer.root_fd))
                part_files.publish(tree, target, force=False)
                # Set the modes after the rename, because a read-only directory cannot be moved.
                writer.finish(attrs)
        problems = [f"{quote_name(path)}: {problem}" for path, problem in writer.problems]
        self._missing.check(target, problems)
        if problems:
            raise errors.Refused(f"{target} got everything but {listed(problems)}")
        return writer.files

    def open_caches(self, target: str) -> None:
        """Begin with what the last download into this directory has left."""
        self._hash_cache = HashCache(target)
        self._blocks = DirectoryBlocks(self._worker_calls, self._deadline, self._hash_cache.knows)
        self._load = DirectoryCache(self._blocks, target)

    def run(self, walk: Callable[[], None]) -> None:
        """Call `walk`, and fetch all files that it queues. Raises the first error from any thread."""
        threads = [
            threading.Thread(target=self._worker, name=f"get-{i}", daemon=True) for i in range(CONCURRENT_FETCHES)
        ]
        for thread in threads:
            thread.start()
        try:
            walk()
            while self._filling:
                self._enqueue(self._filling.popitem()[1][0])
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
            if isinstance(error, errors.Unreachable) and error is not self._error:  # a failed worker has cut it off
                raise self._error from None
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
        listed = links if node.type == TYPE_DIRECTORY else self._shard_entries(writer.names, cid)
        for stale in batched(self.filter_stale(listed), MAX_LISTED):
            entries = [(branch.child(cid, hash), name, tsize) for hash, name, tsize in stale]
            self._blocks.prefetch([child for child, _, _ in entries], self._load)
            self._walk_entries(writer, entries)
        self.end_listing(writer)

    def _shard_entries(self, names: tuple[bytes, ...], cid: CID) -> Iterator[PBLink]:
        try:
            yield from self._load.entries(cid)
        except UNDELIVERED as error:
            self._missing.entries.append((names, error))

    def end_listing(self, writer: TreeBuilder) -> None:
        """Signal that all entries of the current directory that could be listed have been created."""
        if self._missing.entries and isinstance(writer, TreeWriter):
            writer.drop_unseen()
        writer.sync()

    def _walk_entries(self, writer: TreeBuilder, entries: Iterable[tuple[CID, bytes, int]]) -> None:
        for child, name, tsize in entries:
            if branch.is_plain(child):
                # A link need not give the size of a leaf, in which case it is 0.
                is_empty = not tsize and matches(child.multihash, b"")
                job = FileJob(-1, child, 0, inline=b"") if is_empty else FileJob(-1, child, tsize or None)
                self._sync_file(writer, name, job)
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
                self._sync_file(writer, name, _file_job(child, child_links, node)._replace(attrs=attrs))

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
        """Queue a file, in a batch with others if that saves round trips."""
        is_small = job.is_small
        if not is_small and (self._is_fetched_alone(job) or (job.size or 0) > MAX_LARGE_BATCH_BYTES):
            self._enqueue([job])
            return
        batch, size = self._filling.pop(is_small, ([], 0))
        batch.append(job)
        size += job.size or 0
        max_bytes = block_batch.BATCH_BYTES - wire.MAX_SMALL if is_small else MAX_LARGE_BATCH_BYTES
        if len(batch) >= BATCH_SIZE or size > max_bytes:
            self._enqueue(batch)
        else:
            self._filling[is_small] = batch, size

    def _is_fetched_alone(self, job: FileJob) -> bool:
        return self._calls.pool.is_local or job.is_encrypted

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
        for batch, _ in self._filling.values():
            close_batch(batch)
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
                self._worker_pool.abort()  # the caller's thread may be waiting for the node too

    def _fetch(self, batch: Batch) -> None:
        rest = []
        for job, data in zip(batch, self.small_contents(batch), strict=True):
            if data is None:
                rest.append(job)
            else:
                self.write_small(job.fd, data)
        lost = self.fetch_files(rest, {})
        for job in batch:
            if job.fd in lost:
                self._unfilled.append(job.names)
                continue
            job.attrs.apply(job.fd)
            self._syncs.add(job.fd)
            self._hash_cache.add(os.fstat(job.fd), self.tag(job))

    def small_contents(self, batch: Batch) -> list[Content | None]:
        """Return the content of each small file: from this machine if it is here, and the others in one request.

        The node omits those that are larger than listed or hard to find.
        """
        if not batch[0].is_small:
            return [None] * len(batch)
        found = [None if job.is_encrypted else self.find_small(job) for job in batch]
        wanted = dict.fromkeys(
            job.leaf for job, data in zip(batch, found, strict=True) if data is None and job.inline is None
        )
        blocks = {job.leaf: memoryview(job.inline) for job in batch if job.inline is not None}
        if wanted:
            with contextlib.suppress(*UNDELIVERED):  # fetching them singly shows which ones
                body = self._worker_calls.call(self._deadline, READS, block_batch.pack_cids(wanted))
                blocks.update(block_batch.unpack(memoryview(body)))
        return [self._content(job, data, blocks.get(job.leaf)) for job, data in zip(batch, found, strict=True)]

    def _content(self, job: FileJob, found: bytes | None, block: memoryview | None) -> Content | None:
        if found is not None:
            return Content(memoryview(found), is_reused=True)
        if block is None or (job.only_leaf is not None and len(block) != job.size):  # the node refuses such a file
            return None
        return Content(self.decode(job, block), is_reused=False)

    def find_small(self, job: FileJob) -> bytes | None:
        """Return a small file's verified content if an interrupted get has left it. An update overrides this."""
        return read_verified(job.fd, job)

    def write_small(self, fd: int, content: Content) -> None:
        """Write a small file's content, unless the file already has it."""
        data, size = content.data, os.fstat(fd).st_size
        if size != len(data) or os.pread(fd, size, 0) != data:
            if size:
                os.ftruncate(fd, 0)
            done = 0
            while done < len(data):
                done += os.pwrite(fd, data[done:], done)
            self._syncs.start(fd)
        self.count(len(data), content.is_reused)

    def decode(self, job: FileJob, data: memoryview) -> memoryview:
        """Return a small file's content, given its block. Encrypted downloads override this."""
        return data

    def fetch_files(self, jobs: Iterable[FileJob], known: Mapping[int, Gaps]) -> set[int]:
        """Complete open files, of which some have `known` gaps. Return the descriptors of those that are missing."""
        calls, deadline, lost = self._worker_calls, self._deadline, set()
        pending: deque[tuple[FileJob, Gaps]] = deque()

        def lose(job: FileJob, error: errors.P2pfsError) -> None:
            self._missing.entries.append((job.names, error))
            lost.add(job.fd)

        for job in jobs:
            try:
                if self._is_fetched_alone(job):
                    self.fetch_one(job)
                else:
                    gaps = known.get(job.fd) or find_gaps(calls, job.fd, job.cid, job.size, deadline, self.count)
                    pending.append((job, gaps))
            except UNDELIVERED as error:
                lose(job, error)
        count = len(pending)
        while pending:
            try:
                for _ in fill_gaps(calls, [gaps for _, gaps in itertools.islice(pending, count)], deadline, self.count):
                    pending.popleft()
            except UNDELIVERED as error:
                lose(pending.popleft()[0], error)
                count = 1  # an error with more requests behind it costs a connection
        return lost

    def fetch_one(self, job: FileJob) -> None:
        """Have the local node write a file. Encrypted downloads override this."""
        fetch_into(self._worker_calls, job.fd, job.cid, self._target, self._deadline, self.count)

    def count(self, length: int, is_reused: bool) -> None:
        """This is an `OnBytes`. It raises Interrupted once another file has failed."""
        if self._error is not None:
            raise errors.Interrupted("cancelled, because another file of the directory failed")
        self._tally.add(length, is_reused)


def _file_job(cid: CID, links: list[PBLink], node: UnixFs) -> FileJob:
    job = FileJob(-1, cid, branch.file_size(cid, links, node))
    if not links and len(node.data) <= wire.MAX_SMALL:
        return job._replace(only_leaf=CID(RAW, multihash(SHA2_256, node.data)), inline=bytes(node.data))
    if len(links) == 1 and not node.data and (leaf := branch.child(cid, links[0][0])).codec == RAW:
        return job._replace(only_leaf=leaf)
    return job


def read_verified(fd: int, job: FileJob) -> bytes | None:
    """Return the content of a local file if it is that of a small stored one."""
    data = os.pread(fd, (job.size or 0) + 1, 0)
    return data if len(data) == job.size and matches(job.leaf.multihash, data) else None


def close_batch(batch: Batch) -> None:
    """Close the open descriptors of a batch."""
    for job in batch:
        if job.fd >= 0:
            os.close(job.fd)
