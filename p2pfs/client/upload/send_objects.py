"""Stores each file of a directory as an object. Small files share requests, and a few requests run at once."""

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from functools import partial
from typing import NamedTuple

from p2pfs import errors
from p2pfs.base.thread_pool import ThreadPool
from p2pfs.buckets.names import SCHEME, split_name
from p2pfs.buckets.verbs import PUTOBJECTS, BatchedObject, ByBucket
from p2pfs.client.answers import StoredObjects
from p2pfs.client.rpc.calls import Calls, OnProgress
from p2pfs.client.rpc.connection_pool import AbortablePool
from p2pfs.client.rpc.deadline import Deadline
from p2pfs.client.rpc.routes import NodeLost, Undecided
from p2pfs.client.upload import repeat, send
from p2pfs.client.upload.changing_files import check_any_readable
from p2pfs.client.upload.receipts import Stored
from p2pfs.client.upload.send_tree import send_scanned
from p2pfs.formats.ipld.directory import quote_name
from p2pfs.formats.json_records import encode
from p2pfs.ledger.rows import MAX_KEY_BYTES
from p2pfs.local.file_selection import FileSelection, is_private
from p2pfs.local.tree_walk import Event, ReadFailed, is_unchanged, open_file, reading, scan
from p2pfs.pins.verbs import StoreOptions
from p2pfs.protocol import block_batch, object_batch, wire
from p2pfs.protocol.verbs import Progress
lazy from p2pfs.client.upload.encrypt import store_object

CONCURRENT_REQUESTS = 4
MAX_PENDING = 2 * CONCURRENT_REQUESTS


class _File(NamedTuple):
    key: str
    event: Event
    is_private: bool
    """Whether its own mode, or that of a stored directory above it, keeps other users out."""


class ObjectsUpload:
    """One upload of a directory. The calling thread scans it and reads the small files."""

    def __init__(
        self, calls: Calls, name: str, options: StoreOptions, selection: FileSelection, deadline: Deadline,
        progress: OnProgress | None, encrypts: bool = False,
    ) -> None:
        """`name` is `s3://BUCKET/PREFIX/`. `options` are for STORE; with any of them, files are sent one by one.

        With `encrypts`, those files are encrypted here. The node encrypts the ones in a batch.
        """
        self._pool = AbortablePool(calls.pool)
        self._calls = Calls(self._pool)
        self._name = name
        self._bucket, self._prefix = split_name(name)
        self._options = options
        self._encrypts = encrypts
        self._selection = selection
        self._deadline = deadline
        self._progress = progress
        self._lock = threading.Lock()
        self._objects = self._size = self._sent_bytes = self._empty_directories = 0
        self._total_bytes: int | None = None

    def run(self, path: str, dry_run: bool) -> StoredObjects:
        """Store the files below `path`, or only count them. Raises the first error of any request."""
        if dry_run:
            for file in self._files(path):
                self._count(1, file.event.size)
        else:
            self._total_bytes = None if self._progress is None else send.total_size(path, self._selection)
            self._run_requests(self._requests(path))
        check_any_readable(self._selection, self._objects)
        selection = self._selection
        return StoredObjects(
            self._name, self._objects, self._size, selection.skipped, self._empty_directories, selection.excluded,
            selection.excluded_paths, selection.unmatched,
        )

    def _run_requests(self, requests: Iterator[Callable[[], None]]) -> None:
        pending: set[Future[None]] = set()

        def wait_until(max_pending: int) -> None:
            while len(pending) > max_pending:
                for future in wait(pending, self._deadline.wait_s(), FIRST_COMPLETED).done:
                    pending.remove(future)
                    future.result()

        threads = ThreadPool(CONCURRENT_REQUESTS, "store")
        try:
            for request in requests:
                pending.add(threads.submit(request))
                wait_until(MAX_PENDING)
            wait_until(0)
        except BaseException as error:
            self._pool.abort()
            if self._objects:
                error.add_note(f"at least {self._objects} objects were stored in {self._name}, and they stay")
            raise
        finally:
            threads.close()

    def _files(self, path: str) -> Iterator[_File]:
        """Yield each file, and record the entries that cannot be objects."""
        root, last_kind = b"", ""
        private_folders = [False]
        for event in scan(path, self._selection):
            self._deadline.wait_s()
            root = root or os.path.join(event.path, b"")
            is_closed = private_folders[-1] or (event.info is not None and is_private(event.info.st_mode))
            if event.kind == "enter":
                private_folders.append(is_closed)
            elif event.kind == "file":
                key = self._prefix.encode() + event.path.removeprefix(root)
                if len(key) <= MAX_KEY_BYTES:
                    yield _File(key.decode(), event, is_closed)
                else:
                    self._skip(event, f"its key would have {len(key)} bytes; the limit is {MAX_KEY_BYTES}")
            elif event.kind == "symlink":
                self._skip(event, "a symbolic link cannot be an object")
            else:
                private_folders.pop()
                self._empty_directories += last_kind == "enter"
            last_kind = event.kind

    def _skip(self, event: Event, reason: str) -> None:
        self._selection.skip(event.path, errors.Refused(f"{quote_name(event.path)}: {reason}"))

    def _requests(self, path: str) -> Iterator[Callable[[], None]]:
        batch: list[tuple[object, bytes]] = []
        batch_bytes = 0
        write_id = repeat.new_write_id(self._calls)
        for file in self._files(path):
            try:
                data = None if self._options != StoreOptions() else _read_small(file.event)
            except (ReadFailed, errors.NotFound) as error:
                self._selection.skip(file.event.path, error)
                continue
            if data is None:
                yield partial(self._send_file, file)
                continue
            says_more = write_id or file.is_private
            item = encode(BatchedObject(file.key, file.is_private, write_id)) if says_more else file.key
            batch.append((item, data))
            batch_bytes += len(data) + len(wire.dump_json(item))
            if len(batch) == object_batch.MAX_ITEMS or batch_bytes > block_batch.BATCH_BYTES:
                yield partial(self._send_batch, batch, write_id)
                batch, batch_bytes = [], 0
        if batch:
            yield partial(self._send_batch, batch, write_id)

    def _send_batch(self, batch: list[tuple[object, bytes]], write_id: str) -> None:
        content, route = object_batch.pack(batch), repeat.route_of_write(write_id)
        self._calls.call(self._deadline, PUTOBJECTS, ByBucket(self._bucket), content, route)
        size = sum(len(data) for _, data in batch)
        self._count(len(batch), size)
        self._advance(size)

    def _send_file(self, file: _File) -> None:
        event, sent = file.event, 0

        def on_progress(progress: Progress) -> None:
            nonlocal sent
            self._advance(progress.bytes - sent)
            sent = progress.bytes

        options = self._options._replace(pinned=False, sha256=False)
        selection = FileSelection(is_strict=self._selection.is_strict)
        name = f"{SCHEME}{self._bucket}/{file.key}"
        try:
            if self._encrypts:
                stored = store_object(
                    self._calls, event, name, options, self._deadline, on_progress, selection, file.is_private
                )
            else:
                stored = self._send_content(event, options, on_progress, selection)
        except (ReadFailed, errors.NotFound) as error:
            self._selection.skip(event.path, error)
            return
        if not self._encrypts:
            send.link_object(self._calls, stored.cid, name, file.is_private, self._deadline)
        self._selection.skipped.extend(stored.left_out)
        self._count(1, stored.size)
        self._advance(stored.size - sent)

    def _send_content(
        self, event: Event, options: StoreOptions, progress: OnProgress, selection: FileSelection
    ) -> Stored:
        """Send a file whole. If its node is lost, send what the cluster still lacks."""
        with contextlib.suppress(NodeLost, Undecided):  # only the link commits
            return send_scanned(self._calls, [event], options, self._deadline, progress, selection)
        selection.start_over()
        path = os.fsdecode(event.path)
        return send.store(self._calls, path, options, self._deadline, progress, selection, send.ReuseOptions())

    def _count(self, objects: int, size: int) -> None:
        with self._lock:
            self._objects += objects
            self._size += size

    def _advance(self, count: int) -> None:
        with self._lock:
            self._sent_bytes += count
            if self._progress is not None:
                self._progress(Progress(self._sent_bytes, self._total_bytes))


def _read_small(event: Event) -> bytes | None:
    """Return a file's content, or None if it is too large for a batch or is changing. Raises NotFound, Refused."""
    if event.size > wire.MAX_SMALL:
        return None
    fd = open_file(event.path)
    try:
        with reading(event.path):
            before = os.fstat(fd)
            data = os.pread(fd, wire.MAX_SMALL, 0)
            return data if len(data) == before.st_size and is_unchanged(before, os.fstat(fd)) else None
    finally:
        os.close(fd)
