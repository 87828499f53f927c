"""Finds the files of an update that the target has under other names.

Which local files have lost their names is known only after the whole tree is compared. So the files to fetch wait until
then, in a database that moves to a nameless file as it grows. A match is only a hint, and is verified as it is used.
"""

import contextlib
import itertools
import os
import sqlite3
import stat
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Literal
lazy import pickle

from p2pfs import errors
from p2pfs.client.download.atomic_replace import PART_NAME, Destination, PathParts, exists
from p2pfs.client.download.get_directory import FileJob
from p2pfs.client.download.local_caches import content_tag
from p2pfs.client.download.partial_directory import UNDELIVERED
from p2pfs.client.download.tree_updater import TreeUpdater
from p2pfs.client.part_files import closing_fd
from p2pfs.formats.ipld import branch, dag
from p2pfs.formats.ipld.branch import BlockLoader
from p2pfs.formats.ipld.multihash import IDENTITY, SHA2_256, code_of, digest_of, multihash
from p2pfs.local.node_files import own_entries_at
from p2pfs.local.tree_walk import IGNORE_FILE, MAX_TREE_DEPTH
from p2pfs.protocol.verbs import MAX_BLOCK, MAX_SMALL

MIN_SCANNED, BYTES_PER_SCANNED = 1000, 1024
"""So many local entries are looked at, and one more for each file and each KiB that could be saved."""
MIN_HASHED_BYTES, HASHED_PER_BYTE = 16 << 20, 4
"""Likewise for the samples that are hashed. So unrelated local files cannot make a small update slow."""
MAX_JOBS_IN_MEMORY, JOB_BYTES = 1 << 15, 1024
"""Of each kind. One with content from the listing counts as several."""

_SCHEMA = """
PRAGMA journal_mode = OFF;
CREATE TABLE jobs (kind, job);
CREATE TABLE files (size, name, folder, is_extra, tag);
CREATE TABLE hashed (size, layout, last_file, PRIMARY KEY (size, layout)) WITHOUT ROWID;
CREATE TABLE samples (size, digests, file, PRIMARY KEY (size, digests)) WITHOUT ROWID;
"""
_INDEXES = (
    "files_by_size ON files (size)", "extras_by_size ON files (size) WHERE is_extra",
    "extras_by_name ON files (name) WHERE is_extra", "extras_by_tag ON files (tag) WHERE tag IS NOT NULL",
)
_MAX_SIZE = (1 << 63) - 1

Kind = Literal["new", "replacing", "movable"]
_File = tuple[int, bytes, bytes]
"""The row number, folder and name of a local file."""
_Layout = tuple[tuple[int, int, int], ...]
"""The offset, length and hash function of each leaf by which a file is recognized."""


class MovedFiles:
    """Holds back the files of an update, and hands them out with their sources. For one thread."""

    def __init__(self, target: TreeUpdater, load: BlockLoader) -> None:
        self._target, self._load = target, load
        self._db = sqlite3.connect("")
        self._db.executescript(_SCHEMA)
        self._may_scan, self._may_hash_bytes = MIN_SCANNED, MIN_HASHED_BYTES
        self._held: dict[Kind, list[FileJob]] = {"new": [], "replacing": [], "movable": []}
        self._held_bytes = Counter[Kind]()
        self._is_movable = bytearray()
        """For each row of `files`, whether the update would delete it, and no job is to move it yet."""

    def close(self) -> None:
        """Free the database."""
        self._db.close()

    def hold(self, job: FileJob) -> None:
        """Take a file that differs or may differ. What it replaces may be the source of another."""
        assert job.dest is not None and job.size is not None
        self._hold("replacing" if job.dest.is_file else "new", job)
        self._may_scan += 1 + job.size // BYTES_PER_SCANNED
        self._may_hash_bytes += HASHED_PER_BYTE * job.size
        if job.dest.is_file:
            self._add(job.dest, is_extra=False)

    def _hold(self, kind: Kind, job: FileJob) -> None:
        self._held_bytes[kind] += JOB_BYTES + len(job.inline or b"")
        if self._held_bytes[kind] <= MAX_JOBS_IN_MEMORY * JOB_BYTES:
            self._held[kind].append(job)
        else:
            self._execute("INSERT INTO jobs VALUES (?, ?)", kind, pickle.dumps(job))

    def held(self, kind: Kind) -> Iterator[FileJob]:
        """Yield the files of one kind, in the order in which they came."""
        yield from self._held[kind]
        for (row,) in self._execute("SELECT job FROM jobs WHERE kind = ? ORDER BY rowid", kind):
            yield pickle.loads(row)  # noqa: S301 - written by `_hold`

    def scan(self, extras: Iterable[Destination]) -> None:
        """Take the local-only entries as sources, with all below them that is not a node's."""
        entries = itertools.chain.from_iterable(map(self._below, extras))
        for entry in itertools.islice(entries, min(self._may_scan, _MAX_SIZE)):
            if entry.is_file:
                self._add(entry, is_extra=True)
        for index in _INDEXES:
            self._execute(f"CREATE INDEX {index}")

    def _below(self, top: Destination) -> Iterator[Destination]:
        yield top
        folders = [top] * top.is_folder
        while folders:
            folder = folders.pop()
            assert folder.old is not None
            names = folder.names
            with contextlib.suppress(OSError), self._target.folder(names) as fd, os.scandir(fd) as found:
                if (of_node := own_entries_at(b".", fd)) is None:
                    continue
                ignore_files = [IGNORE_FILE] * exists(IGNORE_FILE, fd)
                guard = folder.guard and folder.guard.below(folder.name, folder.old).with_ignore_file(fd, ignore_files)
                for it in found:
                    if (name := os.fsencode(it.name)) in of_node:
                        continue
                    entry = Destination(names, name, st := it.stat(follow_symlinks=False), guard)
                    if stat.S_ISDIR(st.st_mode) and st.st_dev == folder.old.st_dev:
                        folders += [entry] * (len(names) < MAX_TREE_DEPTH)
                    yield entry

    def _add(self, file: Destination, is_extra: bool) -> None:
        folder, name, st, guard = file
        assert st is not None
        # A large part file is resumed where it is.
        if st.st_size and (st.st_size <= MAX_SMALL or not PART_NAME.fullmatch(name)):
            tag = self._target.hash_cache.tag_of(st) if is_extra else None
            row = st.st_size, name, b"/".join(folder), is_extra, tag
            self._execute("INSERT INTO files VALUES (?, ?, ?, ?, ?)", *row)
            self._is_movable.append(is_extra and guard is not None and not guard.reason_to_keep(name, st))

    def jobs(self, kind: Kind) -> Iterator[FileJob]:
        """Yield the files to copy or fetch, and hold as `movable` the new ones whose source would be deleted.

        Finish the new files first, while their sources are there.
        """
        for job in self.held(kind):
            known = equal = source = None
            if self._is_movable and job.size and job.size <= _MAX_SIZE:
                with contextlib.suppress(*UNDELIVERED):  # fetching it reports that
                    known = None if _may_be_same(job) else self._file("tag = ?", content_tag(job.cid))
                    equal = known or self._equal_file(job, job.size)
                    source = equal or self._namesake(job)
            if source is None or (names := _names(source)) == job.names:
                yield job
            elif equal and job.dest and job.dest.old is None and self._is_movable[equal[0] - 1]:
                self._is_movable[equal[0] - 1] = False
                self._hold("movable", job._replace(source=names))
                if not known:  # it may have just been written
                    self._sync(names)
            else:
                yield job._replace(source=names)

    def _sync(self, names: PathParts) -> None:
        with closing_fd(self._target.open_file(names)) as fd:
            if fd is not None:
                self._target.syncs.add(fd)

    def _equal_file(self, job: FileJob, size: int) -> _File | None:
        assert job.dest is not None
        may_be_same = _may_be_same(job)
        others = "SELECT 1 FROM files WHERE size = ? AND (name, folder) != (?, ?)"
        others += " AND is_extra" if may_be_same else ""
        if not self._execute(others, size, job.dest.name, b"/".join(job.dest.folder)).fetchone():
            return None
        layout, digests = self._stored_samples(job, size)
        if not layout:
            return None
        if may_be_same and self._local_samples(job.names, layout) == digests:
            return None
        known = self._file("rowid = (SELECT file FROM samples WHERE (size, digests) = (?, ?))", size, digests)
        # A file that is known as another single block of the same hash function differs, so it need not be read.
        return known or self._hash_until(size, layout, digests, job.cid.encode()[:4] * branch.is_plain(job.cid))

    def _hash_until(self, size: int, layout: _Layout, digests: bytes, skipped: bytes) -> _File | None:
        """Go on sampling the files of this size, up to one that matches, except those whose tag begins as `skipped`."""
        key, found = repr((layout, skipped)), None
        row = self._execute("SELECT last_file FROM hashed WHERE size = ? AND layout = ?", size, key).fetchone()
        last = row[0] if row else 0
        query = "SELECT rowid, folder, name FROM files WHERE size = ? AND rowid > ? AND substr(tag, 1, 4) IS NOT ?"
        rest = self._execute(query, size, last, skipped)
        while found is None and self._may_hash_bytes > 0 and (row := rest.fetchone()):
            last, own = row[0], self._local_samples(_names(row), layout)
            self._execute("INSERT OR REPLACE INTO samples VALUES (?, ?, ?)", size, own, last)
            found = row if own == digests else None
        self._execute("INSERT OR REPLACE INTO hashed VALUES (?, ?, ?)", size, key, last if found else _MAX_SIZE)
        return found

    def _namesake(self, job: FileJob) -> _File | None:
        """Return what may be the old version of a large file that was both moved and changed."""
        assert job.dest is not None
        if job.dest.is_file or job.is_small:
            return None
        some = "SELECT rowid FROM files WHERE name = ? AND is_extra LIMIT 64"
        return self._file(f"rowid IN ({some}) ORDER BY abs(size - ?)", job.dest.name, job.size)

    def _stored_samples(self, job: FileJob, size: int) -> tuple[_Layout, bytes]:
        """Return the first, middle and last leaf of a stored file, and their multihashes."""
        leaves = {}
        if branch.is_plain(job.leaf):
            leaves[0, size] = job.leaf.multihash
        for offset in () if leaves else (0, size // 2, size - 1):
            for span in dag.spans(self._load, job.cid, offset, offset + 1):
                leaves[span.offset - span.skip, span.size or 0] = (
                    span.cid.multihash if branch.is_plain(span.cid)
                    else multihash(SHA2_256, branch.payload(span.cid, branch.fetch(self._load, span.cid)))
                )
        if any(length > MAX_BLOCK for _, length in leaves):
            return (), b""
        hashes = [multihash(SHA2_256, digest_of(it)) if code_of(it) == IDENTITY else it for it in leaves.values()]
        return tuple((*leaf, code_of(it)) for leaf, it in zip(leaves, hashes, strict=True)), b"".join(hashes)

    def _local_samples(self, names: PathParts, layout: _Layout) -> bytes:
        if (fd := self._target.open_file(names)) is None:
            return b""
        self._may_hash_bytes -= sum(length for _, length, _ in layout)
        try:
            return b"".join(multihash(code, os.pread(fd, length, offset)) for offset, length, code in layout)
        except OSError:
            return b""
        finally:
            os.close(fd)

    def _file(self, condition: str, *values: object) -> _File | None:
        query = f"SELECT rowid, folder, name FROM files WHERE {condition}"  # noqa: S608 - a constant
        file: _File | None = self._execute(query, *values).fetchone()
        return file

    def _execute(self, query: str, *values: object) -> sqlite3.Cursor:
        try:
            return self._db.execute(query, values)
        except sqlite3.OperationalError as error:
            raise errors.NoSpace(f"cannot keep the list of files to fetch: {error}; set TMPDIR") from error


def _may_be_same(job: FileJob) -> bool:
    """Such a file has not been compared yet, and is most likely unchanged."""
    old = job.dest and job.dest.old
    return old is not None and old.st_size == job.size and not branch.is_plain(job.cid)


def _names(file: _File) -> PathParts:
    _, folder, name = file
    return (*folder.split(b"/"), name) if folder else (name,)
