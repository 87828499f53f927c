"""The copy of a node's metadata in `metadata/` on one disk.

Each file of `data_dir` is stored under its name and a number. A manifest lists these files with their sizes and
checksums. A journal that has grown is appended to; any other change goes to a new file, and the old one is deleted only
when a durable manifest no longer lists it. Two manifests are overwritten in turn, so a crash always leaves one.
What was acknowledged since the last update is in the copy's tail (`tail.py`).
"""

import contextlib
import errno
import json
import os
import re
import shutil
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import BinaryIO, NamedTuple

from p2pfs import errors
from p2pfs.catalog import catalog_dump
from p2pfs.catalog.catalog import INCOMPLETE_KEY
from p2pfs.cluster import clock_file, members_file, revoked_file
from p2pfs.disks.datadir import FORMAT_FILE, make_folder, sync_folder
from p2pfs.disks.json_checksum import add_checksum, has_valid_checksum, parse_checked
from p2pfs.disks.set import registry
from p2pfs.ledger.storage import ledger_dump
from p2pfs.metadata_copy import tail

VERSION = 1
COPIES = 3
"""On how many disks a node keeps the copy, unless its blocks are on more."""
FOLDER = "metadata"
MANIFESTS = ("manifest.0", "manifest.1")
CATALOG, LEDGER = JOURNALS = ("catalog.jsonl", "ledger.jsonl")
"""Between rewrites these only grow, except for their first line, which a restore replaces."""
_NOT_TEXT = re.compile(rb"[\x00-\x08\xf8-\xff]")
SETTINGS = "settings.json"
"""The node's options without its secrets, for a restore without its configuration."""
OWN_SECRET, SECRET_COPY = "own-secret", "own-secret.copy"
"""Only the copy has a checksum. The first holds the bare secret, which is what older versions read."""
GRANTS_FILE = "grants.jsonl"
SMALL_FILES = (
    "identity.pem", OWN_SECRET, SECRET_COPY, "cluster", clock_file.FILE, *members_file.COPIES,
    *revoked_file.COPIES, GRANTS_FILE, registry.LIST_FILE, SETTINGS, FORMAT_FILE,
)
BEFORE_LOSS = {CATALOG: "catalog-before-loss.jsonl", LEDGER: "ledger-before-loss.jsonl"}
"""The manifest's names for the last complete journals, which are kept for as long as the node's own may lack lines."""
CHUNK_BYTES = 1024 * 1024
TAIL_BYTES = 4096
LARGE_BYTES = 32 * 1024 * 1024
"""A start reads only the end of a larger copy of the ledger, which names its last change. It is rewritten daily."""
MAX_MANIFEST_BYTES = 64 * 1024
_STORED_NAME = re.compile(r"[a-z.-]+\.[0-9]+")


class Entry(NamedTuple):
    """One file of the copy. Bytes beyond `size` are left by an interrupted append, and do not count."""

    file: str
    size: int
    crc32: int
    is_complete: bool = True
    """False for a journal that may lack pins or rows."""


class Manifest(NamedTuple):
    """One state of the copy."""

    node: str
    sequence: int
    """Grows with every update, on any disk."""
    time: int
    """Unix seconds."""
    data_dir: str
    mount_point: str
    """The mount point that contained `data_dir`."""
    files: dict[str, Entry]
    covered: int
    """The files have every batch of the tails up to this number. It is `sequence`, unless a journal was behind."""

    @property
    def order(self) -> tuple[int, int]:
        """Of two copies, the one with the higher value has more."""
        return self.covered, self.sequence

    @property
    def written(self) -> str:
        """The time, for messages."""
        return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.time))

    def encode(self) -> bytes:
        """Return the content of the manifest's file."""
        files = {name: entry._asdict() for name, entry in self.files.items()}
        return add_checksum(json.dumps({"version": VERSION, **self._asdict(), "files": files}).encode()) + b"\n"


def parse_manifest(data: bytes) -> Manifest | None:
    """Return None if the manifest is damaged. Raises Refused if a newer version wrote it."""
    if not has_valid_checksum(data):
        return None
    try:
        fields = json.loads(data)
        if fields["version"] != VERSION:
            raise errors.Refused(f"its copy of the metadata was written by a newer p2pfs (format {fields['version']})")
        files = {name: Entry(**entry) for name, entry in fields["files"].items()}
        is_valid = all(_STORED_NAME.fullmatch(it.file) for it in files.values()) and FORMAT_FILE in files
        fields.setdefault("covered", fields["sequence"])  # 0.9 had no tails
        manifest = Manifest(*(fields[name] for name in Manifest._fields))._replace(files=files)
    except (ValueError, KeyError, TypeError, AttributeError):
        return None
    return manifest if is_valid else None


def read_manifests(disk: str) -> dict[str, Manifest]:
    """Return the intact manifests of a disk by their file names. Raises Refused if a newer version wrote one."""
    found = {}
    for name in MANIFESTS:
        with contextlib.suppress(OSError), open(os.path.join(disk, FOLDER, name), "rb") as file:
            if manifest := parse_manifest(file.readline(MAX_MANIFEST_BYTES)):
                found[name] = manifest
    return found


def read_entry(disk: str, entry: Entry) -> Iterator[bytes]:
    """Yield a stored file in chunks, from the device. Raises OSError, after the last chunk if the file is damaged."""
    size = crc32 = 0
    with open(os.path.join(disk, FOLDER, entry.file), "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)  # it was synced when it was written
        for chunk in _chunks(file, entry.size):
            size, crc32 = size + len(chunk), zlib.crc32(chunk, crc32)
            yield chunk
    if (size, crc32) != (entry.size, entry.crc32):
        raise OSError(errno.EIO, f"{entry.file} does not match its checksum")


def read_tails(disks: Iterable[str], manifest: Manifest) -> list[tail.Batch]:
    """Return the batches on these disks that a copy lacks, in order."""
    return tail.read_batches((os.path.join(it, FOLDER) for it in disks), manifest.covered)


def find_successor(disk: str, entry: Entry) -> Entry | None:
    """Return the file that replaced a deleted one, with the checksum of its present content. Raises OSError.

    A file is deleted only once its successor is durable. A still later one may be incomplete, so the oldest is chosen.
    """
    folder, (name, _, number) = os.path.join(disk, FOLDER), entry.file.rpartition(".")
    stored = {
        int(it.rpartition(".")[2]): it for it in os.listdir(folder)
        if _STORED_NAME.fullmatch(it) and it.rpartition(".")[0] == name
    }
    oldest = min((it for it in stored if it >= int(number)), default=None)
    if oldest is None or oldest == int(number):
        return None
    size = crc32 = 0
    with open(os.path.join(folder, stored[oldest]), "rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            size, crc32 = size + len(chunk), zlib.crc32(chunk, crc32)
    return entry._replace(file=stored[oldest], size=size, crc32=crc32)


def _chunks(file: BinaryIO, size: int) -> Iterator[bytes]:
    while size > 0 and (chunk := file.read(min(size, CHUNK_BYTES))):
        size -= len(chunk)
        yield chunk


class Source(NamedTuple):
    """Identifies the content of a file in `data_dir`."""

    inode: int
    size: int
    mtime_ns: int

    @classmethod
    def of(cls, info: os.stat_result) -> Source:
        """Return the identity of the file with this status."""
        return cls(info.st_ino, info.st_size, info.st_mtime_ns)


class MetadataCopy:
    """Updates the copy on one disk. One thread at a time may use it, and any its `tail`. All methods raise OSError."""

    def __init__(self, disk: str, data_dir: str, node_id: str, ledger_lacks_rows: Callable[[], bool] = bool) -> None:
        """Reads the disk's manifests. Raises Refused if a newer version wrote them."""
        self._disk, self._data_dir, self._node_id = disk, data_dir, node_id
        self._ledger_lacks_rows = ledger_lacks_rows
        self._folder = os.path.join(disk, FOLDER)
        manifests = read_manifests(disk)
        self._newest = max(manifests, key=lambda name: manifests[name].sequence, default=MANIFESTS[1])
        self.manifest = manifests.get(self._newest)
        self.tail = tail.Tail(self._folder)
        self.exists = os.path.lexists(self._folder)
        self._sources: dict[str, Source] = {}
        """For each file, the state of its source when this process last copied it."""
        self._damaged: set[tuple[str, int]] = set()
        """The names and inodes of the journals with a damaged line. The node may not notice that for hours."""
        self._mount_point = registry.mount_point(data_dir)

    @property
    def covered(self) -> int:
        """See `Manifest.covered`. Any thread may ask."""
        return manifest.covered if (manifest := self.manifest) else 0

    def update(self, sequence: int, verify: bool, behind: Collection[str] = ()) -> None:
        """Bring the copy up to date. With `verify`, read all of it, and replace the files that are damaged.

        The journals `behind` lack changes, perhaps even some that the copy has. So the copy keeps its own.
        """
        make_folder(self._folder)
        self.exists = True
        previous = self.manifest.files if self.manifest else {}
        usable = {
            name: entry for name, entry in previous.items()
            if self._is_intact(entry, verify and not self._is_trusted(name, entry))
        }
        try:
            files, sources = self._copy_files(usable, sequence, usable.keys() & behind)
            files |= _irreplaceable(files, previous, usable, verify)
            is_listed = self.manifest is not None and read_manifests(self._disk).get(self._newest) == self.manifest
            covered = self.covered if behind else sequence
            if files != previous or not is_listed or not self._sources or covered >= self.tail.last > self.covered:
                self._commit(files, sequence, covered, not is_listed or _names(files) != _names(previous))
            self._sources = sources
            self.tail.prepare()  # while there is space
        finally:
            with contextlib.suppress(OSError):  # the next update tries again
                self._remove_unlisted()

    def has_more_than(self, other: MetadataCopy) -> bool:
        """Return whether this copy may have a complete journal that the other lacks. Any thread may ask."""
        files = manifest.files if (manifest := self.manifest) else {}
        return any(not other._has_complete(it) for it in JOURNALS if BEFORE_LOSS[it] in files or self._has_complete(it))

    def _has_complete(self, journal: str) -> bool:
        files = manifest.files if (manifest := self.manifest) else {}
        return any(files[it].is_complete for it in (journal, BEFORE_LOSS[journal]) if it in files)

    def remove(self) -> None:
        """Delete the copy."""
        self.manifest, self._sources = None, {}
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._folder)
        self.tail, self.exists = tail.Tail(self._folder), False

    def _path(self, name: str) -> str:
        return os.path.join(self._folder, name)

    def _is_trusted(self, name: str, entry: Entry) -> bool:
        return not self._sources and name == LEDGER and entry.size > LARGE_BYTES

    def _is_intact(self, entry: Entry, verify: bool) -> bool:
        try:
            for _ in read_entry(self._disk, entry) if verify else ():
                pass
            return os.stat(self._path(entry.file)).st_size >= entry.size
        except OSError:
            return False

    def _copy_files(
        self, old: dict[str, Entry], sequence: int, kept: Collection[str]
    ) -> tuple[dict[str, Entry], dict[str, Source]]:
        files, sources = {name: old[name] for name in kept}, {}
        for name in (*JOURNALS, *SMALL_FILES):  # `format` is last, so it has every feature that the others use
            if name in kept:
                continue
            try:
                fd = os.open(os.path.join(self._data_dir, name), os.O_RDONLY)
            except FileNotFoundError:
                if name == FORMAT_FILE:
                    raise OSError(errno.ENOENT, f"{self._data_dir} holds no data") from None
                continue
            with open(fd, "rb") as file:
                sources[name] = source = Source.of(os.fstat(fd))
                files[name] = self._copy_file(name, file, source, old.get(name), sequence)
        return files, sources

    def _copy_file(self, name: str, file: BinaryIO, source: Source, old: Entry | None, sequence: int) -> Entry:
        known = self._sources.get(name)
        if old is not None and known == source:
            return old
        is_complete = _is_complete_catalog(file) if name == CATALOG else name != LEDGER or not self._ledger_lacks_rows()
        is_complete &= (name, source.inode) not in self._damaged
        if old is not None and old.is_complete == is_complete:
            is_journal = name in JOURNALS
            may_continue = source.size >= old.size if is_journal else source.size == old.size
            # The end of a journal is enough to tell whether its inode was reused by a rewrite.
            is_same_journal = is_journal and known is not None and known.inode == source.inode
            is_same_journal |= self._is_trusted(name, old)
            if may_continue and self._is_prefix(old, file, is_journal, old.size - TAIL_BYTES if is_same_journal else 0):
                return old if source.size == old.size else self._append(old, file, source.size)
        entry = self._append(Entry(f"{name}.{sequence}", 0, 0, is_complete), file, source.size)
        if known is not None and known.inode != source.inode:  # the node has just written it
            self._damaged.discard((name, known.inode))
        elif is_complete and name in JOURNALS and not _has_intact_lines(name, file):
            self._damaged.add((name, source.inode))
            return entry._replace(is_complete=False)
        return entry

    def _is_prefix(self, entry: Entry, file: BinaryIO, has_header: bool, start: int) -> bool:
        """Return whether the stored file equals the source from `start` on, but for the content of a header."""
        with open(self._path(entry.file), "rb") as stored:
            file.seek(0)
            if has_header:
                length = len(stored.readline(catalog_dump.MAX_HEADER))
                if len(file.readline(catalog_dump.MAX_HEADER)) != length:
                    return False
                start = max(start, length)
            stored.seek(start)
            file.seek(start)
            return all(chunk == file.read(len(chunk)) for chunk in _chunks(stored, entry.size - start))

    def _append(self, entry: Entry, file: BinaryIO, end: int) -> Entry:
        size, crc32 = entry.size, entry.crc32
        with open(os.open(self._path(entry.file), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as stored:
            stored.seek(size)
            file.seek(size)
            for chunk in _chunks(file, end - size):
                size, crc32 = size + stored.write(chunk), zlib.crc32(chunk, crc32)
            stored.truncate()
            os.fdatasync(stored.fileno())
        return entry._replace(size=size, crc32=crc32)

    def _commit(self, files: dict[str, Entry], sequence: int, covered: int, has_new_names: bool) -> None:
        now = int(time.time())
        manifest = Manifest(self._node_id, sequence, now, self._data_dir, self._mount_point, files, covered)
        name = MANIFESTS[1 - MANIFESTS.index(self._newest)]
        has_new_names |= not os.path.exists(self._path(name))
        with open(os.open(self._path(name), os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
            file.write(manifest.encode())
            file.truncate()
            os.fdatasync(file.fileno())
        if has_new_names:
            sync_folder(self._folder)
        if self.manifest is None:
            sync_folder(self._disk)
        self._newest, self.manifest = name, manifest

    def _remove_unlisted(self) -> None:
        # Without a manifest of its own, this object may only have failed to read those on the disk.
        manifests = [self.manifest] if self.manifest else read_manifests(self._disk).values()
        listed = {*MANIFESTS, *tail.FILES}.union(*(_names(it.files) for it in manifests))
        for name in set(os.listdir(self._folder)) - listed:
            os.unlink(self._path(name))


def _irreplaceable(
    files: dict[str, Entry], previous: dict[str, Entry], usable: dict[str, Entry], is_verified: bool
) -> dict[str, Entry]:
    """Return the previous journals that have to stay, because `files` has no complete ones to replace them.

    One that could not be read stays too, since most of it may be intact. It is not complete until it has been verified.
    """
    kept = {}
    for name, kept_name in BEFORE_LOSS.items():
        if name not in files and name in usable:  # until the node has rewritten it
            kept[name] = usable[name]
        if (current := files.get(name) or kept.get(name)) and current.is_complete:
            continue
        last = name if name in previous and previous[name].is_complete else kept_name
        if entry := previous.get(last):
            kept[kept_name] = entry._replace(is_complete=last in usable and (is_verified or entry.is_complete))
    return kept


def _names(files: dict[str, Entry]) -> set[str]:
    return {entry.file for entry in files.values()}


def _is_complete_catalog(file: BinaryIO) -> bool:
    header = catalog_dump.parse_header(file.readline(catalog_dump.MAX_HEADER))
    return header is not None and header.is_complete and header.meta.get(INCOMPLETE_KEY) != "yes"


def _has_intact_lines(name: str, file: BinaryIO) -> bool:
    """Verify a journal, but for a catalog's header. A last line that is still being written only has to be text."""
    parse = parse_checked if name == CATALOG else ledger_dump.parse_line
    file.seek(0)
    header = file.readline(catalog_dump.MAX_HEADER)
    with contextlib.suppress(errors.Corrupt, errors.Refused, ValueError, RecursionError):
        if name == LEDGER:
            ledger_dump.parse_header(header)
        while (line := file.readline(ledger_dump.MAX_LINE_BYTES)).endswith(b"\n"):
            if not parse(line):
                return False
        return len(line) < ledger_dump.MAX_LINE_BYTES and not _NOT_TEXT.search(line)
    return False
